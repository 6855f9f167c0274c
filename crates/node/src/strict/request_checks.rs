//! The checks of what a request contains: the shard must hold its keys, it must keep to the limits
//! on sizes, and every replica must be able to decode it from the log.

use atoll_api::command_codec::DEPTH_MAX;
use atoll_api::control_op::ControlOp;
use atoll_api::{
    CATALOG_TXN_PARTS_MAX, Command, CommandId, Description, Guard, IntentOp, KeyEnd, LockOp, Op,
    Place, Proposer, PutOp, PutSeries, StepTarget, StreamOp, Target, TxnOp, TxnStep, Wait,
    stream_home,
};
use atoll_base::{Code, Failure, ShardId, Time, injected_bug};
use atoll_cluster::RequestBody;
use atoll_state_machine::INTENT_BYTES_MAX;
use bytes::Bytes;

use super::replica::Replica;
use crate::calendar::Calendar;
use crate::pending_request::limit;
use crate::turn::TurnContext;

/// The maximum number of leases in one keepalive. It is as many as a shard grants.
const KEPT_LEASES_MAX: u64 = 100_000;
/// The maximum number of compares in one check. More would exceed the check's budget even if each
/// visited only one key.
const CHECKED_COMPARES_MAX: u64 = 1 << 19;

impl Replica {
    pub(super) fn check_content(
        &self,
        body: &RequestBody,
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        check_list(body)?;
        match body {
            RequestBody::Command(command) => self.check_command(command, turn),
            RequestBody::Get { key, .. }
            | RequestBody::KeyHistory { key, .. }
            | RequestBody::LeaseOwners { name: key } => self.check_range(key, &KeyEnd::Single),
            RequestBody::Range { query, .. } | RequestBody::ExpiringRange { query, .. } => {
                self.check_range(&query.start, &query.end)
            }
            RequestBody::TxnGet(get) => self.check_range(&get.key, &KeyEnd::Single),
            RequestBody::Watch(watch) => self.check_range(&watch.start, &watch.end),
            RequestBody::Lock { lock } | RequestBody::Observe { lock } => {
                self.check_range(lock, &KeyEnd::Single)
            }
            RequestBody::Check { compares } => {
                compares.iter().try_for_each(|compare| self.check_range(&compare.key, &compare.end))
            }
            RequestBody::Revision { range }
            | RequestBody::AsOf { range, .. }
            | RequestBody::KeepHistory { range, .. } => {
                self.check_range(&range.start, &range.key_end())
            }
            RequestBody::Pause(pause) => {
                self.check_range(&pause.range.start, &pause.range.key_end())
            }
            RequestBody::Reserve(_) if self.shard() == ShardId::SYSTEM => {
                Err(Failure::new(Code::Unsupported, "keyspace system takes no reservations"))
            }
            RequestBody::Stream(query) => {
                query.stream().map_or(Ok(()), |stream| self.check_stream(stream))
            }
            _ => Ok(()),
        }
    }

    fn check_command(&self, command: &Command, turn: &TurnContext) -> Result<(), Failure> {
        let description = command.op.describe();
        command.id.map_or(Ok(()), |id| check_id(&id))?;
        self.check_against_catalog(&command.op, turn)?;
        self.check_space(&description, turn)?;
        description.check_format(turn.format)?;
        if description.lease.is_some_and(|id| id.0 == 0) {
            // No replica could decode a log entry with this id.
            let text = "the request names lease 0, which is not a valid id";
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if let Proposer::Leader(action) = description.proposer {
            let text = format!("only a shard's leader {action}");
            return Err(Failure::new(Code::Unsupported, text));
        }
        self.check_special_cases(&command.op, turn)?;
        self.check_target(&description, turn)?;
        self.check_time(&command.op, turn)?;
        check_encoding(command)
    }

    /// Runs the checks that apply to only one kind of command. Most of them need what only the
    /// leader knows, such as the requests that wait.
    fn check_special_cases(&self, op: &Op, turn: &TurnContext) -> Result<(), Failure> {
        match op {
            Op::Intent(IntentOp::Prepare { part, guards, .. })
                if self.must_yield(part, guards, turn.now) =>
            {
                atoll_base::cov_mark!("a transaction had to wait for those before it");
                let text = "earlier requests are waiting for keys of the transaction";
                Err(Failure::new(Code::Conflict, text))
            }
            Op::Intent(IntentOp::Prepare { .. }) if self.writes.delay.is_on(turn.now) => {
                let text = "writes are paused briefly while a snapshot is taken";
                Err(Failure::new(Code::Conflict, text))
            }
            Op::Intent(IntentOp::Prepare { .. })
                if self.state_machine().is_some_and(|it| it.intent_bytes() >= INTENT_BYTES_MAX) =>
            {
                let shard = self.shard();
                let max = INTENT_BYTES_MAX;
                let text =
                    format!("the open transactions of shard {shard} have {max} bytes, the limit");
                Err(Failure::new(Code::Conflict, text))
            }
            Op::Stream(StreamOp::Control { op: ControlOp::SetSchedule(schedule), .. }) => {
                Calendar::check(schedule, turn.wall.0)
            }
            Op::CommitOnce(commit) => check_id(&commit.request),
            // A call that won't wait needs no place in the queue, so a full queue does not stop it.
            Op::Lock(LockOp::Acquire(acquire))
                if self.timers.lock_waiters.len() >= turn.config.limits.waits_per_shard_max
                    && acquire.wait != Wait::No
                    && self.is_lock_taken(&acquire.claim.lock) =>
            {
                let shard = self.shard();
                let max = turn.config.limits.waits_per_shard_max;
                let text = format!("shard {shard} has {max} calls waiting for locks, the limit");
                Err(Failure::new(Code::Overloaded, text))
            }
            Op::Lock(op) => self.state_machine().map_or(Ok(()), |it| it.check_lock_bytes(op)),
            // Readers' holds on the history refuse a compaction, unless the disk is full.
            Op::Compact { revision } if turn.disk_full.is_none() => {
                self.timers.history.check(self.shard(), *revision, turn.now)
            }
            Op::History(atoll_api::HistoryOp::CompactForEtcd(revision))
                if turn.disk_full.is_none()
                    && self.state_machine().is_some_and(|it| !it.outlasts_etcd_compactions()) =>
            {
                self.timers.history.check(self.shard(), *revision, turn.now)
            }
            _ => Ok(()),
        }
    }

    /// Whether preparing `part` would delay requests that already wait for earlier transactions.
    /// Otherwise one transaction after another could keep a key locked until those requests time
    /// out.
    fn must_yield(&self, part: &TxnOp, guards: &[Guard], now: Time) -> bool {
        self.reads.have_waited_for(part, now)
            || self.writes.have_waited_for(part, guards, now)
            || self.is_session_ending(guards, now)
            || self.timers.waiting_schedules.wait_for(part, now)
    }

    /// Whether a request for the lock may have to wait.
    fn is_lock_taken(&self, name: &Bytes) -> bool {
        let Some(lock) = self.state_machine().and_then(|state| state.lock(name)) else {
            return false;
        };
        // A lock in its delay has neither holders nor waiters, but can't be granted either.
        lock.busy.held + lock.busy.waiting > 0 || lock.delay_ms.is_some()
    }

    /// Whether a guard belongs to a session that waits for its end (TIMER-6).
    fn is_session_ending(&self, guards: &[Guard], now: Time) -> bool {
        let mut sessions =
            guards.iter().filter_map(|guard| self.state_machine()?.session_of(guard));
        sessions.any(|id| self.timers.is_ending(id, now)) && !injected_bug!(EndingSessionProlonged)
    }

    /// Checks that the shard holds the command's keys, and the sizes of keys and values.
    fn check_target(&self, command: &Description<'_>, turn: &TurnContext) -> Result<(), Failure> {
        let conditional = command.conditional_messages.iter().map(|it| &it.message);
        command.messages.iter().chain(conditional).try_for_each(|message| message.check_key())?;
        for guard in command.guards {
            let max = turn.config.limits.state_machine.key_bytes_max;
            limit("lock name of a guard", "bytes", guard.lock.len() as u64, max, "all lock names")?;
        }
        match command.target {
            Target::Shard => Ok(()),
            Target::Put(put) => self.check_puts(put, command.earlier_values, turn),
            Target::Delete(delete) => self.check_range(&delete.key, &delete.end),
            Target::Txn(txn) => self.check_whole_txn(txn, turn),
            Target::Part(part) => self.check_part(part, turn),
            Target::Name(name) => self.check_range(name, &KeyEnd::Single),
            Target::Stream(stream) => self.check_stream(stream),
        }
    }

    fn check_part(&self, part: &TxnOp, turn: &TurnContext) -> Result<(), Failure> {
        if self.shard() == ShardId::SYSTEM {
            let text = "keyspace system takes no transaction over several shards";
            return Err(Failure::new(Code::Unsupported, text));
        }
        self.check_whole_txn(part, turn)
    }

    /// Checks a put, and those that come before it in a series.
    fn check_puts(
        &self,
        last: &PutOp,
        earlier_values: &[Bytes],
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        if !earlier_values.is_empty() {
            // The log has the key only once, but the history stores it with each value.
            let count = earlier_values.len() + 1;
            let values: usize = earlier_values.iter().chain([&last.value]).map(Bytes::len).sum();
            let bytes = (count * last.key.len() + values) as u64;
            limit("series of puts", "values", count as u64, PutSeries::VALUES_MAX, "all series")?;
            limit("series of puts", "bytes", bytes, PutSeries::BYTES_MAX, "all series")?;
        }
        let largest = earlier_values.iter().map(Bytes::len).fold(last.value.len(), usize::max);
        self.check_put(&last.key, largest, turn)
    }

    fn check_put(&self, key: &[u8], value_bytes: usize, turn: &TurnContext) -> Result<(), Failure> {
        self.check_range(key, &KeyEnd::Single)?;
        let limits = &turn.config.limits;
        limit("key", "bytes", key.len() as u64, limits.key_bytes_max, "key_bytes_max")?;
        limit("value", "bytes", value_bytes as u64, limits.value_bytes_max, "value_bytes_max")
    }

    fn check_whole_txn(&self, txn: &TxnOp, turn: &TurnContext) -> Result<(), Failure> {
        // The catalog has a higher limit, because it drops all shards of a keyspace in one
        // transaction.
        let (max, setting) = if self.shard() == ShardId::SYSTEM {
            (CATALOG_TXN_PARTS_MAX, "keyspace system")
        } else {
            (turn.config.limits.txn_parts_max, "txn_ops_max")
        };
        limit("transaction", "compares and steps", txn.count_parts(), max, setting)?;
        self.check_txn(txn, 1, turn)
    }

    fn check_txn(&self, txn: &TxnOp, depth: u32, turn: &TurnContext) -> Result<(), Failure> {
        // A request from this node's own gateway has passed no decoder. Once committed, a
        // transaction that is nested too deeply to be decoded would stop every replica.
        if depth > DEPTH_MAX {
            let text = format!("transaction refused: it is nested deeper than {DEPTH_MAX} levels");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        for compare in &txn.compares {
            self.check_range(&compare.key, &compare.end)?;
        }
        txn.own_steps().try_for_each(|step| self.check_step(step, depth, turn))
    }

    fn check_step(&self, step: &TxnStep, depth: u32, turn: &TurnContext) -> Result<(), Failure> {
        match step.describe().target {
            StepTarget::Set(key) => {
                let value_bytes = step.describe().added_bytes.map_or(0, |all| all - key.len());
                self.check_put(key, value_bytes, turn)
            }
            StepTarget::Delete(delete) => self.check_range(&delete.key, &delete.end),
            StepTarget::Range(query) => self.check_range(&query.start, &query.end),
            StepTarget::Txn(inner) => self.check_txn(inner, depth + 1, turn),
            StepTarget::Stream(step) => {
                self.check_stream(step.stream())?;
                step.message().map_or(Ok(()), |message| message.check_key())
            }
        }
    }

    /// Returns the step whose check has kept a request from being admitted.
    pub(super) fn refused_step(
        &self,
        body: &RequestBody,
        why: &Failure,
        turn: &TurnContext,
    ) -> Option<Place> {
        let RequestBody::Command(Command { op, .. }) = body else { return None };
        let (Target::Txn(txn) | Target::Part(txn)) = op.describe().target else { return None };
        let is_refused =
            |step: &_| self.check_step(step, 1, turn).is_err_and(|failure| failure == *why);
        txn.place_of(|step| step.nested().is_none() && is_refused(step))
    }

    /// A stream is in the shard that holds its name as a key.
    fn check_stream(&self, stream: &Bytes) -> Result<(), Failure> {
        self.check_range(&stream_home(stream), &KeyEnd::Single)
    }

    fn check_range(&self, start: &[u8], end: &KeyEnd) -> Result<(), Failure> {
        if self.key_range().covers(start, end) {
            return Ok(());
        }
        let shard = self.descriptor.shard;
        let epoch = self.descriptor.epoch;
        let text = format!("shard {shard} at epoch {epoch} does not hold all keys of the request");
        Err(Failure::new(Code::StaleEpoch, text))
    }
}

/// Refuses a list that is too long for one turn.
fn check_list(body: &RequestBody) -> Result<(), Failure> {
    let (unit, count, max) = match body {
        RequestBody::KeepAlive { leases } => ("leases", leases.len(), KEPT_LEASES_MAX),
        RequestBody::Check { compares } => ("compares", compares.len(), CHECKED_COMPARES_MAX),
        _ => return Ok(()),
    };
    limit("request", unit, count as u64, max, "fixed")
}

/// Rejects a command that could not be decoded from the log. `Replica::propose` would otherwise
/// reject its whole entry, with the commands of other callers.
fn check_encoding(command: &Command) -> Result<(), Failure> {
    // These can always be decoded, so the most frequent commands save a copy.
    if matches!(command.op, Op::Put(_) | Op::Increment(_)) {
        return Ok(());
    }
    command.check_encoding().map_err(|error| {
        let text = format!("command refused: the log can't store it: {error}");
        Failure::new(Code::InvalidArgument, text)
    })
}

/// Rejects a command id that replicas could not decode from the log, or could not apply.
fn check_id(id: &CommandId) -> Result<(), Failure> {
    let sequence = id.sequence;
    let first = id.first_unacknowledged;
    // A session forgets a reply by raising its floor above that sequence, which would overflow in
    // every replica.
    if sequence.0 == u64::MAX {
        let text = format!("request id refused: sequence {sequence}, limit {}", u64::MAX - 1);
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    if first.0 > 0 && first <= sequence {
        return Ok(());
    }
    let text = format!(
        "request id refused: sequence {sequence}, first unacknowledged {first}; both begin at 1, \
         and the second is not larger"
    );
    Err(Failure::new(Code::InvalidArgument, text))
}
