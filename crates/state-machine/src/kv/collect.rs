//! Compaction and the garbage collection that follows it, entry by entry.

use atoll_api::Reply;
use atoll_base::{Code, Revision};
use atoll_storage::Tree;

use super::{ChangeKind, ChangeRecord, KvBatch, Stop, refuse};
use crate::error::MachineError;
use crate::keys::{history_key, parse_change_key};

impl KvBatch<'_> {
    pub(crate) fn compact(&mut self, revision: Revision) -> Result<Reply, Stop> {
        let (now, compacted) = (self.state.revision, self.state.compacted);
        if revision > now {
            let message = format!("revision {revision} is in the future, the shard is at {now}");
            return refuse(Code::FutureRevision, message);
        }
        if revision <= compacted {
            let message =
                format!("revision {revision} is compacted, the oldest kept is {compacted}");
            return refuse(Code::Compacted, message);
        }
        self.state.compacted = revision;
        Ok(Reply::Compact { revision: now, compacted: revision })
    }

    /// Collects as much as one delete can add, so that its values need not reach the disk again.
    pub(crate) fn drop_history(&mut self) -> Result<Reply, Stop> {
        self.state.revision = self.state.revision.next();
        let reply = self.compact(self.state.revision)?;
        self.collect_up_to(self.limits.scan_keys_max)?;
        Ok(reply)
    }

    /// Deletes a bounded number of changes below the compact revision, oldest first, so that a
    /// key's older versions are always deleted before its newer ones.
    pub(crate) fn collect(&mut self) -> Result<(), MachineError> {
        self.collect_up_to(self.limits.collect_per_entry)
    }

    fn collect_up_to(&mut self, changes: u64) -> Result<(), MachineError> {
        if !self.state.must_collect() {
            return Ok(());
        }
        atoll_base::cov_mark!("history was collected");
        let quantum = usize::try_from(changes).unwrap_or(usize::MAX).max(1);
        let span = self.scope.change_span(self.state.collected, Some(self.state.compacted));
        let records = self.scope.scan(&self.overlay, Tree::Meta, &span).take(quantum);
        let cleared: Vec<_> = records.collect::<Result<_, _>>()?;
        let is_last = cleared.len() < quantum;
        for (change_key, value) in cleared {
            let (revision, sub) = parse_change_key(&change_key)
                .ok_or_else(|| self.scope.inconsistent("change record has a malformed key"))?;
            let change = ChangeRecord::decode(value).map_err(|e| self.scope.record("change", e))?;
            let history = self.scope.history();
            if let Some(previous) = change.previous {
                self.overlay.delete(history, history_key(&change.key, previous));
            }
            if change.kind == ChangeKind::Delete {
                self.overlay.delete(history, history_key(&change.key, revision));
            }
            self.overlay.delete(Tree::Meta, change_key);
            self.state.collected = (revision, sub + 1);
        }
        if is_last {
            self.state.collected = (self.state.compacted, 0);
        }
        Ok(())
    }
}
