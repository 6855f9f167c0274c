//! Leaderless shards: convergence, no lost update, quorums and sessions.
//!
//! Every read is compared with a replay of the updates that its response lists. The replay ignores
//! rows and arrival order: a version exists if it was written and no causally later write removed
//! it, and a counter is the sum of the additions that no delete of it has observed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use atoll_api::{KeyEnd, ListPage, ListQuery, RangeQuery, Version, VersionId, Write};
use atoll_base::{ReplicaId, Timestamp, VersionVector};
use atoll_cluster::{
    Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
};
use atoll_replica::leaderless::Update;
use atoll_state_machine::versions::{DeletedCollections, read_writes};
use atoll_state_machine::{MachineError, VersionStore};
use atoll_storage::Engine;
use bytes::Bytes;

use super::pages::Pages;
use super::restores::{Checked, same};
use super::{Violation, require};

struct Recorded {
    before: VersionVector,
    stamp: u64,
    writes: Vec<Write>,
    /// The expiry time of each write.
    times: Vec<Option<Timestamp>>,
    /// The counters that each write deletes, if it deletes counters and sets.
    collections: Vec<Option<DeletedCollections>>,
}

/// One write with its update.
type Written<'a> = (VersionId, &'a Recorded, &'a Write);

/// The checker of one shard.
#[derive(Default)]
pub struct Versions {
    updates: BTreeMap<(ReplicaId, u64), Recorded>,
    /// Updates that another replica or a client has seen.
    exposed: VersionVector,
    /// What completed quorum requests have written or read.
    on_quorum: VersionVector,
    /// What any completed request has written or read.
    acknowledged: VersionVector,
    digests: BTreeMap<Bytes, u64>,
    counter_pages: Pages<Bytes>,
    element_pages: Pages<(Bytes, Bytes)>,
    /// Values with the time at which they expire, or with none if a read has just found them expired.
    pub(crate) ttl_ends: Vec<(Bytes, Option<Timestamp>)>,
}

impl Versions {
    /// A replica appends an update to its log.
    ///
    /// # Errors
    /// When the number of an update that was seen is used again.
    pub fn appended(&mut self, node: atoll_base::NodeId, payload: Bytes) -> Result<(), Violation> {
        let broken = |error| Violation::new("updates", format!("{error}"));
        let Update { origin, number, before, body } = Update::decode(payload).map_err(broken)?;
        let (stamp, writes) = read_writes(body).map_err(broken)?;
        let (writes, times, collections): (Vec<_>, Vec<_>, Vec<_>) =
            writes.into_iter().map(|it| (it.write, it.expires_at, it.collections)).collect();
        let is_same = |old: &Recorded| (old.stamp, &old.writes) == (stamp, &writes);
        if !self.updates.get(&(origin, number)).is_some_and(is_same) {
            require(node == origin.node && !self.exposed.has(origin, number), "updates", || {
                format!("LEADERLESS-3: two updates of {origin:?} have number {number}")
            })?;
            let update = Recorded { before, stamp, writes, times, collections };
            self.check_deletes(&update)?;
            for (write, time) in update.writes.iter().zip(&update.times) {
                if let (Write::Put { value, .. }, Some(_)) = (write, time) {
                    self.ttl_ends.push((value.clone(), *time));
                }
            }
            self.updates.insert((origin, number), update);
        }
        if node != origin.node {
            self.exposed.advance(origin, number);
        }
        Ok(())
    }

    /// What a quorum read that begins now must contain.
    #[must_use]
    pub fn on_quorum(&self) -> &VersionVector {
        &self.on_quorum
    }

    /// A request succeeded. `on_quorum` is from the moment it was sent; `clock` covers the
    /// replica's wall clock since then.
    ///
    /// # Errors
    /// The guarantee that the response breaks.
    pub fn responded(
        &mut self,
        request: &LeaderlessRequest,
        on_quorum: &VersionVector,
        response: &LeaderlessResponse,
        clock: RangeInclusive<Timestamp>,
    ) -> Result<(), Violation> {
        let mut seen = response.seen.clone();
        // Allowed by docs/regions.md: "is certain to see only the `local` writes of its own region"
        let needs_quorum = matches!(request.copies, Copies::Quorum | Copies::All)
            && !matches!(request.op, LeaderlessOp::Among(..));
        let is_quorum = response.has_quorum;
        require(is_quorum || !needs_quorum, "quorum", || {
            format!("LEADERLESS-10: {request:?} has succeeded without a quorum")
        })?;
        if let LeaderlessOp::Write(writes) | LeaderlessOp::ExpiringWrite(writes, _) =
            request.op.plain()
        {
            let update = seen.iter().next().and_then(|id| {
                let update = self.updates.get(&id)?;
                let has_writes = update.writes.windows(writes.len()).any(|w| w == writes);
                (has_writes || self.is_deleted_in_parts(writes, id, on_quorum)).then_some(update)
            });
            let missing = || Violation::new("lost update", format!("{writes:?} is in no update"));
            seen.merge(&update.ok_or_else(missing)?.before);
            let must_know_all = is_quorum && writes.iter().any(replaces_all);
            require(!must_know_all || seen.covers(on_quorum), "quorum", || {
                format!("LEADERLESS-10: {writes:?} replaces {seen:?} after {on_quorum:?}")
            })?;
        } else {
            require(!is_quorum || seen.covers(on_quorum), "quorum", || {
                format!(
                    "LEADERLESS-10: a quorum read misses a write that an earlier quorum has seen; \
                     it read {seen:?} after {on_quorum:?}"
                )
            })?;
            self.check_read(request.op.plain(), response, &clock)?;
        }
        require(seen.covers(&request.after), "session", || {
            format!("LEADERLESS-9: {seen:?} after {:?}", request.after)
        })?;
        self.exposed.merge(&seen);
        self.acknowledged.merge(&seen);
        if is_quorum {
            self.on_quorum.merge(&seen);
        }
        Ok(())
    }

    /// Records the hash of the rows of a replica that has these updates.
    ///
    /// # Errors
    /// When a replica with the same updates had different rows.
    pub fn holds(&mut self, has: &VersionVector, digest: u64) -> Result<(), Violation> {
        require(
            *self.digests.entry(has.encode()).or_insert(digest) == digest,
            "convergence",
            || format!("LEADERLESS-1: replicas with the same writes have different data; {has:?}"),
        )
    }

    /// A disk is lost; the other members have `remaining`. Writes with one copy may be lost.
    pub fn disk_lost(&mut self, remaining: &VersionVector) {
        if !remaining.covers(&self.acknowledged) {
            // Allowed by docs/design/leaderless.md: "it is lost if that fails before the write is passed on"
            atoll_base::cov_mark!("exempt: a write with one copy was lost with its disk");
        }
        self.acknowledged.intersect(remaining);
        self.acknowledged.merge(&self.on_quorum);
    }

    /// All replicas have converged on these updates.
    ///
    /// # Errors
    /// When an acknowledged one is missing.
    pub fn converged(&self, has: &VersionVector) -> Result<(), Violation> {
        require(has.covers(&self.acknowledged), "lost update", || {
            format!("replicas have {has:?}, acknowledged was {:?}", self.acknowledged)
        })
    }

    /// Compares all rows of a store with the updates that it has.
    pub(crate) fn check_rows(&self, store: &VersionStore, engine: &dyn Engine) -> Checked {
        let (all, view) = (|| self.writes_in(&store.state().has), engine.view());
        let puts = all().filter(|it| matches!(it.2, Write::Put { .. }));
        let (mut winners, mut conflicts) = (Vec::new(), BTreeSet::new());
        for key in puts.map(|it| it.2.key()).collect::<BTreeSet<_>>() {
            let versions = versions_of(key, all());
            if versions.iter().any(|it| it.value != versions[0].value) {
                conflicts.insert(key.clone());
            }
            winners.extend(versions.into_iter().next().map(|it| (key.clone(), it.value)));
        }
        let (mut values, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(start) = next {
            let query = RangeQuery::new(start, KeyEnd::ToEnd);
            let (page, _, conflict) = store.range(&*view, &query, Timestamp(0), &mut 0)?;
            let wanted = page.kvs.iter().map(|it| &it.key).find(|key| conflicts.contains(*key));
            same("the first conflict of a page", &wanted.cloned(), &conflict)?;
            values.extend(page.kvs.into_iter().map(|it| (it.key, it.value)));
            next = page.more;
        }
        same("leaderless values", &winners, &values)?;
        same("counters", &counters(all()), &list(|query| store.counters(&*view, query))?)?;
        same("elements", &elements(all()), &list(|query| store.elements(&*view, query))?)
    }

    /// Checks that the updates in `has` delete all versions that expired before `time`.
    ///
    /// # Errors
    /// For a version that still takes space.
    pub fn expired(&self, has: &VersionVector, time: Timestamp) -> Result<(), Violation> {
        let all: Vec<_> = self.writes_in(has).collect();
        for (id, update, put) in &all {
            let is_kept = update.times[id.part as usize].is_none_or(|at| at >= time);
            let is_deleted = |other: &Written<'_>| {
                matches!(other.2, Write::Put { .. } | Write::Delete { .. })
                    && other.2.end().contains(other.2.key(), put.key())
                    && removes(other, *id)
            };
            require(is_kept || all.iter().any(is_deleted), "expiry", || {
                format!("{id:?} has expired and is not deleted")
            })?;
        }
        Ok(())
    }

    /// A delete without a context lists each counter of its range with an addition that it has observed,
    /// unless an earlier delete has observed that addition too.
    fn check_deletes(&self, update: &Recorded) -> Result<(), Violation> {
        for (write, collections) in update.writes.iter().zip(&update.collections) {
            let Some(DeletedCollections { observed, counters: listed }) = collections else {
                continue;
            };
            let is_missed = |key: &Bytes| {
                write.end().contains(write.key(), key) && listed.iter().all(|it| it.0 != *key)
            };
            let mut counters = additions(self.writes_in(observed)).into_iter();
            let misses_one = counters.any(|(key, _)| is_missed(&key));
            require(update.before.covers(observed) && !misses_one, "replay", || {
                format!("LEADERLESS-5: {write:?} after {:?} has {collections:?}", update.before)
            })?;
        }
        Ok(())
    }

    /// Whether `writes` is one delete, whose range the updates of one replica cover without a gap.
    /// The update `last` has the end of that range. Those in `earlier` precede the request.
    fn is_deleted_in_parts(
        &self,
        writes: &[Write],
        last: (ReplicaId, u64),
        earlier: &VersionVector,
    ) -> bool {
        let [Write::Delete { key: start, end, replaces: wanted }] = writes else { return false };
        if *end == KeyEnd::Single {
            return false;
        }
        let mut ends = vec![end.clone()];
        let updates = self.updates.range((last.0, 0)..=last).rev();
        for (id, update) in updates.take_while(|((origin, n), _)| !earlier.has(*origin, *n)) {
            for write in update.writes.iter().rev() {
                let Write::Delete { key, end, replaces } = write else { continue };
                if replaces == wanted && ends.contains(end) && key >= start {
                    ends.push(KeyEnd::Until(key.clone()));
                }
            }
            if *id == last && ends.len() == 1 {
                return false;
            }
        }
        ends.contains(&KeyEnd::Until(start.clone()))
    }

    fn writes_in<'a>(&'a self, has: &'a VersionVector) -> impl Iterator<Item = Written<'a>> {
        let updates = self.updates.iter().filter(|((origin, n), _)| has.has(*origin, *n));
        updates.flat_map(|(&(origin, number), update)| {
            let parts = (0..).zip(&update.writes);
            parts.map(move |(part, write)| (VersionId { origin, number, part }, update, write))
        })
    }

    fn check_read(
        &mut self,
        op: &LeaderlessOp,
        response: &LeaderlessResponse,
        clock: &RangeInclusive<Timestamp>,
    ) -> Result<(), Violation> {
        let all = || self.writes_in(&response.seen);
        let mut expired = Vec::new();
        let is_equal = match (op, &response.result) {
            (LeaderlessOp::Versions { key }, LeaderlessResult::Versions(found)) => {
                let mut wanted = versions_of(key, all());
                expired.extend(wanted.iter().filter(|it| !found.contains(it)).cloned());
                wanted.retain(|version| {
                    let VersionId { origin, number, part } = version.id;
                    let now = if found.contains(version) { clock.start() } else { clock.end() };
                    self.updates[&(origin, number)].times[part as usize]
                        .is_none_or(|time| time > *now)
                });
                *found == wanted
            }
            (LeaderlessOp::Counters(query), LeaderlessResult::Counters(page)) => {
                let wanted = counters(all());
                self.counter_pages.is_part(query, page, &wanted, |(key, _)| key.clone())
            }
            (LeaderlessOp::Elements(query), LeaderlessResult::Elements(page)) => {
                let wanted = elements(all());
                self.element_pages.is_part(query, page, &wanted, Clone::clone)
            }
            _ => false,
        };
        self.ttl_ends.extend(expired.into_iter().map(|version| (version.value, None)));
        require(is_equal, "replay", || format!("LEADERLESS-5: {op:?} returned {response:?}"))
    }
}

/// The items of all pages.
fn list<T>(
    read: impl Fn(&ListQuery) -> Result<ListPage<T>, MachineError>,
) -> Checked<Vec<(Bytes, T)>> {
    let (mut items, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(cursor) = next {
        let page = read(&ListQuery { start: Bytes::new(), end: KeyEnd::ToEnd, cursor })?;
        items.extend(page.items);
        next = page.next;
    }
    Ok(items)
}

/// Whether the write is to remove all that a read would have returned.
fn replaces_all(write: &Write) -> bool {
    match write {
        Write::Add { .. } | Write::Insert { .. } => false,
        _ => write.context().is_none(),
    }
}

/// Whether a write to the same key removes the version `id`.
fn removes((by, update, write): &Written<'_>, id: VersionId) -> bool {
    let knew = id.is_in(&update.before) || (id.origin == by.origin && id < *by);
    knew && write.context().is_none_or(|read| read.contains(&id))
}

/// Set for a delete of counters and sets.
fn collections<'a>((id, update, _): &Written<'a>) -> Option<&'a DeletedCollections> {
    update.collections[id.part as usize].as_ref()
}

fn versions_of<'a>(key: &[u8], all: impl Iterator<Item = Written<'a>>) -> Vec<Version> {
    let values =
        all.filter(|(.., write)| matches!(write, Write::Put { .. } | Write::Delete { .. }));
    let writes: Vec<_> = values.filter(|(.., w)| w.end().contains(w.key(), key)).collect();
    let mut versions = Vec::new();
    for (id, update, write) in &writes {
        if let Write::Put { value, .. } = write
            && !writes.iter().rev().any(|other| removes(other, *id))
        {
            versions.push(Version { id: *id, stamp: update.stamp, value: value.clone() });
        }
    }
    versions.sort_by_key(|version| std::cmp::Reverse((version.stamp, version.id)));
    versions
}

/// The counters that are not zero.
fn counters<'a>(all: impl Iterator<Item = Written<'a>>) -> Vec<(Bytes, i128)> {
    additions(all).into_iter().filter(|(_, sum)| *sum != 0).collect()
}

/// For each counter with additions that no delete has observed, their sum.
fn additions<'a>(all: impl Iterator<Item = Written<'a>>) -> Vec<(Bytes, i128)> {
    let all: Vec<_> = all.collect();
    let mut deletes: BTreeMap<&Bytes, Vec<(VersionId, &VersionVector)>> = BTreeMap::new();
    for written in &all {
        let Some(DeletedCollections { observed, counters }) = collections(written) else {
            continue;
        };
        for (key, _) in counters {
            deletes.entry(key).or_default().push((written.0, observed));
        }
    }
    let mut sums: BTreeMap<Bytes, i128> = BTreeMap::new();
    for (id, _, write) in &all {
        let Write::Add { key, amount } = write else { continue };
        let has_observed = |(by, observed): &(VersionId, &VersionVector)| {
            id.is_in(observed) || (id.origin == by.origin && id < by)
        };
        if !deletes.get(key).is_some_and(|all| all.iter().rev().any(has_observed)) {
            *sums.entry(key.clone()).or_default() += amount;
        }
    }
    sums.into_iter().collect()
}

fn elements<'a>(all: impl Iterator<Item = Written<'a>>) -> Vec<(Bytes, Bytes)> {
    let (removals, others): (Vec<_>, Vec<_>) =
        all.partition(|it| matches!(it.2, Write::Remove { .. }) || collections(it).is_some());
    let mut present = BTreeSet::new();
    for (id, _, write) in others {
        let Write::Insert { key, element } = write else { continue };
        let removal = Write::Remove { key: key.clone(), element: element.clone() };
        let covers = |other: &Write| match other {
            Write::Delete { key: start, end, .. } => end.contains(start, key),
            other => *other == removal,
        };
        if !removals.iter().rev().any(|other| covers(other.2) && removes(other, id)) {
            present.insert((key.clone(), element.clone()));
        }
    }
    present.into_iter().collect()
}
