//! Messages that the node itself publishes: the advisories of JetStream.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use atoll_base::{Failure, Happened, Retry};
use atoll_client::pull::{Conditional, PullOp, PullReply};
use atoll_client::{Client, NewMessage};
use atoll_cluster::subjects::Message;

use super::{SubjectConnection, Subjects};

/// Events in one append. With a few kilobytes each, they stay below the limit of a publish.
const APPENDED_MAX: usize = 100;

/// A message of the node.
pub(crate) struct Event {
    /// A stream stores one event with this id during its deduplication window.
    pub(crate) id: String,
    pub(crate) payload: String,
}

impl Subjects {
    /// Stores events in the streams that take their subject, and then gives them to subscribers.
    /// A stream that refuses them for good, as a full one does, is left out. Needs format 3.
    ///
    /// # Errors
    /// If another try may store them. Then no subscriber has got them.
    pub(crate) async fn publish_events(
        self: &Arc<Self>,
        client: &Client,
        subject: &str,
        events: &[Event],
    ) -> Result<(), Failure> {
        for feed in self.feeds.matching(subject) {
            let stream = client.keyspace(&feed.name.0).stream(feed.name.1.clone());
            for chunk in events.chunks(APPENDED_MAX) {
                let messages = chunk.iter().map(|it| it.to_stored(subject)).collect();
                let stored = match stream.pull_command(PullOp::Publish(messages)).await {
                    Ok(PullReply::Published(all)) => all.iter().flatten().count(),
                    Err(it) if it.happened != Happened::No || it.retry != Retry::Never => {
                        return Err(it);
                    }
                    _ => 0,
                };
                self.counters.stored.fetch_add(stored as u64, Relaxed);
                let refused = chunk.len().saturating_sub(stored);
                self.counters.store_failures.fetch_add(refused as u64, Relaxed);
            }
        }
        let mut connection = SubjectConnection::new(self.clone());
        for Event { payload, .. } in events {
            let payload = payload.as_bytes();
            connection.publish_unstored(&Message { subject, reply: "", headers: b"", payload });
        }
        connection.end_batch().await;
        Ok(())
    }
}

impl Event {
    fn to_stored(&self, subject: &str) -> Conditional {
        let message = NewMessage {
            subject: subject.to_owned().into(),
            id: Some(self.id.clone().into()),
            body: self.payload.clone().into(),
            ..NewMessage::default()
        };
        Conditional { message, ..Conditional::default() }
    }
}
