//! Bounds the log that a lane keeps for replicas that lag (`log_hold`).

use atoll_base::{LogIndex, ShardId};

use crate::knobs;
use crate::lane::Lane;

impl Lane {
    /// Requests a persist, after which the logs that pin a segment are compacted.
    pub(super) fn on_log_pinned(&mut self, pins: &[(ShardId, LogIndex)], segments: usize) {
        for (shard, through) in pins {
            let mut holds = self.leaderless.pin_log(*shard, self.turn.now);
            if let Some(replica) = self.replicas.get_mut(shard) {
                replica.pinned_through = *through;
                // Under heavy writes, a follower may need a hold or slower writers before the next review.
                replica.lagging.review_soon();
                holds = Some(&mut replica.log_holds);
            }
            self.maintenance.pinned |= holds.is_some();
            holds.into_iter().flatten().for_each(|(_, hold)| hold.on_pinned(*through));
        }
        let strict = self.replicas.values_mut().map(|it| &mut it.log_holds);
        for holds in strict.chain(self.leaderless.log_holds().map(|(_, holds)| holds)) {
            holds.values_mut().for_each(|hold| hold.on_old_segments(segments));
        }
        self.enforce_log_budget();
    }

    /// Ends the holds that keep too much, after the log, its budget or the free space has changed.
    pub(super) fn enforce_log_budget(&mut self) {
        let at_memory_limit = self.segments_at_memory_limit();
        self.turn.log_budget = match at_memory_limit {
            Some(segments) => self.turn.log_budget.min(segments).min(self.maintenance.log_budget),
            None => self.maintenance.log_budget,
        };
        let lacks_space = self.reporting.is_disk_low || self.turn.disk_full.is_some();
        let strict = self.replicas.iter_mut().map(|(shard, it)| (*shard, &mut it.log_holds));
        for (shard, holds) in strict.chain(self.leaderless.log_holds()) {
            for (to, hold) in holds {
                // Writers can be slowed down only for a receiver that makes progress.
                let transfer = self.turn.catch_ups.transfers.get(&(shard, *to));
                let is_awaited = transfer.is_some_and(|it| it.is_alive(self.turn.now));
                hold.is_over_budget |= at_memory_limit.is_some() && !is_awaited;
                let segments_max = hold.segments_max(self.turn.log_budget, self.turn.now);
                if hold.limit_to(if lacks_space { 0 } else { segments_max }) {
                    atoll_base::cov_mark!("the log outgrew its budget for a replica that lags");
                    let (shard, to) = (shard.0, to.0);
                    tracing::warn!(shard, to, "the log outgrew its budget for a replica that lags");
                    self.maintenance.persist_soon();
                }
            }
        }
    }

    /// How many segments are held, if they have too many entries.
    fn segments_at_memory_limit(&self) -> Option<usize> {
        let usual = self.turn.config.maintenance.log_keep_entries;
        let entries = self.replicas.values().filter_map(|it| {
            let held = it.persisted.0.saturating_sub(it.first_held(self.turn.now)?.0);
            Some(held.saturating_sub(usual))
        });
        let holds = self.replicas.values().flat_map(|it| it.log_holds.values());
        holds
            .map(|it| it.segments())
            .max()
            .filter(|_| entries.sum::<u64>() > knobs::held_entries_max())
    }
}
