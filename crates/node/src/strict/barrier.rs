//! A leader's part in a barrier over several shards; see [`atoll_cluster::barrier`].

use atoll_api::{BatchWriter, Command, TxnId};
use atoll_base::{Code, Failure, LogIndex, Timestamp, injected_bug};
use atoll_cluster::pause::{Pause, Resume};

use super::reads::ReadOp;
use super::replica::Replica;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

impl Replica {
    /// Stops proposing writes, and reports the state once those in the log are applied.
    pub(crate) fn on_pause(&mut self, caller: PendingRequest, pause: Pause, turn: &TurnContext) {
        self.writes.pauses.begin(pause.id, pause.time, turn.now);
        // Reads must go on while the entries in the log can't be committed.
        let is_stuck =
            turn.disk_full.is_some() || turn.check_not_stalled(&self.descriptor).is_err();
        let after = if is_stuck { LogIndex::ZERO } else { self.group.last_index() };
        self.reads.push(caller, ReadOp::Pause { range: pause.range, after });
    }

    /// Ends a pause, and confirms that the shard has not changed since its report (TXN-9).
    pub(crate) fn on_resume(
        &mut self,
        caller: PendingRequest,
        Resume { id, applied: (term, index), commits }: Resume,
        turn: &mut TurnContext,
    ) {
        self.writes.pauses.end(id);
        // An entry that is not committed is not visible. But it would be applied before the commits.
        let newest =
            if commits.is_empty() { self.group.core().commit() } else { self.group.last_index() };
        if (self.led(), newest) != (Some(term), index) && !injected_bug!(ResumedUnchecked) {
            atoll_base::cov_mark!("a shard changed during a barrier");
            let text = format!("shard {} was written during its pause", self.shard());
            return turn.refuse(caller, Failure::new(Code::Conflict, text));
        }
        self.timers.history.keep_briefly(self.revision(), turn.now);
        // Another leader may have committed entries. The confirmation of a read rules that out, and
        // so does the commit of a new entry.
        if commits.is_empty() {
            self.reads.push(caller, ReadOp::Resume(self.revision()));
        } else if let Err(failure) = self.resolve_now(caller, &commits, turn) {
            turn.refuse(caller, failure);
        }
    }

    /// Proposes one entry that resolves these intents, ahead of the writes that wait. The caller gets
    /// the last reply. If the entry's budget refuses one of its commands, it refuses that one too.
    fn resolve_now(
        &mut self,
        caller: PendingRequest,
        commits: &[(TxnId, Option<Timestamp>)],
        turn: &mut TurnContext,
    ) -> Result<(), Failure> {
        let mut batch = BatchWriter::new(turn.wall);
        for (txn, time) in commits {
            let op = self.state_machine().and_then(|it| it.resolve_as_committed(*txn, *time));
            let Some(op) = op.filter(|_| batch.len() < turn.config.limits.entry_bytes_max) else {
                let text = format!("shard {} can't resolve all its intents at once", self.shard());
                return Err(Failure::new(Code::Conflict, text));
            };
            self.check_time(&op, turn)?;
            batch.push(&Command::anonymous(op));
        }
        let place = self.propose(vec![batch.finish()], turn)?;
        self.writes.appended_for_one(caller, commits.len(), place, turn.now);
        Ok(())
    }
}
