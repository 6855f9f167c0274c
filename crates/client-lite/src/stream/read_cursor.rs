//! A reader's place in an ordinary stream, or in one partition.

use std::time::Duration;

use atoll_api::{MessagePage, Retention};
use atoll_base::{Code, Failure};
use atoll_cluster::{MessagesQuery, ReadFrom, StreamQuery, StreamQueryResponse};
use tokio::time::Instant;

use super::Stream;
use crate::rpc::call::unexpected;

/// Duration of one long poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(super) struct ReadCursor {
    pub(super) stream: Stream,
    /// Asks for the next page.
    pub(super) query: MessagesQuery,
    /// Messages that were removed before they were read.
    pub(super) skipped: u64,
    /// Whether it goes on after such messages.
    pub(super) skips_removed: bool,
    /// The time at which the reader starts, in milliseconds since 1970. If that is still to come,
    /// the first pages have earlier messages.
    not_before: u64,
    has_fetched: bool,
}

impl ReadCursor {
    pub(super) fn new(stream: Stream, query: MessagesQuery) -> Self {
        Self { stream, query, skipped: 0, skips_removed: false, not_before: 0, has_fetched: false }
    }

    /// Fetches a page, which is empty at the end; `None` if the long poll timed out.
    pub(super) async fn fetch(&mut self) -> Result<Option<(MessagePage, u64)>, Failure> {
        let deadline = match self.query.waits {
            true => Instant::now() + POLL_TIMEOUT,
            false => self.stream.keyspace.deadline(),
        };
        match self.query_until(deadline).await {
            Ok(StreamQueryResponse::Messages { mut page, resume }) => {
                if let ReadFrom::Time(time) = self.query.from {
                    self.not_before = time;
                }
                page.messages.retain(|message| message.appended_at.0 >= self.not_before);
                if let ReadFrom::Offset(from @ 1..) = self.query.from
                    && from < page.first
                {
                    self.check_gap(from, page.first).await?;
                    self.skipped += page.first - from;
                }
                self.query.birth = Some(page.birth);
                self.query.from = ReadFrom::Offset(resume);
                Ok(Some((page, resume)))
            }
            // Nothing arrived.
            Ok(StreamQueryResponse::Deliveries(none)) if none.is_empty() => Ok(None),
            Ok(other) => Err(unexpected("a read of a stream", &other)),
            Err(failure) if failure.code == Code::DeadlineExceeded && self.query.waits => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Fails unless the reader may go on although the messages from `from` up to `first` are gone.
    async fn check_gap(&mut self, from: u64, first: u64) -> Result<(), Failure> {
        // A work stream removes only what its consumers have finished.
        self.skips_removed = self.skips_removed
            || Box::pin(self.stream.own_counts()).await?.info.options.retention == Retention::Work;
        if self.skips_removed {
            return Ok(());
        }
        let text = format!(
            "the messages from offset {from} to {} were removed before they were read: start at the \
             first message that is kept, or let the reader skip removed messages",
            first - 1
        );
        Err(Failure::new(Code::Compacted, text))
    }

    /// After the first page, the cursor stays in that page's keyspace: its offset means nothing in
    /// another one.
    async fn query_until(&mut self, deadline: Instant) -> Result<StreamQueryResponse, Failure> {
        loop {
            let id = self.stream.keyspace.id().await?;
            // A poll that ends without a message would not tell which stream this is.
            let waits = self.query.waits && self.has_fetched;
            let query = StreamQuery::Messages(MessagesQuery { waits, ..self.query.clone() });
            let stream = self.stream.bound_to(id);
            let response = Box::pin(stream.query_until(query, deadline));
            // A read that ends by itself finishes in its keyspace, as a scan does.
            let response = match waits {
                true => stream.keyspace.unless_renamed(response).await,
                false => response.await,
            };
            match response {
                Err(failure) if self.stream.keyspace.has_moved_from(id, &failure) => {}
                Ok(page @ StreamQueryResponse::Messages { .. }) => {
                    self.stream.keyspace.bound_id = Some(id);
                    self.has_fetched = true;
                    return Ok(page);
                }
                other => return other,
            }
        }
    }
}
