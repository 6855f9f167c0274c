//! Range reads: applies etcd's sorting and filters to the state machine's pages.
//!
//! Limits and key order are pushed down to the state machine. Other sort orders and filters read
//! the whole range, as in etcd, except that a limit without a sort order is applied first.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{KeyEnd, KeyValue, RangePage, RangeQuery};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Revision};
use atoll_client::observer::user_with_share;
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_gateway::FromJson;
use atoll_gateway::etcd::translate::{key_value, range_end, revision};
use atoll_runtime::shares::{Recipient, ResponseMemory};
use atoll_storage::Direction;
use atoll_transport::memory::scaled;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use futures_util::FutureExt;
use pb::range_request::{SortOrder, SortTarget};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::CallContext;
use super::page_counts::RangeCount;
use super::turns::Turns;

/// Size limit of a response. A page in key order ends there, other ranges are refused.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Each range of several pages holds up to that size, so only a few are read at a time.
static LARGE_READS: Turns = Turns::new(2);
/// One range at a time grows beyond `HUGE_BYTES_MIN`. Two could each take what the other needs.
static HUGE_READ: Semaphore = Semaphore::const_new(1);
const HUGE_BYTES_MIN: usize = 16 << 20;
/// The limit of such a range together with the node's unread responses.
const TOTAL_BYTES_MAX: usize = 320 << 20;
/// The same for a range that will grow by a third as JSON.
const JSON_TOTAL_BYTES_MAX: usize = 288 << 20;
/// How long a range waits in all for other responses to be sent, and how often it checks.
const MEMORY_WAIT: Duration = Duration::from_secs(5);
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A read restarts if history is compacted between its pages.
const ATTEMPTS_MAX: u32 = 3;

/// The query for the state machine, and the post-processing of its result.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) query: RangeQuery,
    pub(super) consistency: Consistency,
    /// The request's limit. The query has it only if that gives the same result.
    limit: Option<u64>,
    sort: Option<(SortTarget, Direction)>,
    filters: Filters,
    keys_only: bool,
}

/// Bounds of revisions; 0 for none.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Filters {
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

impl Filters {
    fn matches(&self, kv: &KeyValue) -> bool {
        let within = |revision: Revision, min: i64, max: i64| {
            let revision = revision.0 as i64;
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        within(kv.mod_revision, self.min_mod, self.max_mod)
            && within(kv.create_revision, self.min_create, self.max_create)
    }
}

/// A range's result before sorting and filtering.
#[derive(Default)]
pub(super) struct Found {
    kvs: Vec<KeyValue>,
    count: u64,
    /// The page ended at `RESPONSE_BYTES_MAX` or for lack of memory, before its limit.
    is_cut: bool,
}

/// The memory of a range that is being read.
#[derive(Default)]
struct Growth {
    json: Option<FromJson>,
    turn: Option<SemaphorePermit<'static>>,
    /// 0 until the range has its turn.
    bytes: usize,
    deadline: Option<Instant>,
}

impl Growth {
    /// Waits a while until the node has memory for a response of this size.
    async fn grow_to(&mut self, bytes: usize) -> Result<(), Failure> {
        if bytes > scaled(RESPONSE_BYTES_MAX) {
            return Err(Refusal::RangeTooLarge { limit: scaled(RESPONSE_BYTES_MAX) as u64 }.into());
        }
        if bytes <= HUGE_BYTES_MIN {
            return Ok(());
        }
        if self.turn.is_none() {
            self.turn = HUGE_READ.acquire().await.ok();
        }
        let limit = if self.json.is_some() {
            scaled(JSON_TOTAL_BYTES_MAX)
        } else {
            scaled(TOTAL_BYTES_MAX)
        };
        while let Err(failure) = ResponseMemory::check_growth(bytes, limit) {
            let now = Instant::now();
            if now >= *self.deadline.get_or_insert(now + MEMORY_WAIT) {
                return Err(failure);
            }
            sleep(MEMORY_CHECK_INTERVAL).await;
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Counts the response until it is encoded, and only then lets the next range grow.
    fn count(self, mut response: pb::RangeResponse) -> pb::RangeResponse {
        if let Some(last) = response.kvs.last_mut() {
            let memory = Recipient::default().count(self.bytes);
            last.key = memory.attach_to(std::mem::take(&mut last.key));
        }
        response
    }
}

impl From<Option<KeyValue>> for Found {
    fn from(kv: Option<KeyValue>) -> Self {
        let count = u64::from(kv.is_some());
        Self { kvs: kv.into_iter().collect(), count, is_cut: false }
    }
}

impl Plan {
    pub(super) fn new(wire: pb::RangeRequest) -> Self {
        let (order, target) = (wire.sort_order(), wire.sort_target());
        let filters = Filters {
            min_mod: wire.min_mod_revision,
            max_mod: wire.max_mod_revision,
            min_create: wire.min_create_revision,
            max_create: wire.max_create_revision,
        };
        let direction = match order {
            SortOrder::Descend => Direction::Backward,
            SortOrder::None | SortOrder::Ascend => Direction::Forward,
        };
        let limit = u64::try_from(wire.limit).ok().filter(|limit| *limit != 0);
        let is_by_key = target == SortTarget::Key;
        // Without a sort order, etcd takes `limit + 1` keys in key order before it sorts.
        let is_cut_first = is_by_key || order == SortOrder::None;
        let is_plain = is_cut_first && filters == Filters::default();
        let fetched = limit.map(|limit| limit.saturating_add(u64::from(!is_by_key)));
        let end = range_end(&wire.key, wire.range_end);
        let query = RangeQuery {
            direction: if is_by_key { direction } else { Direction::Forward },
            limit: fetched.filter(|_| is_plain),
            at: revision(wire.revision),
            // Sorting by value needs the values.
            keys_only: wire.keys_only && target != SortTarget::Value,
            count_only: wire.count_only,
            count_total: is_plain && limit.is_some(),
            ..RangeQuery::new(wire.key, end)
        };
        let consistency = match wire.serializable {
            true => Consistency::Stale { max: None },
            false => Consistency::Linearizable,
        };
        let sort = (!is_by_key).then_some((target, direction));
        Self { query, consistency, limit, sort, filters, keys_only: wire.keys_only }
    }

    /// The past revision that it reads, if any.
    pub(super) fn revision(&self) -> Option<Revision> {
        self.query.at
    }

    /// Whether it returns the keys in ascending order, and filters none.
    pub(super) fn is_in_key_order(&self) -> bool {
        self.sort.is_none() && !self.query.is_descending() && self.filters == Filters::default()
    }

    /// Whether it must notice a compaction that another node has just acknowledged.
    fn needs_newest_compaction(&self) -> bool {
        self.revision().is_some() && self.consistency == Consistency::Linearizable
    }

    /// Refuses a compacted revision, which the shard may still keep for undo.
    pub(super) async fn check_revision(&self, call: &CallContext) -> Result<(), Failure> {
        if self.needs_newest_compaction() {
            match call.keyspace.ask(RequestBody::History).await? {
                ResponseBody::History(it) => call.store.observe_compaction(it.oldest_for_etcd),
                other => return Err(unexpected("a request for history", &other)),
            }
        }
        call.store.check_revision(self.revision())
    }

    /// Reads all pages. Also returns the store's newest revision.
    pub(super) async fn read(
        &self,
        call: &CallContext,
        json: Option<FromJson>,
    ) -> Result<(Revision, pb::RangeResponse), Failure> {
        if !self.is_one_key() {
            // This future is large, and a get would pay for its copies.
            return Box::pin(self.read_range(call, json)).await;
        }
        let (newest, found) = self.read_one(call).await?;
        Ok((newest, self.finish(found)))
    }

    async fn read_range(
        &self,
        call: &CallContext,
        json: Option<FromJson>,
    ) -> Result<(Revision, pb::RangeResponse), Failure> {
        self.check_revision(call).await?;
        let mut attempt = 0;
        loop {
            attempt += 1;
            let mut growth = Growth { json, ..Growth::default() };
            match self.read_once(call, &mut growth).await {
                Err(failure)
                    if failure.code == Code::Compacted
                        && self.query.at.is_none()
                        && attempt < ATTEMPTS_MAX => {}
                Ok((newest, found)) => return Ok((newest, growth.count(self.finish(found)))),
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn read_once(
        &self,
        call: &CallContext,
        growth: &mut Growth,
    ) -> Result<(Revision, Found), Failure> {
        let known_count = self.known_count(call).await?;
        let count_total = self.query.count_total && known_count.is_none();
        let first = RangeQuery { count_total, ..self.query.clone() };
        let (mut newest, mut page) = ask(call, first.clone(), self.consistency).await?;
        let is_full = self.query.limit.is_some_and(|limit| page.kvs.len() as u64 >= limit);
        let mut turn = None;
        if page.more.is_some() && !is_full && !self.query.count_only {
            turn = LARGE_READS.take(user_with_share()).now_or_never();
            if turn.is_none() {
                // Waits without the page, which may have megabytes.
                drop(page);
                turn = Some(LARGE_READS.take(user_with_share()).await);
                (newest, page) = ask(call, first, self.consistency).await?;
            }
        }
        let (at, _turn) = (page.revision, turn);
        let mut bytes: u64 = page.kvs.iter().map(KeyValue::cost).sum();
        let mut found = Found { kvs: page.kvs, count: page.count, is_cut: false };
        let mut next = page.more;
        let from = |key| rest_of(&self.query, at, key);
        while let Some(key) = next.take() {
            let left = self.query.limit.map(|limit| limit.saturating_sub(found.kvs.len() as u64));
            if left == Some(0) || self.query.count_only {
                break;
            }
            let query = RangeQuery { limit: left, ..from(key) };
            let (_, page) = ask(call, query, Consistency::Linearizable).await?;
            bytes += page.kvs.iter().map(KeyValue::cost).sum::<u64>();
            let room = growth.grow_to(bytes as usize).await;
            next = self.add_page(&mut found, page, room)?;
        }
        let is_counted_apart = self.query.limit.is_some() || self.query.count_only;
        if let Some(count) = known_count {
            found.count = count;
        } else if let Some(key) = page.uncounted.filter(|_| is_counted_apart) {
            found.count += count_keys(call, from(key)).await?;
        }
        let count = found.count.saturating_sub(found.kvs.len() as u64);
        if let Some(last) = found.kvs.last().filter(|_| self.is_page_of_list() && count > 0) {
            let (start, end) = (successor(&last.key), self.query.end.clone());
            call.store.page_counts.remember(RangeCount { revision: at, start, end, count });
        }
        Ok((newest, found))
    }

    fn is_page_of_list(&self) -> bool {
        self.query.count_total && !self.query.count_only && self.is_in_key_order()
    }

    /// The count of the range, if it follows from that of an earlier page.
    async fn known_count(&self, call: &CallContext) -> Result<Option<u64>, Failure> {
        let known = self.is_page_of_list().then(|| call.store.page_counts.around(&self.query));
        let Some(RangeCount { start, count, .. }) = known.flatten() else { return Ok(None) };
        if start == self.query.start {
            return Ok(Some(count));
        }
        // Other nodes may have served the pages in between.
        let end = KeyEnd::Until(self.query.start.clone());
        let skipped = count_keys(call, RangeQuery { start, end, ..self.query.clone() }).await?;
        Ok(count.checked_sub(skipped))
    }

    /// Adds a later page if there is room for it. Returns where to continue.
    fn add_page(
        &self,
        found: &mut Found,
        page: RangePage,
        room: Result<(), Failure>,
    ) -> Result<Option<Bytes>, Failure> {
        // Only a client that paginates by key can continue after a shorter page.
        if room.is_err() && self.query.limit.is_some() && self.sort.is_none() {
            found.is_cut = true;
            return Ok(None);
        }
        room?;
        if self.query.limit.is_none() {
            found.count += page.count;
        }
        found.kvs.extend(page.kvs);
        Ok(page.more)
    }

    /// Whether a point read, which is faster than a range, can serve this.
    fn is_one_key(&self) -> bool {
        self.query.end == KeyEnd::Single && self.query.at.is_none() && !self.query.count_only
    }

    async fn read_one(&self, call: &CallContext) -> Result<(Revision, Found), Failure> {
        let (key, consistency) = (self.query.start.clone(), self.consistency);
        match call.ask(RequestBody::Get { key, at: None, consistency }).await? {
            ResponseBody::Get { kv, revision, .. } => Ok((revision, kv.into())),
            other => Err(unexpected("a get", &other)),
        }
    }

    /// The result, if this page holds all of it.
    pub(super) fn whole(&self, page: RangePage) -> Option<Found> {
        let is_whole = page.is_whole(&self.query);
        is_whole.then_some(Found { kvs: page.kvs, count: page.count, is_cut: false })
    }

    /// Filters, sorts and truncates. As in etcd, this does not affect the count.
    pub(super) fn finish(&self, found: Found) -> pb::RangeResponse {
        let Found { mut kvs, count, is_cut } = found;
        let mut more =
            is_cut || self.query.limit.is_some_and(|limit| count > limit && !kvs.is_empty());
        kvs.retain(|kv| self.filters.matches(kv));
        if let Some((target, direction)) = self.sort {
            kvs.sort_by(|a, b| {
                let order = match target {
                    SortTarget::Key => a.key.cmp(&b.key),
                    SortTarget::Version => a.version.cmp(&b.version),
                    SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                    SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                    SortTarget::Value => a.value.cmp(&b.value),
                };
                if direction == Direction::Backward { order.reverse() } else { order }
            });
        }
        if let Some(limit) = self.limit.and_then(|limit| usize::try_from(limit).ok())
            && kvs.len() > limit
        {
            kvs.truncate(limit);
            more = true;
        }
        if self.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        pb::RangeResponse {
            header: None,
            kvs: kvs.into_iter().map(key_value).collect(),
            more,
            count: count as i64,
        }
    }
}

/// The part of a range from `key` on, at the revision of its first page.
pub(super) fn rest_of(query: &RangeQuery, at: Revision, key: Bytes) -> RangeQuery {
    let query = RangeQuery { at: Some(at), count_total: false, ..query.clone() };
    match query.direction {
        Direction::Forward => RangeQuery { start: key, ..query },
        Direction::Backward => RangeQuery { end: KeyEnd::Until(successor(&key)), ..query },
    }
}

/// Counts all keys of a range.
pub(super) async fn count_keys(call: &CallContext, range: RangeQuery) -> Result<u64, Failure> {
    let (mut query, mut count) = (RangeQuery { count_only: true, limit: None, ..range }, 0);
    loop {
        let (_, page) = ask(call, query.clone(), Consistency::Linearizable).await?;
        count += page.count;
        let Some(key) = page.uncounted else { return Ok(count) };
        query = rest_of(&query, page.revision, key);
    }
}

pub(super) async fn ask(
    call: &CallContext,
    query: RangeQuery,
    consistency: Consistency,
) -> Result<(Revision, RangePage), Failure> {
    match call.ask(RequestBody::Range { query, consistency, user: None }).await? {
        ResponseBody::Range { page, newest, .. } => Ok((newest, page)),
        other => Err(unexpected("a range", &other)),
    }
}

fn unexpected(asked: &str, response: &ResponseBody) -> Failure {
    Failure::new(Code::Internal, format!("unexpected response to {asked}: {response:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_page_ends_early_only_where_the_client_can_continue() {
        let read = |request| {
            let (plan, mut found) = (Plan::new(request), Found::from(Some(KeyValue::default())));
            let page = RangePage {
                kvs: vec![KeyValue::default()],
                more: Some("c".into()),
                ..RangePage::default()
            };
            let room = Err(Failure::new(Code::Overloaded, "no room"));
            assert_eq!(plan.add_page(&mut found, page, room).ok()?, None);
            let response = plan.finish(found);
            Some((response.kvs.len(), response.more))
        };
        let limited = || pb::RangeRequest { limit: 10_000, ..Default::default() };
        assert_eq!(read(limited()), Some((1, true)));
        assert_eq!(read(pb::RangeRequest::default()), None);
        assert_eq!(read(pb::RangeRequest { min_mod_revision: 2, ..limited() }), None);
        assert_eq!(
            read(pb::RangeRequest { sort_target: SortTarget::Mod as i32, ..limited() }),
            None
        );
    }
}
