//! Copies of a push consumer's deliveries, for the plain subscribers of its subject on all nodes.
//!
//! A delivery keeps the subject of the stored message, so a peer can't route it by that. It travels
//! with a [`CopyAddress`].

use std::sync::Arc;

use atoll_cluster::subjects::{Interest, Message, Pattern};
use atoll_transport::outbox::{Fill, Outbox};
use atoll_wire::subjects::{MessageParts, write_message};
use bytes::Bytes;

use super::Subjects;
use super::peer_message::CopyAddress;
use super::subscription::Subscription;

/// The recipients of the copies of one batch.
pub struct Copies {
    subjects: Arc<Subjects>,
    /// What precedes the subject of a message to a peer.
    prefix: String,
    local: Vec<Arc<Subscription>>,
    peers: Vec<Arc<Outbox>>,
}

impl Copies {
    /// Finds the plain subscribers of exactly `target`; none if that is empty.
    pub fn new(subjects: &Arc<Subjects>, target: &str, (keyspace, stream): (&str, &str)) -> Self {
        let mut peers = Vec::new();
        if let Ok(pattern) = Pattern::new(target) {
            let (interest, table) = (Interest { pattern, queue: None }, subjects.read());
            let all = subjects.peers().into_iter();
            peers.extend(all.filter(|(node, _)| table.peer_has(*node, &interest)).map(|it| it.1));
        }
        let address = CopyAddress { target, keyspace, stream };
        let prefix = address.to_prefix();
        let local = subjects.recipients_of_copy(address);
        Self { subjects: subjects.clone(), prefix, local, peers }
    }

    /// Whether another node has such a subscriber.
    pub fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Buffers a message for all but the subscription that has it already. Returns whether one of
    /// this node took it. Call [`Self::end_batch`] soon.
    pub fn send(&self, message: &Message<'_>, except: &Arc<Subscription>) -> bool {
        let Message { subject, reply, headers, payload } = *message;
        for peer in &self.peers {
            let subject = &format!("{}{subject}", self.prefix);
            let parts = MessageParts { subject, reply, headers, payload, queues: &[] };
            peer.append_always(|buffer| write_message(buffer, &parts));
        }
        let others = self.local.iter().filter(|it| !Arc::ptr_eq(it, except));
        others.filter(|it| self.subjects.deliver_to(it, message)).count() > 0
    }

    /// Flushes the buffers, and waits for space in those of the peers.
    pub async fn end_batch(mut self) {
        self.local.iter().for_each(|it| _ = it.subscriber().flush());
        self.peers.retain(|peer| peer.flush() == Fill::Full);
        for peer in self.peers {
            peer.has_space().await;
        }
    }
}

impl Subjects {
    /// This node's subscriptions to exactly `target`, outside of queues, that may consume the stream.
    pub(super) fn recipients_of_copy(&self, address: CopyAddress<'_>) -> Vec<Arc<Subscription>> {
        let CopyAddress { target, keyspace, stream } = address;
        let (mut all, stream) = (self.local(target), Bytes::copy_from_slice(stream.as_bytes()));
        all.retain(|it| {
            let Interest { pattern, queue } = &it.interest;
            pattern.as_str() == target
                && queue.is_none()
                && it.subscriber().may_consume(keyspace, &stream)
        });
        all
    }
}
