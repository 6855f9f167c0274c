//! Reading the messages of a stream in order.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::{Message, MessagePage};
use atoll_base::{Failure, Feature};
use atoll_client_connection::clock::millis;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::{MessagesQuery, ReadFrom};

use super::Stream;
use super::partition_reader::PartitionReader;
use super::partitions::is_missing;
use super::position::StreamPosition;
use super::read_cursor::ReadCursor;

/// Messages in one page, at most.
const PAGE: u64 = 1000;

/// Configures a [`MessageReader`].
#[must_use = "call `start` to get the reader"]
pub struct ReadBuilder {
    reader: MessageReader,
}

impl Stream {
    /// Reads messages in order, by default from the oldest retained one. With partitions, pages
    /// of the partitions take turns.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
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
        let reader = MessageReader {
            cursor: ReadCursor::new(self.clone(), query),
            resume: StreamPosition::default(),
            has_started: false,
            partitions: None,
            page: VecDeque::new(),
        };
        ReadBuilder { reader }
    }
}

impl ReadBuilder {
    /// Starts at this offset. With partitions only 1 is allowed; see [`ReadBuilder::resume`].
    pub fn from(mut self, offset: u64) -> Self {
        self.reader.cursor.query.from = ReadFrom::Offset(offset);
        self
    }

    /// Starts at a [`MessageReader::position`]. Partitions that it does not name start as they would
    /// without it.
    pub fn resume(mut self, position: StreamPosition) -> Self {
        self.reader.resume = position;
        self
    }

    /// Starts at the first message that is not older than `age`.
    pub fn since(mut self, age: Duration) -> Self {
        self.reader.cursor.query.from = ReadFrom::Age(millis(age));
        self
    }

    /// Starts at the first message appended at or after `time`, by the leaders' clocks.
    pub fn since_time(mut self, time: SystemTime) -> Self {
        self.reader.cursor.query.from =
            ReadFrom::Time(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
        self
    }

    /// Starts after the last message.
    pub fn from_end(mut self) -> Self {
        self.reader.cursor.query.from = ReadFrom::End;
        self
    }

    /// Waits for new messages at the end of the stream.
    pub fn follow(mut self) -> Self {
        self.reader.cursor.query.waits = true;
        self
    }

    /// Goes on instead of failing when the stream's limits have removed the next messages.
    /// [`MessageReader::skipped`] counts them.
    pub fn skip_removed(mut self) -> Self {
        self.reader.cursor.skips_removed = true;
        self
    }

    /// Fails if the stream was deleted and recreated in its keyspace; see
    /// [`StreamInfo::birth`](crate::StreamInfo). A position also tells keyspaces and clusters apart.
    pub fn of_birth(mut self, birth: u64) -> Self {
        self.reader.cursor.query.birth = Some(birth);
        self
    }

    /// Returns the reader.
    pub fn start(mut self) -> MessageReader {
        if let Some(offset) = self.reader.resume.next_in(None) {
            self = self.from(offset);
        }
        self.reader
    }
}

/// Reads the messages of a stream in order.
pub struct MessageReader {
    cursor: ReadCursor,
    resume: StreamPosition,
    /// The stream was found, so it is known whether it has partitions.
    has_started: bool,
    partitions: Option<PartitionReader>,
    page: VecDeque<Message>,
}

impl MessageReader {
    /// Returns the next message, or `None` at the end unless following. Survives leader changes and
    /// reconnects.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` if the stream was deleted, even if it was recreated, or if its keyspace was
    /// replaced; while following, also if that was renamed. `Compacted` if the position to resume at
    /// is of another stream, or if the next message was removed. The call may be repeated after an error.
    pub async fn next(&mut self) -> Option<Result<Message, Failure>> {
        crate::rpc::yielding::yield_if_due().await;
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
            if !self.has_started
                && let Err(failure) = self.find_partitions().await
            {
                return Some(Err(failure));
            }
            if let Some(partitions) = &mut self.partitions {
                return tokio::select! {
                    biased;
                    failure = self.cursor.stream.keyspace.renamed(), if self.cursor.query.waits => {
                        Some(Err(failure))
                    }
                    page = partitions.next_page() => {
                        Some(page?.map_err(|it| self.cursor.stream.without_partitions(it)))
                    }
                };
            }
            let at_start = (!self.has_started).then(|| self.cursor.clone());
            let fetched = self.cursor.fetch().await;
            if !self.has_started
                && fetched.as_ref().is_err_and(is_missing)
                && self.cursor.stream.confirmed().await.is_some()
            {
                continue;
            }
            if let Some(at_start) = at_start
                && let Ok(Some((page, _))) = &fetched
            {
                let stream = &self.cursor.stream;
                let id = stream.id_at_birth(page.birth);
                if let Err(failure) = self.resume.check_stream(&stream.name, id) {
                    // A further call must fail too, and not wait for the next page.
                    self.cursor = at_start;
                    return Some(Err(failure));
                }
                self.has_started = true;
            }
            match fetched {
                Ok(Some((page, _))) if page.messages.is_empty() && !self.cursor.query.waits => {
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

    /// Boxed, so that only this crate compiles it.
    fn find_partitions(&mut self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let stream = &self.cursor.stream;
            if self.resume.stream_id().is_some() {
                stream.require_feature(Feature::StreamIds).await?;
            }
            if stream.known().is_none() && self.resume.check(0, None).is_ok() {
                return Ok(());
            }
            let Some(record) = stream.confirmed().await else {
                return stream.own_counts().await.and_then(|_| self.resume.check(0, None));
            };
            self.partitions =
                Some(PartitionReader::open(&self.cursor, &record, &self.resume).await?);
            self.cursor.stream.keyspace.bound_id = Some(record.parent);
            self.has_started = true;
            Ok(())
        })
    }

    /// The number of messages that were removed before this reader reached them.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.partitions.as_ref().map_or(self.cursor.skipped, PartitionReader::skipped)
    }

    /// The partition of the last message or page, if the stream has partitions.
    #[must_use]
    pub fn partition(&self) -> Option<u32> {
        self.partitions.as_ref().map(PartitionReader::partition)
    }

    /// Where [`ReadBuilder::resume`] continues after the last message or page. Before the first read
    /// it is the position that the reader was given, or `None` without one.
    #[must_use]
    pub fn position(&self) -> Option<StreamPosition> {
        if !self.has_started {
            return Some(self.resume.clone()).filter(|it| *it != StreamPosition::default());
        }
        let (mut position, birth) = match (&self.partitions, self.cursor.query.from) {
            (Some(reader), _) => (reader.position(), reader.birth()),
            (None, ReadFrom::Offset(next)) => {
                (StreamPosition::default().with_next(None, next), self.cursor.query.birth?)
            }
            (None, _) => return None,
        };
        if let Some(unread) = self.page.front() {
            position = position.with_next(self.partition(), unread.offset);
        }
        Some(position.in_stream(self.cursor.stream.id_at_birth(birth)))
    }
}
