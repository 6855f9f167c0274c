//! A reader's place in an ordinary stream, or in one partition.

use std::time::Duration;

use atoll_api::MessagePage;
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
    /// The time at which the reader starts, in milliseconds since 1970. If that is still to come,
    /// the first pages have earlier messages.
    not_before: u64,
    has_fetched: bool,
}

impl ReadCursor {
    pub(super) fn new(stream: Stream, query: MessagesQuery) -> Self {
        Self { stream, query, skipped: 0, not_before: 0, has_fetched: false }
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
                // Gaps in a work stream are not counted: those messages were acknowledged.
                if let ReadFrom::Offset(from @ 1..) = self.query.from {
                    self.skipped += page.first.saturating_sub(from);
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
