//! The generations of data folders, by which a node notices that it runs on an older copy (LINK-5).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use atoll_base::NodeId;
pub use atoll_wire::peer_v1::FolderGeneration;
use tokio::sync::watch;

/// The generation of this node's data folder, and the highest that each peer has reported.
#[derive(Default, Debug)]
pub struct Generations {
    known: Mutex<Known>,
    is_outdated: watch::Sender<bool>,
}

#[derive(Default, Debug)]
struct Known {
    own: Option<FolderGeneration>,
    peers: BTreeMap<NodeId, FolderGeneration>,
}

impl Generations {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The generation that this node reports.
    #[must_use]
    pub fn own(&self) -> Option<FolderGeneration> {
        self.lock().own
    }

    /// Reports `generation` from now on. It must be durable.
    pub fn set_own(&self, generation: FolderGeneration) {
        self.lock().own = Some(generation);
    }

    /// Waits until a peer has shown that this node's folder is an older copy.
    pub async fn outdated(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.is_outdated.subscribe().wait_for(|it| *it).await;
    }

    pub(super) fn of_peer(&self, node: NodeId) -> Option<FolderGeneration> {
        self.lock().peers.get(&node).copied()
    }

    pub(super) fn on_report(&self, node: NodeId, reported: FolderGeneration) {
        let mut known = self.lock();
        let highest = known.peers.entry(node).or_insert(reported);
        if !is_older(reported, *highest) {
            *highest = reported;
        }
    }

    /// Takes what a peer has seen of this node, and returns whether the folder is an older copy.
    pub(super) fn on_hello(&self, seen: Option<FolderGeneration>) -> bool {
        if self.own().zip(seen).is_some_and(|(own, seen)| is_older(own, seen)) {
            self.is_outdated.send_replace(true);
        }
        *self.is_outdated.borrow()
    }
}

fn is_older(a: FolderGeneration, b: FolderGeneration) -> bool {
    a.folder == b.folder && a.number < b.number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_number_of_the_same_folder_is_outdated() {
        let is_refused = |(folder, number)| {
            let (node, peer) = (Generations::default(), Generations::default());
            peer.on_report(NodeId(1), FolderGeneration { folder: 7, number: 5 });
            node.set_own(FolderGeneration { folder, number });
            peer.on_report(NodeId(1), FolderGeneration { folder, number });
            node.on_hello(peer.of_peer(NodeId(1)))
        };
        assert_eq!([(7, 4), (7, 5), (7, 6), (8, 1)].map(is_refused), [true, false, false, false]);
    }
}
