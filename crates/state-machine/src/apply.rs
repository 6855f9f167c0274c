//! Applies a shard's log entries and produces one engine batch per lane turn.

use std::collections::BTreeSet;
use std::mem::take;

use atoll_api::refusal::is_lock_elsewhere;
use atoll_api::{BatchReader, Command, CommandId, Event, HistoryOp, IntentOp, Op, Proposer, Reply};
use atoll_base::{
    Code, Entry, EntryKind, Failure, Feature, LogIndex, Term, Timestamp, injected_bug,
};
use atoll_storage::{Engine, Tree, WriteBatch};

use crate::counters::FormatRules;
use crate::effect::Effect;
use crate::error::MachineError;
use crate::intent::IntentTable;
use crate::kv::{ChangeWriter, KvBatch, TxnTimes};
use crate::lock::LockTable;
use crate::metered::PAIR_BYTES;
use crate::overlay::Overlay;
use crate::own_work::OwnWork;
use crate::session::{Admission, BUCKET_CLIENTS_MAX, SessionTable};
use crate::shape::AppliedSplit;
use crate::shares::with_share;
use crate::state_machine::StateMachine;
use crate::step::Step;
use crate::stop::Stop;
use crate::stream::StreamTable;
use crate::{keys, knobs};

/// Applies entries and collects their writes. Reads see the batch's own writes.
pub struct ApplyBatch<'a> {
    state_machine: &'a mut StateMachine,
    pub(crate) kv: KvBatch<'a>,
    pub(crate) sessions: SessionTable,
    pub(crate) locks: LockTable,
    pub(crate) intents: IntentTable,
    pub(crate) streams: StreamTable,
    pub(crate) effects: Vec<Effect>,
    pub(crate) splits: Vec<AppliedSplit>,
    /// What the estimates of its entries have found. Unlike the overlay's cost, it decides no reply.
    pub(crate) estimated_rows: u64,
    /// The term of the entry that is being applied.
    pub(crate) term: Term,
    /// The commands that are refused because they need a damaged table. Each is given by its entry
    /// and its place in that entry.
    pub(crate) unreadable: BTreeSet<(LogIndex, usize)>,
    /// The last entry that was marked as one from before a restart.
    pub(crate) replayed: Option<LogIndex>,
    /// The last entry whose commands must not be refused because of a damaged value.
    pub(crate) unrefusable: Option<LogIndex>,
}

/// The output of a batch.
pub struct Applied {
    /// Must be written to the engine atomically.
    pub writes: WriteBatch,
    /// Watch events, to be published after the write.
    pub events: Vec<Event>,
    /// Effects for the leader to act on after the write.
    pub effects: Vec<Effect>,
    /// Shards that were split off, oldest first; `writes` has their state.
    pub splits: Vec<AppliedSplit>,
    /// Whether an event lacks its previous version, because that value is lost.
    pub has_replaced_lost_value: bool,
}

impl StateMachine {
    /// Starts a batch on `engine`.
    ///
    /// # Panics
    /// When an earlier batch was dropped unfinished: the state machine must be opened again.
    pub fn begin<'a>(&'a mut self, engine: &'a dyn Engine) -> ApplyBatch<'a> {
        assert!(!self.in_batch, "shard {}: the previous batch was not finished", self.scope.shard);
        self.in_batch = true;
        let kv = KvBatch {
            scope: self.scope.clone(),
            limits: self.limits.clone(),
            state: self.state,
            shape: take(&mut self.shape),
            retention: take(&mut self.retention),
            segments: take(&mut self.segments),
            counters: self.counters,
            leases: take(&mut self.leases),
            expiry: take(&mut self.expiry),
            overlay: Overlay::new(engine),
            change_writer: ChangeWriter::default(),
            events: Vec::new(),
            refused_at: Default::default(),
            lost_previous: Default::default(),
            own_work: Default::default(),
            user: None,
            caller: None,
            stamp: Timestamp::default(),
            earlier_ms: 0,
            is_prepared: false,
            needs_whole_ranges: false,
            changed_by: Timestamp::default(),
            txn_times: TxnTimes { oldest_prepare: self.intents.oldest_prepare(), commit: None },
        };
        ApplyBatch {
            kv,
            sessions: take(&mut self.sessions),
            locks: take(&mut self.locks),
            intents: take(&mut self.intents),
            streams: take(&mut self.streams),
            effects: Vec::new(),
            splits: Vec::new(),
            estimated_rows: 0,
            term: Term::ZERO,
            unreadable: BTreeSet::new(),
            replayed: None,
            unrefusable: None,
            state_machine: self,
        }
    }
}

impl ApplyBatch<'_> {
    /// The last entry applied, in this batch or before it.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.kv.state.applied
    }

    /// Whether the batch holds so much that further entries should go into another one.
    #[must_use]
    pub fn has_visited_enough(&self) -> bool {
        self.cost() >= knobs::entry_cost_max() / 4
    }

    /// The bytes that the batch has visited, replaced and returned.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.kv.overlay.cost().max(self.estimated_rows * PAIR_BYTES)
    }

    /// Applies one entry. Pushes one reply per command, in order; none for entries that hold no
    /// commands.
    ///
    /// # Errors
    /// Any error means that the replica can't continue: drop the batch and the state machine.
    pub fn apply(&mut self, entry: &Entry, replies: &mut Vec<Reply>) -> Result<(), MachineError> {
        self.apply_within(entry, None, replies).map(drop)
    }

    /// As [`ApplyBatch::apply`], unless the entry may visit more than `rows_max` rows. Returns whether it
    /// was applied; otherwise the batch is unchanged.
    ///
    /// # Errors
    /// As [`ApplyBatch::apply`].
    pub fn apply_within(
        &mut self,
        entry: &Entry,
        rows_max: Option<u64>,
        replies: &mut Vec<Reply>,
    ) -> Result<bool, MachineError> {
        let shard = self.kv.scope.shard;
        let applied = self.kv.state.applied;
        if entry.index != applied.next() {
            return Err(MachineError::OutOfOrder { shard, applied, index: entry.index });
        }
        let (stamp, commands) = match entry.kind {
            EntryKind::Commands => {
                let unreadable = |source| MachineError::Entry { shard, index: entry.index, source };
                let batch = BatchReader::new(entry.payload.clone()).map_err(unreadable)?;
                let stamp = (batch.stamp(), batch.dispute());
                (Some(stamp), batch.collect::<Result<Vec<_>, _>>().map_err(unreadable)?)
            }
            EntryKind::Empty | EntryKind::Membership => (None, Vec::new()),
            EntryKind::Update => {
                let text = format!("entry {} is an update of a leaderless shard", entry.index);
                return Err(MachineError::Inconsistent { shard, what: text });
            }
        };
        if rows_max.is_some_and(|rows_max| self.is_large(&commands, rows_max)) {
            return Ok(false);
        }
        (self.term, self.kv.changed_by) = (entry.term, self.kv.state.time());
        if entry.term != self.kv.state.term && !self.kv.shape.is_closed {
            self.kv.state.doubts.on_new_term();
        }
        self.skip_lost_numbers();
        self.streams.begin_entry();
        let events_before = self.kv.events.len();
        let replies_before = replies.len();
        if let Some((stamp, dispute)) = stamp {
            self.kv.take_stamp(stamp, dispute);
        }
        let cost_max = self.kv.overlay.cost() + knobs::entry_cost_max();
        let mut commands = commands.into_iter();
        while let Some(next) = commands.as_slice().chunks(knobs::prefetched_commands()).next() {
            self.kv.prefetch(next);
            for mut command in commands.by_ref().take(knobs::prefetched_commands()) {
                self.kv.caller = command.op.take_user();
                self.kv.user = with_share(self.kv.caller.as_ref()).cloned();
                let place = (entry.index, replies.len() - replies_before);
                replies.push(match self.unreadable.contains(&place) {
                    true => self.refuse_unreadable(command),
                    false => self.command_within(cost_max, command)?,
                });
            }
        }
        self.kv.caller = None;
        self.kv.user = None;
        self.kv.flush_changes();
        self.archive_excess_sessions(replies.len() - replies_before)?;
        if self.streams.is_touched {
            self.state_machine.streams_changed_at = entry.index;
        }
        // Replicas of a closed shard stop at different entries, and must be equal.
        if !self.kv.shape.is_closed {
            let changes = self.kv.events.len() - events_before;
            if changes > 0 {
                self.kv.note_changed();
                if !self.kv.own_work.skips(OwnWork::Reshaping, applied) {
                    self.kv
                        .continue_move(changes)
                        .inspect_err(|_| self.kv.own_work.failed = Some(OwnWork::Reshaping))?;
                }
            }
            self.kv.collect(changes)?;
            if !self.kv.own_work.skips(OwnWork::Streams, applied) {
                self.clean_streams(entry.kind)
                    .inspect_err(|_| self.kv.own_work.failed = Some(OwnWork::Streams))?;
            }
        }
        self.kv.state.applied = entry.index;
        self.kv.state.term = entry.term;
        Ok(true)
    }

    /// Ends the batch and returns its engine writes, events and effects.
    ///
    /// # Errors
    /// None at present; callers treat them like those of [`ApplyBatch::apply`].
    pub fn finish(self) -> Result<Applied, MachineError> {
        let Self { state_machine, mut kv, mut sessions, locks, intents, mut streams, .. } = self;
        sessions.flush(&kv.scope, &mut kv.overlay);
        kv.leases.flush(&kv.scope, &mut kv.overlay);
        streams.flush(&kv.scope, &mut kv.overlay);
        if kv.counters != state_machine.counters {
            let key = kv.scope.meta_key(keys::COUNTERS);
            kv.overlay.put(Tree::Meta, key, kv.counters.encode());
        }
        let is_noted = !injected_bug!(EngineAhead) || kv.state.applied.0.is_multiple_of(4);
        if kv.state != state_machine.state && is_noted {
            let key = kv.scope.meta_key(keys::STATE);
            kv.overlay.put(Tree::Meta, key, kv.state.encode());
            if !state_machine.limits_kept {
                let key = kv.scope.meta_key(keys::LIMITS);
                kv.overlay.put(Tree::Meta, key, kv.limits.encode());
                state_machine.limits_kept = true;
            }
        }
        state_machine.scope.range = kv.scope.range.clone();
        state_machine.state = kv.state;
        state_machine.shape = kv.shape;
        state_machine.retention = kv.retention;
        state_machine.segments = kv.segments;
        state_machine.expiry = kv.expiry;
        state_machine.counters = kv.counters;
        state_machine.sessions = sessions;
        state_machine.leases = kv.leases;
        state_machine.locks = locks;
        state_machine.intents = intents;
        state_machine.streams = streams;
        state_machine.in_batch = false;
        let has_replaced_lost_value = kv.overlay.has_replaced_lost_value;
        let writes = kv.overlay.into_batch(kv.scope.keyspace);
        Ok(Applied {
            writes,
            events: kv.events,
            effects: self.effects,
            splits: self.splits,
            has_replaced_lost_value,
        })
    }

    /// Applies a command unless its entry has used up its budget (BUDGET-2).
    fn command_within(&mut self, cost_max: u64, command: Command) -> Result<Reply, MachineError> {
        if self.kv.overlay.cost() > cost_max
            && self.kv.counters.rules.has(Feature::Budgets)
            && !matches!(command.op.describe().proposer, Proposer::Leader(_))
        {
            let text = format!(
                "command refused for now: those before it in its log entry have visited over \
                 {} bytes",
                knobs::entry_cost_max()
            );
            return Ok(Reply::Failed(Failure::new(Code::Overloaded, text)));
        }
        self.kv.charge_stream_scan(&command.op);
        let reply = self.command(command)?;
        self.kv.overlay.charge(reply.pair_bytes());
        Ok(reply.at(self.kv.refused_at.take()))
    }

    /// Applies one command, at most once (APPLY-3).
    fn command(&mut self, command: Command) -> Result<Reply, MachineError> {
        if self.kv.shape.is_closed
            && !matches!(command.op, Op::Merge(_))
            && !injected_bug!(ClosedShardWrites)
        {
            return Ok(Reply::Failed(crate::shape::closed(self.kv.scope.shard)));
        }
        let Some(id) = command.id else { return self.execute(command.op, None) };
        if matches!(&command.op, Op::Intent(op) if crate::apply::bypasses_session(op)) {
            return self.execute(command.op, Some(id));
        }
        if let Some(refusal) = self.load_session(id.client, BUCKET_CLIENTS_MAX)? {
            return Ok(refusal);
        }
        match self.admit(&id) {
            Admission::Known(reply) => Ok(command.op.reply_to_retry(reply)),
            Admission::New => {
                if let Some(refusal) = self.refuse_if_aborted(&id, &command.op) {
                    return Ok(refusal);
                }
                let is_step = matches!(command.op, Op::Intent(_) | Op::CommitOnce(_));
                let reply = self.execute(command.op, Some(id))?;
                let has_left = is_elsewhere(&reply) && !injected_bug!(StaleEpochStored);
                if !is_step && (reply.is_conflict() || has_left) {
                    // Don't store the reply: the command had no effect and is retried with the same
                    // id, perhaps on another shard.
                    return Ok(reply);
                }
                let stores_place = self.kv.counters.rules.has(Feature::RefusalPlaces);
                let reply = reply.at(self.kv.refused_at.get().filter(|_| stores_place));
                self.keep_reply(&id, &reply);
                Ok(reply)
            }
        }
    }

    fn execute(&mut self, op: Op, id: Option<CommandId>) -> Result<Reply, MachineError> {
        if self.unrefusable == Some(self.applied().next()) {
            return self.execute_unrefusable(op, id);
        }
        self.dispatch(op, id)
    }

    pub(crate) fn dispatch(
        &mut self,
        op: Op,
        id: Option<CommandId>,
    ) -> Result<Reply, MachineError> {
        match op {
            Op::Intent(op) => self.intent(op, id),
            Op::CommitOnce(op) => self.commit_once(*op, id),
            op => self.unless_locked(op),
        }
    }

    pub(crate) fn perform(&mut self, op: Op) -> Result<Reply, MachineError> {
        let done = match op {
            Op::Put(put) => self.kv.put(put, None),
            Op::ExpiringPut(put, expiry) => self.kv.put(put, Some(expiry.time(self.kv.stamp))),
            Op::PutSeries(series) => self.kv.put_series(&series),
            Op::Increment(op) => self.kv.increment(&op.increment),
            Op::ExpireKeys => return self.expire_keys(),
            Op::Delete(delete) => self.kv.delete(&delete),
            Op::Txn(txn) => self.txn(txn),
            Op::EtcdTxn(txn) => self.kv.check_etcd_reads(&txn).and_then(|()| self.txn(txn)),
            Op::EtcdRangeTxn(txn) => {
                self.kv.needs_whole_ranges = true;
                let done = self.kv.check_etcd_reads(&txn).and_then(|()| self.txn(txn));
                self.kv.needs_whole_ranges = false;
                done
            }
            Op::DropHistory => self.kv.drop_history(),
            Op::Compact { revision } => self.kv.compact(revision),
            Op::ExpireSessions { unused_since } => {
                let archived = self.expire_archived_sessions(unused_since)?;
                let next = &mut self.kv.state.forgotten_next;
                let count = archived + self.sessions.expire(unused_since, &self.kv.limits, next);
                Ok(Reply::SessionsExpired { count })
            }
            Op::Lease(op) => self.lease(op),
            Op::OwnedGrant(op) => self.owned_grant(*op),
            Op::Owned(owned) => return self.perform(owned.op),
            Op::Load(op) => self.load(op),
            Op::LoadLease(op) => self.load_lease(op),
            Op::Lock(op) => self.lock(op),
            Op::Stream(op) => self.stream(op),
            Op::UpgradeRules => Ok(self.upgrade_rules(FormatRules::Format3)),
            Op::UseFormat4Rules => Ok(self.upgrade_rules(FormatRules::Format4)),
            Op::Guarded(guarded) => return self.guarded(guarded),
            Op::Intent(op) => return self.intent(op, None),
            Op::CommitOnce(op) => return self.commit_once(*op, None),
            Op::Split(split) => self.split(split),
            Op::Merge(op) => self.merge(op),
            Op::History(op) => {
                self.require_rules(Feature::HistoryLimits);
                match op {
                    HistoryOp::CorrectTime => self.sessions.correct_time(self.kv.stamp),
                    HistoryOp::UseFormat5Rules => drop(self.upgrade_rules(FormatRules::Format5)),
                    HistoryOp::UseFormat6Rules => drop(self.upgrade_rules(FormatRules::Format6)),
                    HistoryOp::UseFormat7Rules => drop(self.upgrade_rules(FormatRules::Format7)),
                    HistoryOp::UseFormat8Rules => drop(self.upgrade_rules(FormatRules::Format8)),
                    _ => {}
                }
                self.kv.history(op)
            }
            Op::Marks(op) => {
                self.require_rules(Feature::MarkSweeps);
                self.kv.marks().apply(op)
            }
        };
        match done {
            Ok(reply) => Ok(reply),
            Err(Stop::Refused(failure)) => Ok(Reply::Failed(failure)),
            Err(Stop::Broken(error)) => Err(error),
        }
    }
}

/// Whether the command was refused because another shard holds its keys or the lock of a guard.
fn is_elsewhere(reply: &Reply) -> bool {
    let Reply::Failed(failure) = reply else { return false };
    failure.code == Code::StaleEpoch || is_lock_elsewhere(failure)
}

/// Whether the step bypasses the session table. An outcome writes to that table itself.
pub(crate) fn bypasses_session(step: &IntentOp) -> bool {
    matches!(step, IntentOp::Outcome { .. } | IntentOp::OutcomeFor { .. })
        || (matches!(step, IntentOp::Prepare { .. }) && injected_bug!(PrepareRepeated))
}

impl<'a> ApplyBatch<'a> {
    /// Borrows the lock table, the stream table and the context for commands on them.
    pub(crate) fn tables(&mut self) -> (&mut LockTable, &mut StreamTable, Step<'_, 'a>) {
        let kv = &mut self.kv;
        let clock =
            if kv.counters.rules.has(Feature::EntryTime) { kv.stamp } else { kv.state.clock };
        let step = Step {
            scope: &kv.scope,
            limits: &kv.limits,
            leases: &kv.leases,
            locked: self.intents.resources(),
            counters: &mut kv.counters,
            overlay: &mut kv.overlay,
            effects: &mut self.effects,
            term: self.term,
            clock,
            expiry_time: Timestamp(clock.0.saturating_sub(kv.earlier_ms)),
            log_clock: kv.state.clock,
            creator: kv.user.clone(),
        };
        (&mut self.locks, &mut self.streams, step)
    }
}
