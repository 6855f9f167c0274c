//! The nodes that `atoll dev` has isolated. Besides their links, their calls to each other's client
//! ports must fail, or an isolated node would still forward its clients' requests.

use std::collections::BTreeSet;

use atoll_base::NodeId;
use tokio::sync::{SetOnce, watch};

/// Empty outside of `atoll dev`.
#[derive(Default, Debug)]
pub struct Isolation(SetOnce<watch::Receiver<BTreeSet<NodeId>>>);

impl Isolation {
    /// Follows the set of isolated nodes from now on.
    pub fn follow(&self, isolated: watch::Receiver<BTreeSet<NodeId>>) {
        // An instance is told only once.
        let _ = self.0.set(isolated);
    }

    /// Whether these two nodes must not reach each other.
    pub fn separates(&self, nodes: [NodeId; 2]) -> bool {
        self.0.get().is_some_and(|isolated| separates(&isolated.borrow(), nodes))
    }

    /// Waits until they must not. Cancel safe: yes.
    pub async fn separated(&self, nodes: [NodeId; 2]) {
        // The first sessions open while the node starts, before it follows the set.
        let mut isolated = self.0.wait().await.clone();
        if isolated.wait_for(|isolated| separates(isolated, nodes)).await.is_err() {
            std::future::pending().await
        }
    }
}

fn separates(isolated: &BTreeSet<NodeId>, [one, other]: [NodeId; 2]) -> bool {
    one != other && (isolated.contains(&one) || isolated.contains(&other))
}
