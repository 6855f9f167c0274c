//! Reads all partitions of a stream, one page at a time.
//!
//! A partition that is read to its end gets a long poll for one message, whose response only says
//! that the partition has more. So the reader keeps one page, however many partitions there are.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::MessagePage;
use atoll_base::{Code, Failure};
use atoll_client_connection::observer::for_same_user;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::{MessagesQuery, ReadFrom};
use futures_util::future::try_join_all;
use tokio::task::JoinSet;

use super::partitions::birth;
use super::position::StreamPosition;
use super::read_cursor::ReadCursor;

/// Concurrent reads of a partition's first message.
const OPENS_AT_ONCE: u32 = 16;
/// Backoff after a long poll has failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

pub(super) struct PartitionReader {
    /// By partition. None of them waits.
    cursors: Vec<ReadCursor>,
    /// The partitions that may have messages, in the order of their turns.
    ready: VecDeque<usize>,
    polls: JoinSet<usize>,
    follows: bool,
    birth: u64,
    /// The partition of the last page.
    last: usize,
}

impl PartitionReader {
    /// Finds the offset at which each partition starts.
    pub(super) async fn open(
        whole: &ReadCursor,
        record: &Partitions,
        resume: &StreamPosition,
    ) -> Result<Self, Failure> {
        let offset = if let ReadFrom::Offset(it) = whole.query.from { Some(it) } else { None };
        resume.check(record.count, offset)?;
        let open = |at: u32| async move {
            let stream = whole.stream.at(record, at);
            let from = resume.get(at).map_or(whole.query.from, ReadFrom::Offset);
            let name = stream.name.clone();
            let query = MessagesQuery { stream: name, birth: None, from, limit: 1, waits: false };
            let mut cursor = ReadCursor::new(stream, query);
            cursor.skips_removed = whole.skips_removed;
            let page = cursor.fetch().await?;
            if let Some(first) = page.and_then(|(page, _)| Some(page.messages.first()?.offset)) {
                cursor.query.from = ReadFrom::Offset(first);
            }
            cursor.query.limit = whole.query.limit;
            Ok::<_, Failure>(cursor)
        };
        let mut cursors = Vec::new();
        for first in (0..record.count).step_by(OPENS_AT_ONCE as usize) {
            let some = first..record.count.min(first + OPENS_AT_ONCE);
            cursors.extend(try_join_all(some.map(open)).await?);
        }
        let birth = birth(record, cursors.iter().filter_map(|it| it.query.birth));
        if whole.query.birth.is_some_and(|expected| expected != birth) {
            let name = whole.stream.name.escape_ascii();
            let text = format!("stream {name} was deleted and created again since");
            return Err(Failure::new(Code::NotFound, text));
        }
        let id = whole.stream.bound_to(record.parent).id_at_birth(birth);
        resume.check_stream(&whole.stream.name, id)?;
        let (ready, follows) = ((0..cursors.len()).collect(), whole.query.waits);
        Ok(Self { cursors, ready, polls: JoinSet::new(), follows, birth, last: 0 })
    }

    /// Cancel safe: yes.
    pub(super) async fn next_page(&mut self) -> Option<Result<(MessagePage, u64), Failure>> {
        loop {
            while let Some(polled) = self.polls.try_join_next() {
                self.ready.extend(polled.ok());
            }
            let Some(&at) = self.ready.front() else {
                let polled = self.polls.join_next().await?;
                self.ready.extend(polled.ok());
                continue;
            };
            let fetched = self.cursors[at].fetch().await;
            self.ready.pop_front();
            match fetched {
                Ok(Some((page, resume))) if !page.messages.is_empty() => {
                    if resume < page.next {
                        self.ready.push_back(at);
                    } else {
                        self.poll(at);
                    }
                    self.last = at;
                    return Some(Ok((MessagePage { birth: self.birth, ..page }, resume)));
                }
                Ok(_) => self.poll(at),
                Err(it) if self.follows && it.code == Code::DeadlineExceeded => self.poll(at),
                Err(failure) => {
                    self.ready.push_back(at);
                    return Some(Err(failure));
                }
            }
        }
    }

    /// If the reader follows, makes the partition ready again when it has a message or an error.
    fn poll(&mut self, at: usize) {
        if !self.follows {
            return;
        }
        let mut cursor = self.cursors[at].clone();
        (cursor.query.limit, cursor.query.waits) = (1, true);
        self.polls.spawn(for_same_user(async move {
            loop {
                match cursor.fetch().await.map(|page| page.is_some()) {
                    Ok(false) => continue,
                    Ok(true) => {}
                    Err(_) => tokio::time::sleep(RETRY_BACKOFF).await,
                }
                return at;
            }
        }));
    }

    pub(super) fn birth(&self) -> u64 {
        self.birth
    }

    pub(super) fn partition(&self) -> u32 {
        self.last as u32
    }

    pub(super) fn position(&self) -> StreamPosition {
        let offset = |(at, cursor): (u32, &ReadCursor)| match cursor.query.from {
            ReadFrom::Offset(offset) => Some((at, offset)),
            _ => None,
        };
        (0..).zip(&self.cursors).filter_map(offset).collect()
    }

    pub(super) fn skipped(&self) -> u64 {
        self.cursors.iter().map(|it| it.skipped).sum()
    }
}
