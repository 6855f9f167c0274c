//! Messages for one chosen subscription of this node: the responses and deliveries of JetStream.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use atoll_cluster::subjects::{Message, check_subject};
use atoll_transport::outbox::Appended;
use atoll_wire::subjects::{MessageParts, write_message};

use super::Subjects;
use super::peer_message::LOOKUP_SUBJECT;
use super::subscription::{Delivered, Subscription};

impl Subjects {
    /// Returns the subscriptions of this node that match a subject.
    pub fn local(&self, subject: &str) -> Vec<Arc<Subscription>> {
        if check_subject(subject).is_err() {
            return Vec::new();
        }
        let matches = self.read().matches(subject);
        matches.subscriptions().filter(|it| !it.has_ended()).cloned().collect()
    }

    /// Buffers a message for a subscription, whatever its subject, and returns whether it was
    /// taken. The caller flushes the buffer.
    pub fn deliver_to(&self, subscription: &Subscription, message: &Message<'_>) -> bool {
        let Delivered::Taken { is_last, .. } = subscription.deliver(message) else { return false };
        self.counters.delivered.fetch_add(1, Relaxed);
        if is_last {
            let mut due = Vec::new();
            self.unsubscribe([subscription.id()], &mut due);
            due.iter().for_each(|peer| _ = peer.flush());
        }
        true
    }

    /// Has all other nodes look up the deliver subject of a new push consumer. A peer that misses
    /// this because its link is down looks up all subjects afterwards.
    pub fn announce(&self, subject: &str) {
        let (subject, payload) = (LOOKUP_SUBJECT, subject.as_bytes());
        let parts = MessageParts { subject, reply: "", headers: b"", payload, queues: &[] };
        for (_, peer) in self.peers() {
            if peer.append_always(|buffer| write_message(buffer, &parts)) == Appended::First {
                peer.flush();
            }
        }
    }

    /// Waits for subjects to look up, and returns those that have a subscription. Cancel safe: yes.
    pub async fn next_lookups(&self) -> BTreeSet<String> {
        let mut subjects = self.lookups.take().await.unwrap_or_else(|| {
            self.read().subscriptions().map(|it| it.interest.pattern.to_string()).collect()
        });
        subjects.retain(|subject| !self.local(subject).is_empty());
        subjects
    }
}
