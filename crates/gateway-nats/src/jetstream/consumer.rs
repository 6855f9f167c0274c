//! The reads and commands on one consumer.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure};
use atoll_client::Stream;
use atoll_client::pull::{
    Activity, PullInfo, PullOp, PullOptions, PullReply, Scanned, Seen, Select, Sent, Start, Verdict,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::ack::Ack;
use super::consumer_config::ConsumerConfig;
use super::error::unexpected_reply;
use super::json::Stored;

const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// For so many scans, a count follows the end of a stream that grows meanwhile.
const FOLLOWING_SCANS_MAX: u64 = 1000;
/// The most pages of a count from the index by subject.
const INDEX_PAGES_MAX: u64 = 100;
/// Such a count gets one page for so many offsets. If it needs more, scans are cheaper.
const OFFSETS_PER_INDEX_PAGE: u64 = 1000;

/// A handle to a consumer, which may not exist.
#[derive(Clone)]
pub(super) struct Consumer {
    pub(super) stream: Stream,
    pub(super) name: Bytes,
}

/// A consumer as of one version.
pub(super) struct ConsumerState {
    pub(super) info: PullInfo,
    pub(super) config: ConsumerConfig,
    /// Milliseconds since 1970.
    pub(super) created: u64,
}

impl ConsumerState {
    pub(super) fn new(info: PullInfo) -> Result<Self, Failure> {
        let Stored { created, config } = Stored::decode(&info.options.metadata)?;
        Ok(Self { info, config, created })
    }

    /// The offset at which it was told to begin, if its cursor is below that; otherwise 0. A cursor
    /// is never beyond the end of its stream, so scans have to begin here.
    pub(super) fn later_start(&self) -> u64 {
        Some(self.config.opt_start_seq).filter(|it| *it > self.info.cursor).unwrap_or(0)
    }
}

impl Consumer {
    pub(super) fn new(stream: Stream, name: &str) -> Self {
        Self { stream, name: Bytes::copy_from_slice(name.as_bytes()) }
    }

    /// The names of the stream and the consumer.
    pub(super) fn names(&self) -> (&str, &str) {
        let text = |name| str::from_utf8(name).unwrap_or_default();
        (text(self.stream.name()), text(&self.name))
    }

    /// Returns `None` if the stream exists and the consumer does not.
    pub(super) async fn find(&self) -> Result<Option<ConsumerState>, Failure> {
        let first = self.stream.pull_consumers(self.name.clone(), 1).await?.pop();
        first.filter(|it| it.name == self.name).map(ConsumerState::new).transpose()
    }

    pub(super) async fn load(&self) -> Result<ConsumerState, Failure> {
        let (stream, consumer) = self.names();
        self.find().await?.ok_or_else(|| Refusal::ConsumerNotFound { stream, consumer }.into())
    }

    pub(super) async fn is_paused(&self) -> Result<bool, Failure> {
        let controls = self.stream.controls_named(Some(&self.name)).await?;
        Ok(controls.consumers.iter().any(|it| it.is_paused))
    }

    pub(super) async fn activity(&self) -> Result<Activity, Failure> {
        self.stream.pull_activity(self.name.clone()).await
    }

    /// Reads its next messages, from offset `from` at the earliest.
    pub(super) async fn scan(&self, from: u64, limit: u64) -> Result<Scanned, Failure> {
        scan(&self.stream, Select::Consumer(self.name.clone()), from, limit).await
    }

    /// Waits until its state is no longer `seen`, a call fails, or it is `until`. Returns whether
    /// it is known to have changed.
    pub(super) async fn changed(self, seen: Seen, until: Instant) -> bool {
        let select = Select::Consumer(self.name);
        let scanned = self.stream.scan(select, seen.next, 0, Some(seen), until).await;
        // If there is no room for a waiting call, the dispatcher would read again without a pause.
        if scanned.as_ref().is_err_and(|failure| failure.code == Code::Overloaded) {
            tokio::time::sleep_until(until).await;
        }
        matches!(scanned, Ok(Some(_)))
    }

    /// Counts its pending messages from an offset on. Returns `None` if scans have to count them.
    pub(super) async fn count_by_subject(&self, from: u64) -> Result<Option<u64>, Failure> {
        let (mut count, mut place) = (0, None);
        for pages in 1..=INDEX_PAGES_MAX {
            let select = Select::Consumer(self.name.clone());
            let Some(page) = self.stream.count_by_subject(select, from, place).await? else {
                break;
            };
            count += page.count;
            if page.resume.is_none() {
                return Ok(Some(count));
            }
            if pages * OFFSETS_PER_INDEX_PAGE >= page.next.saturating_sub(from) {
                break;
            }
            place = page.resume;
        }
        Ok(None)
    }

    /// As [`count_after`], for a scan of this consumer.
    pub(super) async fn count_after(&self, scanned: &Scanned, scans: u64) -> Result<u64, Failure> {
        count_after(&self.stream, &Select::Consumer(self.name.clone()), scanned, scans).await
    }

    /// Creates it, or replaces the options of this version.
    pub(super) async fn put(
        &self,
        options: PullOptions,
        start: Start,
        replaces: Option<u64>,
    ) -> Result<(), Failure> {
        let op = PullOp::PutConsumer { name: self.name.clone(), options, start, replaces };
        self.stream.pull_command(op).await.map(drop)
    }

    /// Claims messages; see [`PullOp::Take`].
    pub(super) async fn take(
        &self,
        version: u64,
        offsets: Vec<u64>,
        cursor: u64,
    ) -> Result<Vec<Option<Sent>>, Failure> {
        let op = PullOp::Take { consumer: self.name.clone(), version, offsets, cursor };
        self.claim(op).await
    }

    /// Claims messages, given as offsets and times; see [`PullOp::TakeDated`].
    pub(super) async fn take_dated(
        &self,
        version: u64,
        messages: Vec<(u64, u64)>,
        cursor: u64,
    ) -> Result<Vec<Option<Sent>>, Failure> {
        let op = PullOp::TakeDated { consumer: self.name.clone(), version, messages, cursor };
        self.claim(op).await
    }

    async fn claim(&self, op: PullOp) -> Result<Vec<Option<Sent>>, Failure> {
        match self.stream.pull_command(op).await? {
            PullReply::Taken(all) => Ok(all),
            _ => Err(unexpected_reply()),
        }
    }

    pub(super) async fn settle(&self, verdicts: Vec<(u64, Verdict)>) -> Result<(), Failure> {
        let op = PullOp::Settle { consumer: self.name.clone(), verdicts };
        self.stream.pull_command(op).await.map(drop)
    }

    /// Applies verdicts, given with offsets and times; see [`PullOp::SettleDated`].
    pub(super) async fn settle_dated(
        &self,
        verdicts: Vec<(u64, Verdict, u64)>,
    ) -> Result<(), Failure> {
        let op = PullOp::SettleDated { consumer: self.name.clone(), verdicts };
        self.stream.pull_command(op).await.map(drop)
    }

    /// Leaves out the acknowledgements whose offset is unused or has another message, as after a
    /// restore.
    pub(super) async fn without_stale<'a, 'b>(
        &self,
        mut acks: Vec<&'a Ack<'b>>,
    ) -> Result<Vec<&'a Ack<'b>>, Failure> {
        let mut unread: BTreeSet<u64> = acks.iter().map(|it| it.offset).collect();
        while let Some(from) = unread.pop_first() {
            let limit = 1 + unread.len() as u64;
            let page = scan(&self.stream, Select::Filters(Vec::new()), from, limit).await?;
            let is_replaced = |ack: &Ack<'_>| {
                let place = page.fresh.binary_search_by_key(&ack.offset, |it| it.offset);
                place.is_ok_and(|place| ![0, page.fresh[place].appended_at.0].contains(&ack.time))
            };
            acks.retain(|ack| ack.offset < page.seen.next && !is_replaced(ack));
            unread.retain(|offset| (page.resume..page.seen.next).contains(offset));
        }
        Ok(acks)
    }

    /// Confirms reports and claims the next messages to report; see [`PullOp::Report`].
    pub(super) async fn report(&self, reported: Vec<u64>) -> Result<Vec<(u64, u64)>, Failure> {
        let op = PullOp::Report { consumer: self.name.clone(), reported };
        match self.stream.pull_command(op).await? {
            PullReply::UsedUp(all) => Ok(all),
            _ => Err(unexpected_reply()),
        }
    }
}

/// Reads messages without waiting for new ones.
pub(super) async fn scan(
    stream: &Stream,
    select: Select,
    from: u64,
    limit: u64,
) -> Result<Scanned, Failure> {
    let scanned = stream.scan(select, from, limit, None, Instant::now() + SCAN_TIMEOUT).await?;
    scanned.ok_or_else(unexpected_reply)
}

/// Counts the matches after those that `scanned` returned. It stops after `scans` further
/// scans if it has found any, and takes the rest of the stream to match.
pub(super) async fn count_after(
    stream: &Stream,
    select: &Select,
    scanned: &Scanned,
    scans: u64,
) -> Result<u64, Failure> {
    let (mut count, mut from, mut end) = (scanned.more, scanned.counted_to, scanned.seen.next);
    let mut made = 0;
    while from < end && (count == 0 || made < scans) {
        let next = scan(stream, select.clone(), from, 0).await?;
        (count, from, made) = (count + next.more, next.counted_to.max(from + 1), made + 1);
        if count == 0 && made < FOLLOWING_SCANS_MAX {
            // A match may have been overwritten since the first scan (JETSTREAM-3).
            end = next.seen.next;
        }
    }
    Ok(count + most_messages(stream, from..end).await?)
}

/// An upper bound on the messages with these offsets.
pub(super) async fn most_messages(
    stream: &Stream,
    offsets: std::ops::Range<u64>,
) -> Result<u64, Failure> {
    let count = offsets.end.saturating_sub(offsets.start);
    if count <= u32::MAX.into() {
        return Ok(count);
    }
    // A restored bucket has skipped most of these offsets.
    Ok(count.min(stream.describe().await?.messages))
}
