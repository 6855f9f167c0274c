//! Reading many keys in order, with bounded memory.

mod moment;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_api::{Expiries, KeyValue, RangePage, RangeQuery};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Direction, Failure, KeyspaceId, Revision, ShardId};
use atoll_cluster::{Consistency, Descriptor, RequestBody};
use bytes::Bytes;
use tokio::time::Instant;

use self::moment::Moment;
use super::expiry_times::ExpiryTimes;
use super::fan_out::sum_of;
use super::keyspace::Keyspace;
use super::read_ahead::{self, ReadAhead};
use super::snapshot::HistoryPin;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;
use crate::rpc::map::KeyspaceRef;

/// The default page size in keys.
const PAGE_KEYS: u64 = 1000;

/// A scan of a range of keys, in key order, across shards.
///
/// In a strict keyspace, all pages show one moment during the request for the first page, unless the
/// scan is [`stale`](Scan::stale). It holds one page in memory, and up to 16 MiB of small shards that
/// it reads ahead. The keyspace handle's timeout applies per page. All pages come from one keyspace: if that is
/// replaced after the first page, the scan fails with `NotFound`.
///
/// ```no_run
/// # use atoll_client_lite::{Client, Failure, Keys};
/// # async fn example(client: Client) -> Result<(), Failure> {
/// let mut scan = client.keyspace("orders").scan(Keys::prefix("order/")).limit(100);
/// while let Some(kv) = scan.next().await? {
///     println!("{:?} = {:?}", kv.key, kv.value);
/// }
/// # Ok(())
/// # }
/// ```
pub struct Scan {
    keyspace: Keyspace,
    /// The unread range.
    rest: Option<Keys>,
    direction: Direction,
    left: Option<u64>,
    page_keys: u64,
    page_bytes: Option<u64>,
    keys_only: bool,
    pub(crate) consistency: Consistency,
    at: Option<Revision>,
    moment: Moment,
    /// The range and revision of the most recently read shard, as of its first page.
    pinned: Option<(KeyspaceId, Keys, Revision)>,
    /// The keyspace id and the snapshot to read from.
    pub(crate) snapshot: Option<(KeyspaceId, Arc<HistoryPin>)>,
    buffer: VecDeque<KeyValue>,
    expiry: Option<ExpiryTimes>,
    ahead: ReadAhead<Fetched>,
}

/// A page, with its keys' expiry times and its staleness.
type Fetched = (Section, (RangePage, Expiries, Duration));

/// The range that the next pages may cover: keys of one shard at one revision.
#[derive(PartialEq)]
struct Section {
    keyspace: KeyspaceId,
    shard: ShardId,
    keys: Keys,
    at: Option<Revision>,
}

/// One page of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// The shard that was read; 0 in a hash-partitioned keyspace, where pages span all shards.
    pub shard: ShardId,
    /// The revision at which the shard was read.
    pub revision: Revision,
    /// Upper bound on the staleness; zero for linearizable scans.
    pub staleness: Duration,
    /// In the scan's order; may be empty.
    pub kvs: Vec<KeyValue>,
}

impl Keyspace {
    /// Reads a range of keys in key order, page by page.
    #[must_use]
    pub fn scan(&self, keys: Keys) -> Scan {
        Scan {
            keyspace: self.clone(),
            rest: Some(keys).filter(|k| !k.is_empty()),
            direction: Direction::Forward,
            left: None,
            page_keys: PAGE_KEYS,
            page_bytes: None,
            keys_only: false,
            consistency: Consistency::Linearizable,
            at: None,
            moment: Moment::UpToLimit,
            pinned: None,
            snapshot: None,
            buffer: VecDeque::new(),
            expiry: None,
            ahead: ReadAhead::new(),
        }
    }
}

impl Scan {
    /// Returns keys in descending order.
    #[must_use]
    pub fn descending(mut self) -> Self {
        self.direction = Direction::Backward;
        self
    }

    /// Limits the total number of keys.
    #[must_use]
    pub fn limit(mut self, keys: u64) -> Self {
        self.left = Some(keys);
        self
    }

    /// Limits the number of keys per page.
    #[must_use]
    pub fn page_keys(mut self, keys: u64) -> Self {
        self.page_keys = keys.max(1);
        self
    }

    /// Limits the bytes of keys and values per page. The node's own limit also applies. A key that
    /// exceeds the limit by itself is still returned.
    #[must_use]
    pub fn page_bytes(mut self, bytes: u64) -> Self {
        self.page_bytes = Some(bytes);
        self
    }

    /// Reads at the same moment as `other`, as far as `other` has begun to read the keys.
    #[must_use]
    pub fn at_revision_of(mut self, other: &Self) -> Self {
        self.pinned.clone_from(&other.pinned);
        if let Some((id, _)) = &other.snapshot
            && self.keyspace.known_id() == Some(*id)
        {
            self.keyspace.bound_id = Some(*id);
            self.snapshot.clone_from(&other.snapshot);
        }
        self
    }

    /// Also reads when keys expire, as [`Keyspace::get_with_expiry`] does: see [`Scan::expires_at`].
    #[must_use]
    pub fn with_expiry(mut self) -> Self {
        self.expiry = Some(ExpiryTimes::default());
        self
    }

    /// As [`Scan::with_expiry`], without the ends of leases, each of which costs a request.
    #[must_use]
    pub fn with_stored_expiry(mut self) -> Self {
        self.expiry = Some(ExpiryTimes::stored_only());
        self
    }

    /// When the key or a key of the page that was returned last expires. `None` if it does not,
    /// and without [`Scan::with_expiry`].
    #[must_use]
    pub fn expires_at(&self, key: &[u8]) -> Option<SystemTime> {
        self.expiry.as_ref()?.of(key)
    }

    /// Omits the values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Reads from any replica that is at most `age` stale, or without a bound for `None`. Unless
    /// `age` is zero, each shard then shows another moment, which is quicker under writes.
    #[must_use]
    pub fn stale(mut self, age: Option<Duration>) -> Self {
        self.consistency = Consistency::Stale { max: age };
        self
    }

    /// Reads at a past revision. Revisions are per shard, so the range should be within one shard.
    #[must_use]
    pub fn at(mut self, revision: Revision) -> Self {
        self.at = Some(revision);
        self
    }

    /// Refuses a scan [`at`](Scan::at) a revision whose range lies in several shards.
    ///
    /// # Errors
    /// `InvalidArgument`; otherwise as [`Scan::next`].
    pub async fn check_revision(&self) -> Result<(), Failure> {
        let (Some(at), Some(keys)) = (self.at, &self.rest) else { return Ok(()) };
        let shards = self.keyspace.shards(keys, self.keyspace.deadline()).await?;
        if shards.len() <= 1 || shards[0].protocol.is_hashed() {
            return Ok(());
        }
        let text = format!(
            "revision {at} belongs to one shard, but the keys span {} shards: narrow the range",
            shards.len()
        );
        Err(Failure::new(Code::InvalidArgument, text))
    }

    /// The range not yet fetched; `None` after the last page. A new scan of this range with the
    /// same options continues this one.
    #[must_use]
    pub fn remaining(&self) -> Option<&Keys> {
        self.rest.as_ref()
    }

    /// Returns the next key, or `None` at the end.
    ///
    /// Cancel safe: yes; an interrupted page is requested again.
    ///
    /// # Errors
    /// As [`Keyspace::get`]; `Compacted` if the scan's revision was compacted. The scan can be
    /// continued after an error.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        crate::rpc::yielding::yield_if_due().await;
        loop {
            if let Some(kv) = self.buffer.pop_front() {
                return Ok(Some(kv));
            }
            match self.next_page().await? {
                Some(page) => self.buffer.extend(page.kvs),
                None => return Ok(None),
            }
        }
    }

    /// Returns the next page, or `None` at the end. Do not mix with [`Scan::next`]: the keys that
    /// it has buffered would be skipped.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// As [`Scan::next`].
    pub async fn next_page(&mut self) -> Result<Option<Page>, Failure> {
        let (Some(rest), Some(limit)) = (self.rest.clone(), self.page_limit()) else {
            return Ok(None);
        };
        let deadline = self.keyspace.deadline();
        if let Some((query, shards)) = self.hashed(&rest, deadline).await? {
            let id = shards[0].keyspace;
            let (page, times, more) = self.merged_page(query, (shards, limit), deadline).await?;
            self.keyspace.bound_id = Some(id);
            self.read_expiry((page.shard, &page.kvs), times).await?;
            self.left = self.left.map(|left| left.saturating_sub(page.kvs.len() as u64));
            self.rest =
                remaining_after(&rest, self.direction, more).filter(|keys| !keys.is_empty());
            return Ok(Some(page));
        }
        let change = |query: RangeQuery| RangeQuery { limit: Some(limit), ..query };
        let fetched = match self.read_ahead(&rest, limit, deadline).await? {
            None => self.fetch_at_one_moment(&rest, change, deadline).await?,
            early => early,
        };
        let Some((section, (page, times, staleness))) = fetched else {
            self.rest = None;
            return Ok(None);
        };
        self.keyspace.bound_id = Some(section.keyspace);
        self.read_expiry((section.shard, &page.kvs), times).await?;
        self.left = self.left.map(|left| left.saturating_sub(page.kvs.len() as u64));
        if page.more.is_some() || !read_ahead::is_small(&page) {
            self.ahead.stop();
        } else if self.pinned_for(section.keyspace, &rest).is_none() {
            self.ahead.widen();
        }
        self.advance(&rest, &section, &page);
        let (revision, kvs) = (page.revision, page.kvs);
        Ok(Some(Page { shard: section.shard, revision, staleness, kvs }))
    }

    /// Reads all remaining keys into memory.
    ///
    /// # Errors
    /// As [`Scan::next`].
    pub async fn collect(mut self) -> Result<Vec<KeyValue>, Failure> {
        let mut all: Vec<KeyValue> = self.buffer.drain(..).collect();
        while let Some(page) = self.next_page().await? {
            all.extend(page.kvs);
        }
        Ok(all)
    }

    /// Counts the remaining keys without fetching them. Ignores the limit.
    ///
    /// # Errors
    /// As [`Scan::next`].
    pub async fn count(mut self) -> Result<u64, Failure> {
        let buffered = self.buffer.len() as u64;
        if self.left == Some(0) {
            self.forget_partial_moment();
        }
        (self.direction, self.left) = (Direction::Forward, None);
        let (Some(rest), deadline) = (self.rest.clone(), self.keyspace.deadline()) else {
            return Ok(buffered);
        };
        if let Some((query, shards)) = self.hashed(&rest, deadline).await? {
            return Ok(buffered + self.merged_count(query, &shards).await?);
        }
        loop {
            let (id, mut bound) = (self.keyspace.id().await?, self.of(rest.clone()));
            bound.keyspace.bound_id = Some(id);
            match bound.count_shards(&rest, deadline).await {
                Err(failure) if self.keyspace.has_moved_from(id, &failure) => {}
                count => return Ok(buffered + count?),
            }
        }
    }

    async fn count_shards(&mut self, rest: &Keys, deadline: Instant) -> Result<u64, Failure> {
        let rests = self.rests(rest, usize::MAX, deadline).await?;
        if rests.len() > 1 && self.lacks_moment() {
            self.take_snapshot(rest, deadline).await?;
        }
        let mut counts = Vec::new();
        for (at, part) in rests.iter().enumerate() {
            let end = rests.get(at + 1).map(Keys::start).or(rest.end());
            counts.push(self.of(part.clip(part.start(), end)).count_in_order());
        }
        sum_of(counts).await
    }

    /// Counts one section after the other.
    async fn count_in_order(mut self) -> Result<u64, Failure> {
        let mut count = 0;
        while let Some(rest) = self.rest.clone() {
            let change = |query: RangeQuery| RangeQuery { count_only: true, ..query };
            let fetched = self.fetch_at_one_moment(&rest, change, self.keyspace.deadline()).await?;
            let Some((section, (mut page, ..))) = fetched else { break };
            count += page.count;
            page.more = page.uncounted.take();
            self.advance(&rest, &section, &page);
        }
        Ok(count)
    }

    /// A scan of other keys with the same options and revisions.
    fn of(&self, keys: Keys) -> Self {
        Self {
            keyspace: self.keyspace.clone(),
            rest: Some(keys),
            pinned: self.pinned.clone(),
            snapshot: self.snapshot.clone(),
            buffer: VecDeque::new(),
            expiry: self.expiry.as_ref().map(|_| ExpiryTimes::default()),
            ahead: ReadAhead::new(),
            ..*self
        }
    }

    /// What is left of `rest` at the start of each of its first shards.
    async fn rests(
        &self,
        rest: &Keys,
        shards_max: usize,
        deadline: Instant,
    ) -> Result<Vec<Keys>, Failure> {
        let shards = self.keyspace.shards(rest, deadline).await?;
        let shards = shards.iter();
        Ok(match self.direction {
            Direction::Forward => {
                shards.take(shards_max).map(|it| rest.clip(&it.start, None)).collect()
            }
            Direction::Backward => {
                let until = |it: &Descriptor| rest.clip(rest.start(), it.end.as_ref());
                shards.rev().take(shards_max).map(until).collect()
            }
        })
    }

    /// A page that waits would exceed a bound on the staleness. Outside of a snapshot, it would also
    /// show an earlier moment than the pages before it.
    fn may_read_ahead(&self) -> bool {
        self.consistency == Consistency::Linearizable && self.snapshot.is_some()
    }

    /// Requests the first pages of the next shards, and returns that of `rest` if it is usable.
    async fn read_ahead(
        &mut self,
        rest: &Keys,
        limit: u64,
        deadline: Instant,
    ) -> Result<Option<Fetched>, Failure> {
        if self.ahead.width() > 0 && self.may_read_ahead() {
            let rests = self.rests(rest, self.ahead.width(), deadline).await?;
            let bytes = self.page_bytes.unwrap_or(u64::MAX).min(read_ahead::PAGE_BYTES_MAX);
            let template = self.of(rest.clone()).page_bytes(bytes);
            self.ahead.request(rests, |rest| {
                let scan = template.of(rest.clone());
                let change = move |query| RangeQuery { limit: Some(limit), ..query };
                async move {
                    let fetched = scan.fetch(&rest, change, deadline).await.ok()?;
                    fetched.filter(|(_, (page, ..))| read_ahead::is_small(page))
                }
            });
        }
        let Some((section, read)) = self.ahead.take(rest).await else { return Ok(None) };
        let is_usable = read.0.kvs.len() as u64 <= limit
            && self.section(rest, deadline).await?.as_ref() == Some(&section);
        Ok(is_usable.then_some((section, read)))
    }

    async fn read_expiry(
        &mut self,
        page: (ShardId, &[KeyValue]),
        stored: Expiries,
    ) -> Result<(), Failure> {
        let Some(times) = &mut self.expiry else { return Ok(()) };
        times.read_page(&self.keyspace, page, stored, self.consistency).await
    }

    pub(crate) fn request(&self, query: RangeQuery, consistency: Consistency) -> RequestBody {
        match self.expiry {
            Some(_) => RequestBody::ExpiringRange { query, consistency, user: None },
            None => RequestBody::Range { query, consistency, user: None },
        }
    }

    /// The size limit of the next page; `None` if the scan's limit is reached.
    fn page_limit(&self) -> Option<u64> {
        Some(self.left.unwrap_or(u64::MAX).min(self.page_keys)).filter(|limit| *limit > 0)
    }

    /// The query and shards for a hash-partitioned keyspace; `None` for other keyspaces.
    async fn hashed(
        &self,
        rest: &Keys,
        deadline: Instant,
    ) -> Result<Option<(RangeQuery, Vec<Descriptor>)>, Failure> {
        let shards = self.keyspace.shards(rest, deadline).await?;
        let is_hashed = shards.first().is_some_and(|shard| shard.protocol.is_hashed());
        if self.snapshot.is_some() || !is_hashed && !self.keyspace.leaderless.is_set() {
            return Ok(None);
        }
        let whole = Section {
            keyspace: shards[0].keyspace,
            shard: ShardId(0),
            keys: Keys::all(),
            at: self.at,
        };
        Ok(Some((self.query(rest, &whole), shards)))
    }

    pub(crate) fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Determines the shard, range and revision of the next page.
    async fn section(&self, rest: &Keys, deadline: Instant) -> Result<Option<Section>, Failure> {
        let mut shards = self.keyspace.shards(rest, deadline).await?;
        let shard = match self.direction {
            Direction::Forward => shards.into_iter().next(),
            Direction::Backward => shards.pop(),
        };
        let Some(Descriptor { shard, start, end, keyspace, .. }) = shard else { return Ok(None) };
        let mut keys = Keys::new(start, end);
        let mut at = self.at;
        // Keys keep their revisions through splits and merges, so the rest of what was one shard is
        // read at the same one.
        if let Some((pinned, revision)) = self.pinned_for(keyspace, rest) {
            keys = keys.clip(pinned.start(), pinned.end());
            at = Some(revision);
        }
        if let Some((keyspace, held)) = &self.snapshot {
            let wanted = rest.clip(keys.start(), keys.end());
            let part = match self.direction {
                Direction::Forward => held.part(*keyspace, wanted.start()),
                Direction::Backward => held.last_part(*keyspace, wanted.end()),
            };
            if let Some(part) = part {
                // The shard may have been split or merged since the snapshot.
                keys = keys.clip(&part.range.start, part.range.end.as_ref());
                at = Some(part.revision);
            }
        }
        Ok(Some(Section { keyspace, shard, keys, at }))
    }

    /// The pinned keys and their revision, if the next page begins among them.
    fn pinned_for(&self, keyspace: KeyspaceId, rest: &Keys) -> Option<(&Keys, Revision)> {
        let (_, keys, revision) = self.pinned.as_ref().filter(|(id, ..)| *id == keyspace)?;
        let part = rest.clip(keys.start(), keys.end());
        let is_next = match self.direction {
            Direction::Forward => part.start() == rest.start(),
            Direction::Backward => part.end() == rest.end(),
        };
        (is_next && !part.is_empty()).then_some((keys, *revision))
    }

    fn query(&self, rest: &Keys, section: &Section) -> RangeQuery {
        let part = rest.clip(section.keys.start(), section.keys.end());
        RangeQuery {
            direction: self.direction,
            at: section.at,
            bytes_max: self.page_bytes,
            keys_only: self.keys_only,
            ..RangeQuery::new(part.start().clone(), part.key_end())
        }
    }

    /// Requests the next page; `None` after the last shard.
    async fn fetch(
        &self,
        rest: &Keys,
        change: impl Fn(RangeQuery) -> RangeQuery,
        deadline: Instant,
    ) -> Result<Option<Fetched>, Failure> {
        loop {
            let Some(section) = self.section(rest, deadline).await? else { return Ok(None) };
            let query = change(self.query(rest, &section));
            let part = rest.clip(section.keys.start(), section.keys.end());
            let body = self.request(query, self.consistency);
            let keyspace = KeyspaceRef { id: Some(section.keyspace), ..self.keyspace.target() };
            let dest = Where::Keys { keyspace, keys: &part };
            match self.keyspace.inner().read(dest, body, deadline).await {
                Ok((_, body)) => {
                    let page = body.into_page().map_err(|other| unexpected("a range", &other))?;
                    return Ok(Some((section, page)));
                }
                // The shard was split meanwhile.
                Err(failure) if failure.code == Code::StaleEpoch => {}
                Err(failure) if self.keyspace.has_moved_from(section.keyspace, &failure) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Advances past the page, or past the section if this was its last page.
    fn advance(&mut self, rest: &Keys, section: &Section, page: &RangePage) {
        if self.pinned_for(section.keyspace, rest).is_none() {
            self.pinned = Some((section.keyspace, section.keys.clone(), page.revision));
        }
        let keys = &section.keys;
        let other_sections = match self.direction {
            Direction::Forward => keys.end().map(|end| Keys::new(end.clone(), rest.end().cloned())),
            Direction::Backward => Some(Keys::between(rest.start().clone(), keys.start().clone())),
        };
        let rest = remaining_after(rest, self.direction, page.more.clone()).or(other_sections);
        self.rest = rest.filter(|keys| !keys.is_empty());
    }
}

/// The part of `rest` that remains after a page that ended before `more`.
fn remaining_after(rest: &Keys, direction: Direction, more: Option<Bytes>) -> Option<Keys> {
    let more = more?;
    Some(match direction {
        Direction::Forward => Keys::new(more, rest.end().cloned()),
        Direction::Backward => Keys::between(rest.start().clone(), successor(&more)),
    })
}
