//! Follows the damaged values that a node has met. It asks other replicas for them (`value_repair`),
//! and decides on a restart that rebuilds their replicas if that does not help.
//!
//! A rebuild discards each replica with a damaged value, unless that is the only copy of its shard.
//! It also discards each replica with a damaged table. No part of a table can be fetched, and its
//! blocks mix shards, so only the search tells which replicas it affects.
//!
//! * **DAMAGE-7** The node restarts only while other voters can rebuild all those replicas. Until
//!   then they keep their other values. That includes the replicas whose damage no read has met
//!   yet, so the node looks for it first (`damage_search`).

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Retry, ShardId, Time, injected_bug};
use atoll_storage::Engine;
use atoll_storage::engine::{DAMAGED_VALUES_MAX, DamagedValue};

use super::damage_search::DamageSearch;
use crate::lane::Lane;
use crate::output::Output;
use crate::rebuild_source::{READ_RETRY_PAUSE, Source};
use crate::records::damage_by_shard;
use crate::strict::skipped_work::is_refusal;

/// After this long without a failed read, the engine is asked whether a shard's damage is still there.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two requests for the values of a shard.
const REQUEST_PAUSE: Duration = Duration::from_millis(100);
/// Damage that lasts this long has too many values to fetch one by one, or no member has the same bytes.
const FETCH_WAIT: Duration = Duration::from_secs(3);
/// A check reads all replicas at once, and two damaged ones must not discard each other. So nodes
/// restart this far apart, by their ids, and the second sees that the first is gone.
const STAGGER: Duration = Duration::from_millis(500);
const STAGGER_PLACES: u64 = 8;

/// The shards of a node in which a read has met a damaged value. All lanes share it.
#[derive(Default, Debug)]
pub struct DamagedShards {
    shards: BTreeMap<ShardId, DamagedShard>,
    /// Since when there have been any, and all with a source.
    since: Option<Time>,
    /// Set when all sources are ready, and cleared when one is missing.
    restart_at: Option<Time>,
    /// Begins when a restart is due.
    search: Option<DamageSearch>,
}

#[derive(Debug)]
struct DamagedShard {
    reason: String,
    confirmed_at: Time,
    /// The values to ask the other members for, and the earliest time for that.
    wanted: Vec<DamagedValue>,
    request_at: Time,
    /// As of the last turn of the shard's lane.
    source: Source,
}

impl DamagedShards {
    /// Call this after each turn, before its output leaves. Returns the damage if the node must
    /// restart and rebuild its engine now. While it waits, clients are told to repeat what has failed.
    pub fn after_turn(&mut self, lane: &mut Lane, output: &mut Output) -> Option<String> {
        let now = lane.turn.now;
        self.note_failed_reads(&*lane.turn.engine, now);
        if self.shards.is_empty() && lane.turn.engine.table_to_rebuild().is_none() {
            (self.since, self.restart_at, self.search) = (None, None, None);
            lane.damage_check_at = None;
            return None;
        }
        self.forget_repaired(&*lane.turn.engine, now);
        for (shard, it) in self.shards.iter_mut().filter(|(shard, _)| lane.owns(**shard)) {
            it.source = lane.source_of(*shard);
            if !it.wanted.is_empty() && it.request_at <= now {
                it.request_at = now.after(REQUEST_PAUSE);
                lane.request_values(*shard, &std::mem::take(&mut it.wanted), output);
            }
        }
        self.shards.retain(|_, it| !matches!(it.source, Source::None | Source::OnlyCopy));
        if let Some(search) = &mut self.search {
            search.update_sources(|shard| lane.owns(shard).then(|| lane.source_of(shard)));
        }
        let table = lane.turn.engine.table_to_rebuild();
        let fetch_wait = if table.is_some() { Duration::ZERO } else { FETCH_WAIT };
        let first = self.shards.values().next();
        let reason = table.or(first.map(|it| format!("a value is damaged: {}", it.reason)));
        self.search.take_if(|it| reason.is_none() || it.is_outdated(now));
        let restart_at = self.restart_at.take();
        let since = self.since.take().unwrap_or(now);
        lane.damage_check_at = reason.is_some().then(|| now.after(READ_RETRY_PAUSE));
        let reason = reason?;
        let failures = output.answers.iter_mut().filter_map(|it| it.body.as_mut().err());
        for failure in failures.filter(|it| is_refusal(it) && first.is_some()) {
            failure.retry = Retry::After(READ_RETRY_PAUSE);
        }
        let lacks_source = self.shards.values().any(|it| it.source == Source::Missing);
        self.since = (!lacks_source).then_some(since);
        if lacks_source || now.since(since) < fetch_wait || injected_bug!(DamagedValueNotFetched) {
            return None;
        }
        let is_searched = self.search_other_replicas(lane, output);
        if self.search.as_ref().is_some_and(DamageSearch::waits_for_source) {
            return None;
        }
        for shard in self.search.iter().flat_map(DamageSearch::with_damaged_tables) {
            lane.leaderless.redirect_writes(shard, now);
        }
        if !is_searched {
            self.restart_at = restart_at;
            return None;
        }
        for shard in self.shards.keys() {
            lane.leaderless.redirect_writes(*shard, now);
        }
        let is_ready = self.shards.values().all(|it| it.source == Source::Ready);
        let place = (lane.turn.config.node.0 % STAGGER_PLACES) as u32;
        self.restart_at = restart_at.or(is_ready.then(|| now.after(STAGGER * place)));
        if let Some(at) = self.restart_at.filter(|at| now < *at) {
            lane.damage_check_at = Time::earliest([lane.damage_check_at, Some(at)]);
            return None;
        }
        is_ready.then_some(reason)
    }

    /// Returns whether a rebuild would be safe for the replicas that have no known damaged value.
    fn search_other_replicas(&mut self, lane: &mut Lane, output: &mut Output) -> bool {
        let now = lane.turn.now;
        let Some(search) = &mut self.search else {
            // An idle lane must name its sources too. Any descriptor wakes all lanes, and one that
            // they know changes nothing.
            let Ok(search) = DamageSearch::new(&*lane.turn.engine, now) else { return false };
            let known = search.shards().find_map(|it| lane.descriptor_here(it));
            if let Some(known) = known {
                output.described.push(known.clone());
                self.search = Some(search);
            }
            return false;
        };
        let next = search.advance(&*lane.turn.engine, now, |it| self.shards.contains_key(&it));
        lane.damage_check_at = Time::earliest([lane.damage_check_at, next]);
        next.is_none()
    }

    fn note_failed_reads(&mut self, engine: &dyn Engine, now: Time) {
        let failed = engine.take_failed_reads();
        if failed.is_empty() {
            return;
        }
        for (shard, values) in damage_by_shard(engine, failed).unwrap_or_default() {
            let damaged = self.shards.entry(shard).or_insert_with(|| DamagedShard {
                reason: values[0].reason.clone(),
                confirmed_at: now,
                wanted: Vec::new(),
                request_at: now,
                source: Source::Missing,
            });
            damaged.confirmed_at = now;
            damaged.wanted = values;
        }
    }

    /// Forgets the shards whose damaged values have all been replaced. It reads none of the values.
    fn forget_repaired(&mut self, engine: &dyn Engine, now: Time) {
        let is_recent = |it: &DamagedShard| now.since(it.confirmed_at) < CONFIRM_INTERVAL;
        if self.shards.values().all(is_recent) {
            return;
        }
        let mut values = engine.damaged_values();
        // A full list may lack the values of a shard. A later read finds those that are left.
        let is_full = values.len() >= DAMAGED_VALUES_MAX;
        values.retain(|value| !value.is_placeholder);
        let Ok(mut left) = damage_by_shard(engine, values) else { return };
        self.shards.retain(|shard, it| {
            if is_recent(it) {
                return true;
            }
            it.confirmed_at = now;
            it.wanted = left.remove(shard).unwrap_or_default();
            !it.wanted.is_empty() || is_full || injected_bug!(PassedErrorCausesRebuild)
        });
    }
}

impl Lane {
    fn source_of(&self, shard: ShardId) -> Source {
        match self.replicas.get(&shard) {
            Some(replica) => replica.rebuild_source(&self.turn),
            None => self.leaderless.rebuild_source(shard, &self.turn),
        }
    }
}
