//! Admission and dispatch of client requests.
//!
//! Admission rejects a request before it has any effect: wrong epoch, key outside the shard, not
//! the leader, queue full, disk full, or replica rebuilding. An admitted request gets exactly one
//! response. [`request_checks`](super::request_checks) has the checks of what a request contains.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::stream_view::{ViewOp, ViewRequest};
use atoll_api::{Command, IntentOp, LeaseOp, Op, Reply, Target};
use atoll_base::{Code, Epoch, Failure, LeaseId, NodeId, Retry, Rng, ShardId, injected_bug};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::leaderless::only_leaderless;
use atoll_cluster::{Consistency, RequestBody, ResponseBody, ShardRequest, WatchSpec};
use atoll_raft::{Input, Message};

use super::reads::ReadOp;
use super::replica::{Replica, ReplicaState, not_leader};
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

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
        self.check_content(&request.body, turn)?;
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

    /// Starts a watch. Without a start revision it needs the leader, which has the latest one.
    pub(crate) fn start_watch(
        &mut self,
        caller: PendingRequest,
        spec: WatchSpec,
        turn: &mut TurnContext,
    ) {
        if spec.from.is_none() && !self.leads() {
            let leader = self.group.core().leader();
            turn.refuse(caller, not_leader(self.shard(), leader));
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

    fn start_txn_get(&mut self, caller: PendingRequest, get: TxnGet, turn: &mut TurnContext) {
        match get.step {
            // This transaction's reservation keeps the holder of the key's turn from writing. So
            // waiting for that holder would help nobody.
            QueueStep::Read { .. } | QueueStep::Wait { .. }
                if self.reservations.is_granted(get.txn) =>
            {
                self.reads.push(caller, ReadOp::Get { key: get.key, at: None });
            }
            // The key has not changed, but the transaction would fail again and again on the reservation.
            QueueStep::Read { conflicted_at: Some(_) } if self.reservations.contain(&get.key) => {
                self.reads.queues.open(&get.key, turn);
                self.reads.push(caller, ReadOp::TxnGet(get));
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
