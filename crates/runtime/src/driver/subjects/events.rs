//! Messages that the node itself publishes: the advisories of JetStream.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use atoll_base::{Code, Failure, Happened, Retry};
use atoll_client::pull::{Conditional, PullOp, PullReply};
use atoll_client::{Keyspace, NewMessage};
use atoll_cluster::auth::{JETSTREAM_DEFAULT, KEYSPACE_HEADER};
use atoll_cluster::subjects::Message;

use super::{SubjectConnection, Subjects};

/// Events in one append. With a few kilobytes each, they stay below the limit of a publish.
const APPENDED_MAX: usize = 100;

/// A message of the node.
pub struct Event {
    /// A stream stores one event with this id during its deduplication window.
    pub id: String,
    /// The body of the message.
    pub payload: String,
}

impl Subjects {
    /// Stores the events of a keyspace in its streams that take their subject, and then gives them
    /// to subscribers. A stream that refuses them for good, as a full one does, is left out.
    ///
    /// # Errors
    /// If another try may store them, as after a full quota or a damaged replica. Then no
    /// subscriber has got them.
    pub async fn publish_events(
        self: &Arc<Self>,
        keyspace: &Keyspace,
        subject: &str,
        events: &[Event],
    ) -> Result<(), Failure> {
        let mut feeds = self.feeds.matching(subject);
        feeds.retain(|it| it.name.0 == keyspace.name());
        for feed in feeds {
            let stream = keyspace.stream(feed.name.1.clone());
            for chunk in events.chunks(APPENDED_MAX) {
                let messages = chunk.iter().map(|it| it.to_stored(subject)).collect();
                let stored = match stream.pull_command(PullOp::Publish(messages)).await {
                    Ok(PullReply::Published(all) | PullReply::PublishedSilently(all)) => {
                        all.iter().flatten().count()
                    }
                    Err(it) if it.happened != Happened::No || it.retry != Retry::Never => {
                        return Err(it);
                    }
                    Err(it) if matches!(it.code, Code::DiskFull | Code::Damaged) => return Err(it),
                    _ => 0,
                };
                self.counters.stored.fetch_add(stored as u64, Relaxed);
                let refused = chunk.len().saturating_sub(stored);
                self.counters.store_failures.fetch_add(refused as u64, Relaxed);
            }
        }
        let headers = match keyspace.name() {
            JETSTREAM_DEFAULT => String::new(),
            name => format!("NATS/1.0\r\n{KEYSPACE_HEADER}: {name}\r\n\r\n"),
        };
        let mut connection = SubjectConnection::new(self.clone());
        for Event { payload, .. } in events {
            let (headers, payload) = (headers.as_bytes(), payload.as_bytes());
            connection.publish_unstored(&Message { subject, reply: "", headers, payload });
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
