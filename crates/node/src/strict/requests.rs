//! Admission and dispatch of client requests.
//!
//! Admission rejects a request before it has any effect: wrong epoch, key outside the shard, not
//! the leader, queue full, disk full, or replica rebuilding. An admitted request gets exactly one
//! response.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::command_codec::DEPTH_MAX;
use atoll_api::control_op::ControlOp;
use atoll_api::stream_view::{ViewOp, ViewRequest};
use atoll_api::{
    CATALOG_TXN_PARTS_MAX, Command, CommandId, Description, Guard, IntentOp, KeyEnd, LeaseOp,
    LockOp, Op, Place, Proposer, PutOp, PutSeries, Reply, StepTarget, StreamOp, Target, TxnOp,
    TxnStep, Wait, stream_home,
};
use atoll_base::{Code, Epoch, Failure, LeaseId, NodeId, Retry, Rng, ShardId, Time, injected_bug};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::leaderless::only_leaderless;
use atoll_cluster::{
    Consistency, FollowerStatus, ReplicaStatus, RequestBody, ResponseBody, ShardRequest, WatchSpec,
};
use atoll_raft::progress::SendState;
use atoll_raft::{Input, Member, Message};
use atoll_state_machine::INTENT_BYTES_MAX;
use bytes::Bytes;

use super::reads::ReadOp;
use super::replica::{Replica, ReplicaState, not_leader};
use crate::calendar::Calendar;
use crate::pending_request::{PendingRequest, limit};
use crate::turn::TurnContext;

/// The maximum number of leases in one keepalive. It is as many as a shard grants.
const KEPT_LEASES_MAX: u64 = 100_000;
/// The maximum number of compares in one check. More would exceed the check's budget even if each
/// visited only one key.
const CHECKED_COMPARES_MAX: u64 = 1 << 19;

impl Replica {
    pub(crate) fn on_raft(&mut self, message: Message, turn: &mut TurnContext) {
        // A replica that waits for an intact copy of a damaged value applies no entries, so it
        // could not serve as the leader.
        let declines_transfer =
            self.read_retry_at.is_some() && matches!(message.body, atoll_raft::Body::TimeoutNow);
        let is_dropped = declines_transfer || self.defers_replay(&message.body, turn);
        if is_dropped || self.rejects_quiesce(&message, turn) {
            return;
        }
        self.discard_if_superseded(&message, turn);
        self.prepare_as_witness(&message, turn);
        self.end_refused_outgoing(&message, turn);
        let was_intact = !self.group.core().is_recovering();
        self.step(Input::Message(message), turn);
        // A recovery that begins without known damage means that the leader has counted an
        // acknowledgement of which the disk has no trace. Nothing else tells the operator of that.
        let has_begun_recovery = was_intact && self.group.core().is_recovering();
        if has_begun_recovery && !self.group.core().is_damaged() {
            tracing::error!(
                shard = self.shard().0,
                "replica lacks entries that it has acknowledged, and fetches them again: the disk \
                 has lost its latest writes, or the data folder is an older copy"
            );
        }
    }

    /// Admits and dispatches a request, or rejects it.
    pub(crate) fn on_request(&mut self, mut request: ShardRequest, turn: &mut TurnContext) {
        let caller = PendingRequest::of(&request);
        let mut user = None;
        if let RequestBody::Command(command) = &mut request.body {
            user = command.op.take_user();
        }
        if let RequestBody::Status = request.body {
            return turn.answer_status(caller, self.status(turn.config.node));
        }
        if let RequestBody::Leaderless(_) = request.body {
            return turn.refuse(caller, only_leaderless(format!("shard {}", self.shard())));
        }
        if let RequestBody::WatchCredit { watch } = request.body {
            // A credit is never refused. It has the id of its watch, so the caller would take the
            // refusal for a second end of that watch.
            self.watches.credit(caller.origin, watch);
            return self.timers.lock_waiters.credit(caller.origin, watch, turn);
        }
        let mut admitted = self.admit(&request, turn);
        if admitted.is_ok()
            && let RequestBody::Command(command) = &request.body
            && let Some(state_machine) = self.state_machine()
        {
            admitted = state_machine.check_consumer_bytes(&command.op, user.as_ref());
        }
        if let Err(failure) = admitted {
            let failure = self.retryable_if_format_lags(failure, turn);
            self.wake_if_needed(&failure, turn);
            // A final refusal says that nothing has happened. If this is the repeat of a command
            // that was applied, its caller could then write the same again under a new id. So the
            // stored reply comes first.
            let stored = self.stored_response(&request.body, user.as_deref(), &failure, turn);
            // Without a stored reply, this leader may still have been replaced unnoticed, and its
            // successor may have applied the first copy.
            let must_confirm_leadership =
                stored.is_none() && self.may_deny_repeat(&request.body, &failure);
            let place = self.refused_step(&request.body, &failure, turn);
            let reply = stored.unwrap_or(Reply::Failed(failure).at(place));
            if must_confirm_leadership {
                return self.refuse_as_leader(caller, reply, turn);
            }
            turn.answers.push(caller.answer(Ok(ResponseBody::Command(reply))));
            return;
        }
        self.load.on_request(&request.body);
        self.dispatch(caller, user, request.body, turn);
    }

    /// Refuses a command for good, once this replica has confirmed that it still leads.
    pub(crate) fn refuse_as_leader(
        &mut self,
        caller: PendingRequest,
        refusal: Reply,
        turn: &mut TurnContext,
    ) {
        match self.check_queues(turn) {
            Ok(()) => self.reads.push(caller, ReadOp::Refusal(Box::new(refusal))),
            Err(failure) => turn.refuse(caller, failure),
        }
    }

    /// Whether `refusal` is final, although the command may repeat one that was admitted. The
    /// earlier copy may have met another cluster format, another node's limits, or an earlier state
    /// of the shard.
    pub(super) fn may_deny_repeat(&self, body: &RequestBody, refusal: &Failure) -> bool {
        let may_be_repeat = matches!(body, RequestBody::Command(Command { id: Some(_), .. }));
        let has_changing_cause =
            matches!(refusal.code, Code::PreconditionFailed | Code::TooLarge | Code::Overloaded);
        let is_final = refusal.retry == Retry::Never;
        may_be_repeat && has_changing_cause && is_final && self.shard() != ShardId::SYSTEM
    }

    fn dispatch(
        &mut self,
        caller: PendingRequest,
        user: Option<Arc<str>>,
        body: RequestBody,
        turn: &mut TurnContext,
    ) {
        match body {
            RequestBody::Command(command) => self.queue_command(caller, user, command, turn),
            RequestBody::Get { key, at, consistency } => {
                self.start_read(caller, ReadOp::Get { key, at }, consistency, turn);
            }
            RequestBody::Range { query, consistency, .. } => {
                self.start_read(caller, ReadOp::Range(query), consistency, turn);
            }
            RequestBody::ExpiringRange { query, consistency, .. } => {
                self.start_read(caller, ReadOp::ExpiringRange(query), consistency, turn);
            }
            RequestBody::TxnGet(get) => self.start_txn_get(caller, *get, turn),
            RequestBody::Watch(watch) => self.start_watch(caller, watch, turn),
            RequestBody::CancelWatch { watch } => {
                self.watches.cancel(caller.origin, watch);
                self.timers.lock_waiters.cancel(caller.origin, watch);
                turn.answer(caller, ResponseBody::WatchCancelled);
            }
            // `Timers::answer` has an arm for each of these.
            RequestBody::KeepAlive { .. }
            | RequestBody::Lease { .. }
            | RequestBody::LeaseOutside { .. }
            | RequestBody::Leases { .. }
            | RequestBody::Lock { .. }
            | RequestBody::Locks { .. }
            | RequestBody::LeaseOwners { .. }
            | RequestBody::Observe { .. }
            | RequestBody::ValidTokens => {
                self.reads.push(caller, ReadOp::Coordination(Box::new(body)))
            }
            RequestBody::KeepHistory { .. } => match self.announce_hold(turn) {
                Ok(announced) => {
                    self.reads.push(caller, ReadOp::Coordination(Box::new(body)));
                    self.reads.wait_for(announced);
                }
                Err(failure) => turn.refuse(caller, failure),
            },
            RequestBody::History => {
                self.reads.push(
                    caller,
                    ReadOp::History(self.descriptor.options, self.replacement_bytes()),
                );
            }
            RequestBody::Stream(query) => self.reads.push(caller, ReadOp::Stream(query)),
            RequestBody::StreamView(request) => {
                // The lane serves the other requests about a view.
                if let ViewRequest { id, op: ViewOp::Open(range) } = *request {
                    self.reads.push(caller, ReadOp::OpenView { id, range, writers: None });
                }
            }
            RequestBody::Transfer(to) => self.transfer(caller, to, turn),
            RequestBody::Members(members) => self.await_members(caller, &members, turn),
            RequestBody::Check { compares } => self.reads.push(caller, ReadOp::Check(compares)),
            RequestBody::Revision { range } => {
                self.reads.push(caller, ReadOp::Revision { range, as_of: None, writers: None });
            }
            RequestBody::AsOf { range, time } => {
                let as_of = Some(time);
                self.reads.push(caller, ReadOp::Revision { range, as_of, writers: None });
            }
            RequestBody::KeyHistory { key, before } => {
                self.reads.push(caller, ReadOp::KeyHistory { key, before });
            }
            RequestBody::Reserve(keys) => self.reservations.reserve(caller, *keys, turn),
            RequestBody::AwaitResolved => self.reads.push(caller, ReadOp::Resolved(None)),
            RequestBody::DelayWrites { time } => match self.writes.delay.set(time, turn.now) {
                Ok(()) => turn.answer(caller, ResponseBody::WritesDelayed),
                Err(failure) => turn.refuse(caller, failure),
            },
            RequestBody::Pause(pause) => self.on_pause(caller, *pause, turn),
            RequestBody::Resume(resume) => self.on_resume(caller, *resume, turn),
            RequestBody::Barrier { .. } => {
                let text = "a barrier is run by the node's client, and not by a replica";
                turn.refuse(caller, Failure::new(Code::Unsupported, text));
            }
            // The lane handles this, because the response outlives the replica.
            RequestBody::Retire(_) => {}
            // These are answered before they could be dispatched, or are not meant for a replica.
            RequestBody::Status
            | RequestBody::WatchCredit { .. }
            | RequestBody::Report
            | RequestBody::NodeHealth
            | RequestBody::Quota(_)
            | RequestBody::Scrub(_)
            | RequestBody::Leaderless(_) => {}
        }
    }

    fn queue_command(
        &mut self,
        caller: PendingRequest,
        user: Option<Arc<str>>,
        mut command: Command,
        turn: &mut TurnContext,
    ) {
        if self.reservations.turn_away(&command) {
            atoll_base::cov_mark!("a command met the reservation of an older transaction");
            let is_logged = !atoll_base::injected_bug!(CommitRefusedUnlogged);
            let Some(mut abort) = abort_of(&command).filter(|_| is_logged) else {
                let text = "an older transaction has reserved a key";
                return turn.refuse(caller, Failure::new(Code::Conflict, text));
            };
            abort.replace_user(user.clone());
            // An earlier copy of a commit may still be applied, so only the log can refuse it. If the
            // abort is not proposed, the commit merely keeps its turn.
            let _ = self.propose_op(abort, turn);
        }
        // The leader chooses the id of a new lease before it logs the grant, so that all replicas
        // apply the same id.
        if let Some(
            LeaseOp::Grant { id: id @ None, .. } | LeaseOp::GrantCopy { id: id @ None, .. },
        ) = command.op.grant_mut()
        {
            *id = Some(new_lease_id(&caller, turn));
        }
        if let Op::Lease(LeaseOp::Revoke { id }) = command.op {
            // A prepared transaction holds the sessions of its guards. Unless the leader stops
            // preparing them, overlapping transactions would keep this revoke waiting for ever.
            self.timers.note_ending(id, turn.now);
        }
        self.note_delete(&command.op, turn);
        self.upgrade_rules(turn);
        match self.shard() {
            ShardId::SYSTEM => {
                // Replicas repeat a request for an in-sync record until it is applied. If each
                // repetition became an entry, a catalog with a slow disk would fall ever further
                // behind.
                self.note_in_sync_write(&command.op);
                self.writes.push_unchecked(caller, command);
            }
            _ => {
                command.op.replace_user(user);
                self.writes.push(caller, command);
            }
        }
    }

    pub(crate) fn admit(&self, request: &ShardRequest, turn: &TurnContext) -> Result<(), Failure> {
        self.check_not_stopped(&request.body)?;
        let shard = self.descriptor.shard;
        let core = self.group.core();
        // A request with epoch 0 names no epoch, and so fits every descriptor.
        let has_other_epoch = ![Epoch::ZERO, self.descriptor.epoch].contains(&request.epoch);
        if has_other_epoch && !self.serves_other_epoch(request) {
            return Err(self.epoch_refusal(request.epoch, turn.config.node));
        }
        if let ReplicaState::Rebuilding { reason } | ReplicaState::Quarantined { reason } =
            &self.condition
        {
            let text = format!("this replica of shard {shard} serves nothing: {reason}");
            return Err(Failure::new(Code::Damaged, text).with_leader(core.leader()));
        }
        if let ReplicaState::Witness = self.condition {
            return Err(self.refuse_as_witness(turn.config.node));
        }
        let may_ask_follower = matches!(
            &request.body,
            RequestBody::Get { consistency: Consistency::Stale { .. }, .. }
                | RequestBody::Range { consistency: Consistency::Stale { .. }, .. }
                | RequestBody::ExpiringRange { consistency: Consistency::Stale { .. }, .. }
                | RequestBody::Watch(_)
                | RequestBody::CancelWatch { .. }
        );
        // Such a watch begins at the current revision. A primary without its backups may have been
        // replaced, and would begin it at an outdated one.
        let is_watch_from_now =
            matches!(request.body, RequestBody::Watch(WatchSpec { from: None, .. }));
        if !may_ask_follower || is_watch_from_now {
            self.check_in_sync(&request.body)?;
        }
        if !may_ask_follower && !core.is_leader() {
            return Err(not_leader(shard, core.leader()));
        }
        // A removed follower gets no more entries. A removed leader serves until it has handed
        // over.
        if !core.is_leader() && !self.is_member(turn.config.node) {
            let node = turn.config.node;
            let text = format!("node {node} is no longer a member of shard {shard}");
            return Err(Failure::new(Code::NotLeader, text).with_leader(core.leader()));
        }
        let is_down = |node| turn.peers.get(&node) == Some(&false);
        if injected_bug!(LearnersRequired)
            && self.descriptor.members.iter().any(|m| is_down(m.node))
        {
            return Err(not_leader(shard, None));
        }
        self.check_reshaping(&request.body, turn.now)?;
        self.admit_sizes(request, turn)?;
        self.check_queues(turn)
    }

    /// The refusal of a request for another epoch than that of this replica's descriptor.
    fn epoch_refusal(&self, requested: Epoch, node: NodeId) -> Failure {
        let shard = self.descriptor.shard;
        let epoch = self.descriptor.epoch;
        let text = format!("shard {shard} is at epoch {epoch}, request has {requested}");
        let leader = self.group.core().leader();
        let is_cut_off = leader.is_none() && self.is_member(node);
        let other_leader = leader.filter(|leader| *leader != node);
        // After `StaleEpoch` a client refreshes its map, and asks the same node again. That helps
        // only if the client is behind. If this node is behind or cut off, which a primary may not
        // even notice, the client has to try another one.
        if requested < epoch && !is_cut_off {
            // A client that can't refresh its map follows the hint. The leader may have joined in
            // the change that the client has missed.
            return Failure::new(Code::StaleEpoch, text).with_leader(other_leader);
        }
        match other_leader {
            Some(leader) => not_leader(shard, Some(leader)),
            None => Failure::new(Code::NoLeader, format!("on node {node}, {text}")),
        }
    }

    fn check_queues(&self, turn: &TurnContext) -> Result<(), Failure> {
        let shard = self.descriptor.shard;
        let max = turn.config.limits.requests_per_shard_max;
        let waiting = self.writes.len().max(self.reads.len());
        if waiting >= max {
            let text = format!("shard {shard} has {waiting} requests waiting, limit {max}");
            return Err(Failure::new(Code::Overloaded, text));
        }
        Ok(())
    }

    /// Whether the leader can serve a request of another epoch than its own. Clients and nodes
    /// learn a newer epoch only from the catalog. A refusal would therefore stop the shard for as
    /// long as the catalog has no majority.
    fn serves_other_epoch(&self, request: &ShardRequest) -> bool {
        let Some(state_machine) = self.state_machine().filter(|_| self.leads()) else {
            return false;
        };
        // The sender has missed a split or merge, and so has a wrong range for this shard.
        if request.epoch < state_machine.shape_epoch() {
            return false;
        }
        // The sender knows each split and merge that the shard has applied, but a newer descriptor
        // may order another one. That does not matter to a request whose keys are checked.
        let has_same_range =
            request.epoch < self.descriptor.epoch && self.held.range == self.descriptor.range();
        // A merge takes two epochs, so a request that is only one epoch ahead can't follow one.
        let may_have_missed_merge = request.epoch > self.descriptor.epoch.next();
        let has_right_neighbor = self.held.range.end.is_some();
        let may_be_merged =
            has_right_neighbor && (self.descriptor.merge.is_some() || may_have_missed_merge);
        // Refusing all keepalives would cost clients their leases and locks. But a lease that is
        // missing here may come with the right neighbor, so it must not be reported as expired.
        let can_judge = |id: &LeaseId| !may_be_merged || state_machine.lease(*id).is_some();
        match &request.body {
            _ if has_same_range => true,
            RequestBody::KeepAlive { leases } => leases.iter().all(can_judge),
            RequestBody::LeaseOutside { id, .. } => can_judge(id),
            body => is_safe_at_any_range(body),
        }
    }

    fn admit_sizes(&self, request: &ShardRequest, turn: &TurnContext) -> Result<(), Failure> {
        check_list(&request.body)?;
        match &request.body {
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
    fn refused_step(&self, body: &RequestBody, why: &Failure, turn: &TurnContext) -> Option<Place> {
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

    fn start_txn_get(&mut self, caller: PendingRequest, get: TxnGet, turn: &mut TurnContext) {
        match get.step {
            // This transaction's reservation keeps the holder of the key's turn from writing. So
            // waiting for that holder would help nobody.
            QueueStep::Read { .. } | QueueStep::Wait { .. }
                if self.reservations.is_granted(get.txn) =>
            {
                self.reads.push(caller, ReadOp::Get { key: get.key, at: None });
            }
            // This response has no data, so the leader need not confirm its leadership for it.
            QueueStep::Read { .. } if self.reads.queues.must_wait(&get.key, get.txn) => {
                self.reads.queues.refuse_read(&get.key, caller, turn);
            }
            // A `Leave` takes this way too, so that it does not overtake the `Wait` before it.
            _ => self.reads.push(caller, ReadOp::TxnGet(get)),
        }
    }

    fn start_read(
        &mut self,
        caller: PendingRequest,
        mut what: ReadOp,
        consistency: Consistency,
        turn: &mut TurnContext,
    ) {
        let Consistency::Stale { max } = consistency else {
            self.reads.push(caller, what);
            return;
        };
        let age = self.reads.age(turn.now);
        let max = max.filter(|max| !(max.is_zero() && injected_bug!(ReadIndexSkipped)));
        // A bound of zero asks for a linearizable read, which no earlier confirmation can serve.
        let is_too_old = |max: Duration| max.is_zero() || age.is_none_or(|age| age > max);
        if max.is_some_and(is_too_old) {
            atoll_base::cov_mark!("a stale read was too old and asked for a confirmation");
            // Serve it as a linearizable read, which fails without a confirmation.
            self.reads.push(caller, what);
            return;
        }
        if age.is_none_or(|age| age > turn.config.raft.heartbeat_interval) {
            self.reads.request_refresh();
        }
        if let ReplicaState::Serving(state_machine) = &self.condition {
            if max.is_some() && what.is_locked(state_machine) {
                // An intent covers these keys. Its transaction may have committed in another shard
                // longer ago than the bound, so the read waits for the outcome.
                self.reads.push(caller, what);
                return;
            }
            if turn.has_read_enough() {
                let text = "stale read refused: the lane is busy with large reads";
                return turn.refuse(caller, Failure::new(Code::Overloaded, text));
            }
            let age = age.unwrap_or(Duration::MAX);
            self.reads.read(caller, state_machine, &mut self.timers, what, age, turn);
        }
    }

    pub(crate) fn status(&self, node: NodeId) -> ReplicaStatus {
        let core = self.group.core();
        let members = core.membership().members.iter();
        let progress = core.progress().iter().map(|(node, progress)| FollowerStatus {
            node: *node,
            matched: progress.matched,
            state: send_state(progress.state),
        });
        ReplicaStatus {
            node,
            shard: self.shard(),
            epoch: self.descriptor.epoch,
            term: core.term(),
            leader: core.leader(),
            state: self.reported_state(node).name(),
            first_index: self.group.first_index(),
            last_index: self.group.last_index(),
            commit_index: core.commit(),
            applied_index: self.applied,
            persisted_index: self.persisted,
            shape_epoch: self.persisted_shape(),
            revision: self.revision(),
            compacted: self
                .state_machine()
                .map(|it| it.etcd_compact_revision())
                .unwrap_or_default(),
            members: members.map(|(node, role)| Member { node: *node, role: *role }).collect(),
            waits_for: self.waits_for().to_owned(),
            progress: progress.collect(),
        }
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

/// Whether a leader may serve the request although the sender may have another range for the shard.
/// The request must concern only keys that it names, and must end if the leader is cut off.
fn is_safe_at_any_range(body: &RequestBody) -> bool {
    match body {
        RequestBody::Command(command) => {
            let description = command.op.describe();
            let names_its_keys =
                !description.needs_whole_range && !matches!(description.target, Target::Shard);
            // A transaction that this leader has prepared must be able to end. The state machine
            // checks the keys of its steps.
            matches!(command.op, Op::Intent(_)) || names_its_keys
        }
        RequestBody::Stream(query) => query.stream().is_some(),
        // A primary that is cut off would serve stale reads without end.
        RequestBody::Get { consistency, .. }
        | RequestBody::Range { consistency, .. }
        | RequestBody::ExpiringRange { consistency, .. } => {
            !matches!(consistency, Consistency::Stale { .. })
        }
        RequestBody::Check { .. }
        | RequestBody::Watch(_)
        | RequestBody::CancelWatch { .. }
        | RequestBody::Lock { .. }
        | RequestBody::Observe { .. }
        | RequestBody::LeaseOwners { .. }
        | RequestBody::Pause(_)
        | RequestBody::Resume(_)
        | RequestBody::TxnGet(_)
        | RequestBody::KeyHistory { .. } => true,
        _ => false,
    }
}

/// If `command` commits a transaction, returns the command with which recovery would abort it.
fn abort_of(command: &Command) -> Option<Op> {
    let anchor = match &command.op {
        Op::Intent(IntentOp::Commit { anchor, .. }) => anchor,
        Op::CommitOnce(commit) => &commit.anchor,
        _ => return None,
    };
    Some(Op::Intent(IntentOp::Outcome { txn: command.id?.into(), key: anchor.key.clone() }))
}

fn send_state(state: SendState) -> &'static str {
    match state {
        SendState::Probe { .. } => "probe",
        SendState::Replicate => "replicate",
        SendState::Snapshot => "snapshot",
    }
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

/// Returns a random id, so that a client of a previous cluster at the same address can't renew an
/// unrelated lease.
fn new_lease_id(caller: &PendingRequest, turn: &TurnContext) -> LeaseId {
    // Each number is mixed in by itself. With a plain XOR, a small step in time could cancel one in
    // the request id, and two grants would get the same lease id.
    let numbers = [turn.wall.0, turn.now.0, caller.origin.0, caller.id];
    let mixed =
        numbers.iter().fold(turn.config.seed, |mixed, number| Rng::new(mixed ^ number).next_u64());
    LeaseId((mixed >> 1).max(1))
}

impl Replica {
    /// Starts a watch. Without a start revision it needs the leader, which has the latest one.
    pub(crate) fn start_watch(
        &mut self,
        caller: PendingRequest,
        spec: WatchSpec,
        turn: &mut TurnContext,
    ) {
        if spec.from.is_none() && !self.leads() {
            let leader = self.group.core().leader();
            turn.refuse(caller, super::replica::not_leader(self.shard(), leader));
            return;
        }
        let ReplicaState::Serving(state_machine) = &self.condition else { return };
        if self.shard() == ShardId::SYSTEM {
            // A client that refreshes its map of shards waits for this watch's first progress
            // notice.
            self.watches.send_progress_now();
        }
        turn.answers.push(caller.answer(self.watches.start(caller, spec, state_machine)));
    }
}
