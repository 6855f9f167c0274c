//! Reading the messages of a stream in order.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::{Message, MessagePage};
use atoll_base::{Code, Failure};
use atoll_cluster::{MessagesQuery, ReadFrom, StreamQuery, StreamQueryResponse};
use tokio::time::Instant;

use super::Stream;
use crate::rpc::call::unexpected;
use crate::rpc::clock::millis;

/// Messages in one page, at most.
const PAGE: u64 = 1000;
/// Duration of one long poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// Configures a [`MessageReader`].
#[must_use = "call `start` to get the reader"]
pub struct ReadBuilder {
    reader: MessageReader,
}

impl Stream {
    /// Reads messages in order, by default from the oldest retained one.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), atoll_client::Failure> {
    /// let mut events = client.stream("events").read().from(100).follow().start();
    /// while let Some(message) = events.next().await {
    ///     println!("{:?}", message?.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn read(&self) -> ReadBuilder {
        let query = MessagesQuery {
            stream: self.name.clone(),
            birth: None,
            from: ReadFrom::Offset(0),
            limit: PAGE,
            waits: false,
        };
        let reader =
            MessageReader { stream: self.clone(), query, page: VecDeque::new(), skipped: 0 };
        ReadBuilder { reader }
    }
}

impl ReadBuilder {
    /// Starts at this offset.
    pub fn from(mut self, offset: u64) -> Self {
        self.reader.query.from = ReadFrom::Offset(offset);
        self
    }

    /// Starts at the first message that is not older than `age`.
    pub fn since(mut self, age: Duration) -> Self {
        self.reader.query.from = ReadFrom::Age(millis(age));
        self
    }

    /// Starts at the first message appended at or after `time`, by the leaders' clocks.
    pub fn since_time(mut self, time: SystemTime) -> Self {
        self.reader.query.from =
            ReadFrom::Time(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
        self
    }

    /// Starts after the last message.
    pub fn from_end(mut self) -> Self {
        self.reader.query.from = ReadFrom::End;
        self
    }

    /// Waits for new messages at the end of the stream.
    pub fn follow(mut self) -> Self {
        self.reader.query.waits = true;
        self
    }

    /// Fails if the stream was deleted and recreated; see [`StreamInfo::birth`](crate::StreamInfo).
    pub fn of_birth(mut self, birth: u64) -> Self {
        self.reader.query.birth = Some(birth);
        self
    }

    /// Returns the reader.
    pub fn start(self) -> MessageReader {
        self.reader
    }
}

/// Reads the messages of a stream in order.
pub struct MessageReader {
    stream: Stream,
    query: MessagesQuery,
    page: VecDeque<Message>,
    skipped: u64,
}

impl MessageReader {
    /// Returns the next message, or `None` at the end unless following. Survives leader changes and
    /// reconnects.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` if the stream was deleted, even if it was recreated. The call may be repeated
    /// after an error.
    pub async fn next(&mut self) -> Option<Result<Message, Failure>> {
        loop {
            if let Some(message) = self.page.pop_front() {
                return Some(Ok(message));
            }
            match self.next_page().await? {
                Ok((page, _)) => self.page.extend(page.messages),
                Err(failure) => return Some(Err(failure)),
            }
        }
    }

    /// Returns the next non-empty page and the offset after it. Skips messages that
    /// [`MessageReader::next`] has already buffered.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// As [`MessageReader::next`].
    pub async fn next_page(&mut self) -> Option<Result<(MessagePage, u64), Failure>> {
        loop {
            match self.fetch().await {
                Ok(Some((page, _))) if page.messages.is_empty() && !self.query.waits => {
                    return None;
                }
                Ok(Some((page, resume))) if !page.messages.is_empty() => {
                    return Some(Ok((page, resume)));
                }
                Ok(_) => {}
                Err(failure) => return Some(Err(failure)),
            }
        }
    }

    /// The number of messages that were removed before this reader reached them.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Fetches a page, which is empty at the end; `None` if the long poll timed out.
    async fn fetch(&mut self) -> Result<Option<(MessagePage, u64)>, Failure> {
        let deadline = match self.query.waits {
            true => Instant::now() + POLL_TIMEOUT,
            false => self.stream.keyspace.deadline(),
        };
        let query = StreamQuery::Messages(self.query.clone());
        match self.stream.query_until(query, deadline).await {
            Ok(StreamQueryResponse::Messages { page, resume }) => {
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
}
