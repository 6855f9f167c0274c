//! Compaction and the garbage collection that follows it, entry by entry.

use atoll_api::Reply;
use atoll_base::{Code, Feature, Revision};

use super::change::{ChangeLog, Position, Segment};
use super::{ChangeKind, KvBatch};
use crate::error::MachineError;
use crate::keys::history_key;
use crate::own_work::OwnWork;
use crate::stop::{Stop, refuse};

impl KvBatch<'_> {
    pub(crate) fn compact(&mut self, revision: Revision) -> Result<Reply, Stop> {
        let reply = self.check_compaction(revision, self.state.compacted)?;
        self.state.compacted = revision;
        self.close_span();
        self.forget_compacted_times()?;
        Ok(reply)
    }

    pub(super) fn compact_for_etcd(&mut self, revision: Revision) -> Result<Reply, Stop> {
        let compacted = self.retention.etcd_compacted.max(self.state.compacted);
        let reply = self.check_compaction(revision, compacted)?;
        if !self.retention.outlasts_etcd_compactions() {
            return self.compact(revision);
        }
        self.retention.etcd_compacted = revision;
        self.retention.store(&self.scope, &mut self.overlay);
        Ok(reply)
    }

    /// The reply to a compaction of history that begins at `compacted`.
    fn check_compaction(&self, revision: Revision, compacted: Revision) -> Result<Reply, Stop> {
        let now = self.state.revision;
        if revision > now {
            let message = format!("revision {revision} is in the future, the shard is at {now}");
            return refuse(Code::FutureRevision, message);
        }
        if revision <= compacted {
            let message =
                format!("revision {revision} is compacted, the oldest kept is {compacted}");
            return refuse(Code::Compacted, message);
        }
        Ok(Reply::Compact { revision: now, compacted: revision })
    }

    /// Collects as much as one delete can add, so that its values need not reach the disk again.
    pub(crate) fn drop_history(&mut self) -> Result<Reply, Stop> {
        self.state.revision = self.state.revision.next();
        let reply = self.compact(self.state.revision)?;
        self.flush_changes();
        self.collect_up_to(self.limits.scan_keys_max)?;
        Ok(reply)
    }

    /// Ends an entry that made `changes` changes. With [`Feature::ProportionalCollection`] it
    /// collects more than that, so garbage can't accumulate under any load.
    pub(crate) fn collect(&mut self, changes: usize) -> Result<(), MachineError> {
        let more = match self.counters.rules.has(Feature::ProportionalCollection) {
            true => 2 * changes as u64,
            false => 0,
        };
        self.collect_up_to(self.limits.collect_per_entry.saturating_add(more))
    }

    fn collect_up_to(&mut self, changes_max: u64) -> Result<(), MachineError> {
        if !self.state.must_collect() || self.own_work.skips(OwnWork::History, self.state.applied) {
            return Ok(());
        }
        self.collect_logs(changes_max)
            .inspect_err(|_| self.own_work.failed = Some(OwnWork::History))
    }

    /// Deletes up to `changes_max` changes below the compact revision, oldest first, so that a
    /// key's older versions are always deleted before its newer ones.
    fn collect_logs(&mut self, changes_max: u64) -> Result<(), MachineError> {
        atoll_base::cov_mark!("history was collected");
        let mut left = usize::try_from(changes_max).unwrap_or(usize::MAX).max(1);
        if !self.segments.list.is_empty() {
            for place in 0..self.segments.list.len() {
                let segment = self.segments.list[place].clone();
                if left > 0 && segment.collected.0 < self.state.compacted {
                    self.segments.list[place].collected =
                        self.collect_log(Some(&segment), &mut left)?;
                }
            }
            self.segments.remove_collected();
            self.segments.store(&self.scope, &mut self.overlay);
        }
        if left > 0 {
            self.state.collected = self.collect_log(None, &mut left)?;
        }
        Ok(())
    }

    /// Deletes up to `left` changes of one log. Returns the position before which it has none.
    fn collect_log(
        &mut self,
        segment: Option<&Segment>,
        left: &mut usize,
    ) -> Result<Position, MachineError> {
        let (log, compacted) = (ChangeLog::new(&self.scope, segment), self.state.compacted);
        let (mut records, mut garbage, mut kept) = (Vec::new(), Vec::new(), Vec::new());
        for record in
            log.records(&self.overlay, segment.map_or(self.state.collected, |it| it.collected))
        {
            let (key, mut changes) = record?;
            let count = changes.partition_point(|change| change.revision < compacted).min(*left);
            if count == 0 {
                break;
            }
            kept = changes.split_off(count);
            garbage.append(&mut changes);
            *left -= count;
            if !kept.is_empty() {
                break;
            }
            records.push(key);
            if *left == 0 {
                break;
            }
        }
        let history = self.scope.history();
        for change in &garbage {
            if let Some(previous) = change.previous {
                self.overlay.delete(history, history_key(&change.key, previous));
            }
            if change.kind == ChangeKind::Delete {
                self.overlay.delete(history, history_key(&change.key, change.revision));
            }
        }
        for key in records {
            log.delete(key, &mut self.overlay);
        }
        // The rest of the last record keeps its engine key.
        log.put(&kept, &mut self.overlay);
        Ok(match garbage.last() {
            Some(last) if *left == 0 => (last.revision, last.sub + 1),
            _ => (compacted, 0),
        })
    }
}
