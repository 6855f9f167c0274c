//! The lane: a single-threaded event loop over many replicas.

mod admission;
mod audit;
mod bootstrap;
pub mod catalog;
pub(crate) mod catch_up_queue;
mod damage_search;
pub(crate) mod damaged_shards;
mod full_disks;
pub(crate) mod inspect;
mod keyspace_drops;
mod leaderless;
mod log_budget;
mod log_writes;
mod maintenance;
mod merge;
mod peer_messages;
mod primary_backup;
mod queue_monitor;
mod report;
mod retire;
mod split;
mod start_case;
mod state;
mod stopped_log;
mod tasks;
mod value_repair;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use atoll_base::{Code, Failure, LogIndex, LogWriteId, NodeId, ShardId, Time, injected_bug};
use atoll_cluster::{Descriptor, RequestBody, ResponseBody, ShardRequest};
use atoll_raft::Counters;
use atoll_storage::{Engine, LogReaderHandle, LogRecord, RecoveredShard};
use state::{
    BootstrapReplicas, FullDisks, InFlight, KeyspaceDrops, LaneMaintenance, Opening, Reporting,
    Retirements, Splits,
};

use crate::config::LaneConfig;
use crate::error_text::panic_text;
use crate::health::{ClockReading, Health};
use crate::input::Input;
use crate::leaderless::LeaderlessReplicas;
use crate::output::{LogWrite, Output};
use crate::partners::Partners;
use crate::pending_request::PendingRequest;
use crate::records::Held;
use crate::strict::replica::{Replica, ReplicaState};
use crate::strict::skipped_work::is_refusal;
use crate::turn::TurnContext;

/// Owns the replicas of its shards and steps them, a turn at a time.
pub struct Lane {
    pub(crate) turn: TurnContext,
    pub(crate) log: LogReaderHandle,
    pub(crate) replicas: BTreeMap<ShardId, Replica>,
    pub(crate) leaderless: LeaderlessReplicas,
    /// Recovered logs of shards without a descriptor. They are kept until the catalog supplies one
    /// (known failure T15).
    pub(crate) undescribed: BTreeMap<ShardId, RecoveredShard>,
    pub(crate) maintenance: LaneMaintenance,
    /// The leader of each shard as it was last reported to the driver.
    pub(crate) leaders: BTreeMap<ShardId, Option<NodeId>>,
    pub(crate) retirements: Retirements,
    /// Merged shards that have stopped in any lane, and whose left neighbor belongs to this one.
    pub(crate) remnants: BTreeMap<ShardId, (Descriptor, Held)>,
    pub(crate) splits: Splits,
    pub(crate) keyspace_drops: KeyspaceDrops,
    pub(crate) bootstrap_replicas: BootstrapReplicas,
    /// Replicas to create once no other local replica overlaps their range.
    pub(crate) waiting: BTreeMap<ShardId, Descriptor>,
    /// Replicas whose state another thread is loading from the engine.
    pub(crate) opening: BTreeMap<ShardId, Opening>,
    /// `LaneStart::lost`, while the lane opens.
    pub(crate) lost: Option<String>,
    /// Whether `LaneStart::lost` was set.
    pub(crate) opened_with_loss: bool,
    /// The Raft counters of removed replicas.
    pub(crate) counted: Counters,
    pub(crate) full_disks: FullDisks,
    pub(crate) reporting: Reporting,
    /// The nodes that share a group with one of `replicas`.
    partners: Partners,
    /// Whether `take_partners` has been called. Its first call returns the partners in any case.
    has_named_partners: bool,
    /// The replicas that have work: those of this turn during its inputs, and then those of the
    /// next. None is listed twice when a turn begins.
    touched: Vec<ShardId>,
    /// The replicas of the turn in progress.
    turning: Vec<ShardId>,
    /// The earliest deadline of each replica that has one.
    timers: BTreeSet<(Time, ShardId)>,
    /// The log writes that are not yet durable, oldest first.
    in_flight: VecDeque<InFlight>,
    /// The id of the last log write.
    last_ticket: LogWriteId,
    /// The last turn has left work, so the next one is due without an input.
    work_left: bool,
    /// When [`DamagedShards`](crate::DamagedShards) needs another turn.
    damage_check_at: Option<Time>,
}

impl Lane {
    /// A lane without replicas; `open` fills it.
    pub(crate) fn empty(
        config: LaneConfig,
        engine: Arc<dyn Engine>,
        log: LogReaderHandle,
        now: Time,
    ) -> Self {
        let mut turn = TurnContext::new(config, engine);
        turn.now = now;
        Self {
            maintenance: LaneMaintenance::new(now, turn.config.maintenance.persist_interval),
            turn,
            log,
            replicas: BTreeMap::new(),
            leaderless: LeaderlessReplicas::default(),
            undescribed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            retirements: Retirements::default(),
            remnants: BTreeMap::new(),
            splits: Splits::default(),
            keyspace_drops: KeyspaceDrops::default(),
            bootstrap_replicas: BootstrapReplicas::default(),
            waiting: BTreeMap::new(),
            opening: BTreeMap::new(),
            lost: None,
            opened_with_loss: false,
            counted: Counters::default(),
            full_disks: FullDisks::default(),
            reporting: Reporting::default(),
            partners: Partners::default(),
            has_named_partners: false,
            touched: Vec::new(),
            turning: Vec::new(),
            timers: BTreeSet::new(),
            in_flight: VecDeque::new(),
            last_ticket: LogWriteId::ZERO,
            work_left: true,
            damage_check_at: None,
        }
    }

    /// Processes a batch of inputs with [`Lane::step`], [`Lane::apply`] and [`Lane::serve`]. To
    /// time the phases, call them separately in this order.
    ///
    /// # Panics
    /// As [`Lane::step`].
    pub fn turn(
        &mut self,
        now: Time,
        wall: impl Into<ClockReading>,
        inputs: &mut Vec<Input>,
        output: &mut Output,
    ) {
        self.step(now, wall, inputs, output);
        self.apply();
        self.serve(output);
    }

    /// The first phase of a turn: handles inputs and timers, and proposes queued commands.
    ///
    /// Drains `inputs`. `wall` timestamps log entries, and should come from
    /// [`TrustedTime::reading`](crate::health::TrustedTime::reading); timeouts use `now`.
    ///
    /// # Panics
    /// When a log write completes that was never issued.
    pub fn step(
        &mut self,
        now: Time,
        wall: impl Into<ClockReading>,
        inputs: &mut Vec<Input>,
        output: &mut Output,
    ) {
        self.turn.now = self.turn.now.max(now);
        // Unlike `now`, the wall clock may go back. Otherwise a clock that was once ahead would
        // stand still until the true time had caught up.
        self.turn.set_clock(wall.into());
        self.turn.bytes_read = 0;
        self.turn.begin_phase();
        self.release_requests();
        for input in inputs.drain(..) {
            self.on_input(input, output);
        }
        self.update_full_disks();
        self.fire_timers();
        self.work_left = false;
        // The two lists swap their buffers, so that a turn allocates none.
        let mut empty = std::mem::take(&mut self.turning);
        empty.clear();
        let turning = std::mem::replace(&mut self.touched, empty);
        self.turn.replicas = turning.len();
        for shard in &turning {
            self.guarded(*shard, |replica, turn| {
                replica.reconcile(turn);
                replica.flush(turn);
                replica.free_space(turn);
            });
        }
        self.turning = turning;
        self.step_leaderless();
    }

    /// The second phase: applies committed entries. Returns whether it wrote to the engine.
    pub fn apply(&mut self) -> bool {
        let turning = std::mem::take(&mut self.turning);
        let mut postponed = Vec::new();
        self.turn.apply_cost = 0;
        self.turn.begin_phase();
        for shard in &turning {
            // The lane has a budget beside that of each shard. Otherwise a delete over many shards
            // would make one long turn.
            if self.turn.has_applied_enough() && *shard != ShardId::SYSTEM {
                postponed.push(*shard);
                continue;
            }
            let has_task_result =
                |replica: &Replica| replica.task.is_some() && !replica.awaits_task();
            if self.replicas.get(shard).is_some_and(has_task_result) {
                // The changes of a task must come first in their batch.
                self.write_engine();
            }
            let more = self.guarded(*shard, |replica, turn| replica.apply(turn));
            if more == Some(true) {
                self.work_left = true;
                self.touched.push(*shard);
            }
        }
        if !postponed.is_empty() {
            // They come first in the next turn, so that busy shards can't starve them.
            self.work_left = true;
            postponed.append(&mut self.touched);
            self.touched = postponed;
        }
        self.turning = turning;
        self.leaderless.apply(&mut self.turn);
        self.write_engine()
    }

    /// The last phase: serves reads and watches, runs maintenance and fills `output`.
    pub fn serve(&mut self, output: &mut Output) {
        let mut touched = std::mem::take(&mut self.turning);
        self.turn.begin_phase();
        for shard in &touched {
            let served = self.guarded(*shard, |replica, turn| {
                replica.sweep(turn);
                (replica.serve(turn), replica.has_complete_snapshot())
            });
            let (more, has_snapshot) = served.unwrap_or_default();
            if more {
                self.work_left = true;
                self.touched.push(*shard);
            }
            self.maintenance.may_have_installed |= has_snapshot;
        }
        // Leaderless reads are refused instead of waiting, so they have a budget of their own.
        self.turn.bytes_read = 0;
        self.turn.begin_phase();
        self.serve_leaderless();
        self.sweep_remnants();
        self.run_retirements();
        self.run_lane_maintenance(output);
        self.count_sizes();
        self.serve_scrubs();
        self.turn.stream_views.expire(self.turn.now);
        // A shard with both entries and reads left has been listed by two phases. It would get two
        // budgets in the next turn, and apply its second batch before the first is in the engine.
        let mut busy = BTreeSet::new();
        self.touched.retain(|shard| busy.insert(*shard) || injected_bug!(BusyShardListedTwice));
        for shard in touched.drain(..) {
            self.settle(shard, &busy);
        }
        self.turning = touched;
        self.finish(output);
    }

    /// When to call `turn` at the latest; `None` when the lane waits for inputs only.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        if self.work_left || !self.retirements.is_idle() {
            return Some(self.turn.now);
        }
        let timer = self.timers.first().map(|(at, _)| *at);
        Time::earliest([
            timer,
            self.maintenance.next_deadline(),
            self.leaderless.next_deadline(),
            self.reporting.next_deadline(),
            self.full_disks.update_at,
            self.damage_check_at,
            self.turn.flows.next_deadline(),
            self.turn.catch_ups.exchange_at,
            self.turn.scrubs.next_deadline(),
            self.turn.stream_views.next_deadline(),
        ])
    }

    /// Defers commit notices and gathers commands as if many shards were written, so that tests
    /// with few shards cover that.
    #[doc(hidden)]
    pub fn assume_busy(&mut self) {
        self.turn.activity.is_assumed_busy = true;
    }

    /// The other nodes that share a shard with this lane, at the first call and after a change.
    /// Call it after each turn. With [`RaftSettings::quiesce`](crate::RaftSettings::quiesce), the
    /// driver must report their failures within an election timeout (SCALE-3); those of other
    /// peers may take longer.
    pub fn take_partners(&mut self) -> Option<BTreeSet<NodeId>> {
        let is_first = !std::mem::replace(&mut self.has_named_partners, true);
        // Both changes must be taken, so this must not short-circuit.
        let has_changed = self.partners.take_change() | self.leaderless.partners.take_change();
        (is_first || has_changed).then(|| {
            let all = self.partners.nodes().chain(self.leaderless.partners.nodes());
            all.filter(|node| *node != self.turn.config.node).collect()
        })
    }

    /// The leader of `shard` according to the local replica. A replica of the catalog that may miss
    /// changes reports none, so that its node reads the catalog remotely.
    #[must_use]
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.replicas.get(&shard)?.reported_leader(&self.turn)
    }

    /// The applied index of the local replica of `shard`.
    #[must_use]
    pub fn applied(&self, shard: ShardId) -> Option<LogIndex> {
        Some(self.replicas.get(&shard)?.applied)
    }

    fn on_input(&mut self, input: Input, output: &mut Output) {
        match input {
            Input::Peer { from, messages } => self.on_peer(from, messages),
            Input::Requests(requests) => self.on_requests(requests),
            Input::RefusedUnlessRepeated(refused) => {
                let (request, refusal) = *refused;
                self.refuse_unless_repeated(request, refusal);
            }
            Input::CallerGone(origin) => {
                for replica in self.replicas.values_mut() {
                    replica.watches.caller_gone(origin);
                    replica.timers.lock_waiters.caller_gone(origin);
                    replica.timers.deliveries.caller_gone(origin);
                }
            }
            Input::Written { ticket, entries } => {
                self.on_written(ticket, &entries);
                self.finish_drops(ticket, output);
                self.retirements.on_durable(ticket);
            }
            Input::DiskFull(failure) => {
                self.turn.on_disk_full(failure);
                self.enforce_log_budget();
            }
            Input::OverQuota(shards) => self.turn.over_quota = shards,
            Input::DiskLow(is_low) => {
                self.reporting.is_disk_low = is_low;
                self.enforce_log_budget();
            }
            Input::Catalog(descriptors) => self.on_catalog(descriptors, output),
            Input::InSync(records) => self.on_in_sync(records),
            Input::Format(format) => self.turn.format = self.turn.format.max(format),
            Input::CatalogSummary { format, jobs } => {
                self.turn.catalog_format = format;
                self.turn.jobs_keyspace = jobs;
            }
            Input::Persisted { request } => self.on_persisted(request),
            Input::TaskDone(result) => self.on_task_done(result),
            Input::LogPinned { shards, segments } => self.on_log_pinned(&shards, segments),
            Input::LogBudget(segments) => {
                self.maintenance.log_budget = segments;
                self.enforce_log_budget();
            }
            Input::PeerLiveness { node, alive } => self.on_liveness(node, alive),
            Input::LongFrameFrom(node) => self.on_long_frame(node),
            Input::LongFrameTo(node) => {
                // The peer's responses may be late behind this node's long frame. That is no sign
                // of life from the peer, which may hang, so it does not count as contact.
                for replica in self.replicas.values_mut() {
                    replica.group.on_delayed_responses(self.turn.now, node);
                }
            }
            Input::Health(health) => self.on_health(health),
            Input::Damaged { shard, reason } => {
                self.guarded(shard, |replica, turn| replica.damaged(reason, turn));
            }
        }
    }

    fn on_request(&mut self, request: ShardRequest) {
        let shard = request.shard;
        let caller = PendingRequest::of(&request);
        if let RequestBody::Report = request.body {
            self.report(caller);
            return;
        }
        if let RequestBody::Scrub(step) = request.body {
            let response = self.scrub(shard, step).map(ResponseBody::Scrub);
            self.turn.answers.push(caller.answer(response));
            return;
        }
        if let RequestBody::StreamView(view) = &request.body
            && let Some(response) = self.turn.use_view(shard, view)
        {
            self.turn.answers.push(caller.answer(response));
            return;
        }
        if self.leaderless.is_here(shard) {
            self.leaderless.on_request(request, &mut self.turn);
            return;
        }
        if let RequestBody::Retire(members) = request.body {
            self.retire(shard, caller, members);
            return;
        }
        let mut request = Some(request);
        let handled = self.guarded(shard, |replica, turn| {
            if let Some(request) = request.take() {
                replica.on_request(request, turn);
            }
        });
        // The request is still here only if no replica has taken it. A watch credit is not refused,
        // because it has the id of its watch, and the caller would see that watch end twice.
        let needs_response =
            |request: ShardRequest| !matches!(request.body, RequestBody::WatchCredit { .. });
        if handled.is_none() && request.is_some_and(needs_response) {
            let node = self.turn.config.node;
            let text = format!("node {node} has no working replica of shard {shard}");
            self.turn.refuse(caller, Failure::new(Code::NotLeader, text));
        }
    }

    fn on_liveness(&mut self, node: NodeId, alive: bool) {
        // Cores take unknown nodes to be up, so a new peer concerns only its own groups.
        let is_new = self.turn.peers.insert(node, alive).is_none() && alive;
        let is_concerned = |replica: &Replica| {
            !is_new
                || replica.is_member(node)
                || replica.group.core().membership().role(node).is_some()
        };
        let concerned = self.replicas.iter().filter(|(_, replica)| is_concerned(replica));
        let shards: Vec<ShardId> = concerned.map(|(shard, _)| *shard).collect();
        for shard in shards {
            self.guarded(shard, |replica, turn| replica.on_peer_liveness(node, alive, turn));
        }
        if alive {
            self.leaderless.reached(node, &mut self.turn);
        }
    }

    /// A long frame from `node` is arriving. All groups share that connection, so their heartbeats
    /// may wait behind it for longer than an election timeout.
    fn on_long_frame(&mut self, node: NodeId) {
        let expects_messages = |replica: &Replica| {
            let core = replica.group.core();
            !core.is_quiesced() && (core.is_leader() || core.leader() == Some(node))
        };
        let waiting = self.replicas.iter().filter(|(_, replica)| expects_messages(replica));
        for shard in waiting.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.guarded(shard, |replica, turn| {
                replica.group.on_long_message(turn.now, node, &mut turn.sink);
                replica.drain_output(turn);
            });
        }
    }

    fn on_health(&mut self, health: Health) {
        let mut before = std::mem::replace(&mut self.turn.health, health);
        // Backlogs change all the time under load, and concern no replica.
        before.backlogs.clone_from(&self.turn.health.backlogs);
        if before == self.turn.health {
            return;
        }
        self.leaderless.wake_all();
        for shard in self.replicas.keys().copied().collect::<Vec<_>>() {
            self.guarded(shard, Replica::follow_faults);
        }
    }

    fn fire_timers(&mut self) {
        while let Some((at, shard)) = self.timers.first().copied() {
            if at > self.turn.now {
                break;
            }
            self.timers.pop_first();
            if let Some(replica) = self.replicas.get_mut(&shard) {
                replica.timer = None;
            }
            self.guarded(shard, |replica, turn| {
                replica.step(atoll_raft::Input::Tick, turn);
                replica.retry_incoming(turn);
                replica.campaign_first(turn);
            });
        }
    }

    /// Runs `f` on a replica and marks it touched. A panic quarantines only that replica. Returns
    /// `None` if the replica is missing or quarantined.
    pub(crate) fn guarded<R>(
        &mut self,
        shard: ShardId,
        f: impl FnOnce(&mut Replica, &mut TurnContext) -> R,
    ) -> Option<R> {
        let replica = self.replicas.get_mut(&shard)?;
        if replica.is_quarantined() {
            return None;
        }
        if !replica.touched {
            replica.touched = true;
            self.touched.push(shard);
        }
        let turn = &mut self.turn;
        match catch_unwind(AssertUnwindSafe(|| f(replica, turn))) {
            Ok(result) => Some(result),
            Err(panic) => {
                atoll_base::cov_mark!("a failed assertion quarantined a replica");
                replica.quarantine(panic_text(panic.as_ref()), turn);
                None
            }
        }
    }

    /// Removes a replica from the lane and from the log.
    pub(crate) fn remove_replica(&mut self, shard: ShardId, why: &str) {
        self.take_out(shard, why);
        self.turn.sink.batch.records.push(LogRecord::ShardRemoved { shard });
    }

    /// The id that this turn's log write will have.
    pub(crate) fn next_ticket(&self) -> LogWriteId {
        self.last_ticket.next()
    }

    /// Removes a replica and its pending output from the lane. The caller deletes its stored data.
    pub(crate) fn take_out(&mut self, shard: ShardId, why: &str) {
        let Some(mut replica) = self.replicas.remove(&shard) else { return };
        replica.abandon(why.to_owned(), &mut self.turn);
        self.counted += replica.group.core().counters();
        self.partners.remove(shard);
        if let Some(at) = replica.timer {
            self.timers.remove(&(at, shard));
        }
        if self.leaders.remove(&shard).is_some() {
            self.maintenance.leaders_changed.push((shard, None));
        }
        self.touched.retain(|s| *s != shard);
        self.forget_turn_of(shard);
    }

    /// Discards the messages and log records that a removed replica produced in this turn.
    pub(crate) fn forget_turn_of(&mut self, shard: ShardId) {
        let sink = &mut self.turn.sink;
        sink.writes.retain(|write| write.shard != shard);
        sink.batch.records.retain(|record| record.shard() != shard);
        for messages in sink.messages.values_mut().chain(sink.after.values_mut()) {
            messages.retain(|m| m.shard != shard);
        }
        // A new replica of the shard must ignore the log writes up to this one.
        self.retirements.gone.insert(shard, self.last_ticket);
    }

    /// Writes the turn's batch and releases its responses. Returns `false` if the batch was empty.
    pub(crate) fn write_engine(&mut self) -> bool {
        let batch = std::mem::take(&mut self.turn.applied);
        let has_changes = !batch.is_empty();
        if has_changes {
            self.maintenance.note_applied(batch.byte_size() as u64, self.turn.now);
            self.reporting.written_bytes += batch.byte_size() as u64;
            if let Err(e) = self.turn.engine.write(batch) {
                self.engine_failed(&e.to_string());
            }
        }
        // A refusal because of damage depends on the disk, so a replay of its entry after a restart
        // could have another result. It is therefore sent only once the entry is persisted.
        for refusal in self.turn.held.extract_if(.., |it| it.body.as_ref().is_err_and(is_refusal)) {
            self.maintenance.after_persist().refusals.push(refusal);
        }
        self.turn.answers.append(&mut self.turn.held);
        has_changes
    }

    /// Quarantines the lane's replicas: their memory may be ahead of the engine, which accepts no
    /// more writes. A restart recovers them from the log.
    fn engine_failed(&mut self, reason: &str) {
        let text = format!("engine write failed: {reason}; free disk space and restart the node");
        let failure = Failure::new(Code::Indeterminate, text.clone());
        for answer in &mut self.turn.held {
            answer.body = Err(failure.clone());
        }
        self.leaderless.engine_failed(&text, &mut self.turn);
        let shards: Vec<ShardId> = self.replicas.keys().copied().collect();
        for shard in shards {
            self.guarded(shard, |replica, turn| {
                if let ReplicaState::Serving(_) | ReplicaState::Witness = replica.condition {
                    replica.quarantine(text.clone(), turn);
                }
            });
        }
    }

    /// Reschedules the replica's timer and reports changes of its leader and partners.
    fn settle(&mut self, shard: ShardId, busy: &BTreeSet<ShardId>) {
        let Some(replica) = self.replicas.get_mut(&shard) else { return };
        replica.touched = busy.contains(&shard);
        let wanted = replica.next_deadline();
        if wanted != replica.timer {
            if let Some(old) = std::mem::replace(&mut replica.timer, wanted) {
                self.timers.remove(&(old, shard));
            }
            self.timers.extend(wanted.map(|at| (at, shard)));
        }
        if let Some(partners) = replica.changed_partners() {
            self.partners.update(shard, partners);
        }
        let leader = replica.reported_leader(&self.turn);
        if self.leaders.insert(shard, leader) != Some(leader) {
            self.maintenance.leaders_changed.push((shard, leader));
        }
    }

    fn finish(&mut self, output: &mut Output) {
        let sink = &mut self.turn.sink;
        if output.messages.is_empty() {
            std::mem::swap(&mut output.messages, &mut sink.messages);
        }
        while let Some((to, messages)) = sink.messages.pop_first() {
            output.messages.entry(to).or_default().extend(messages);
        }
        output.answers.append(&mut self.turn.answers);
        output.tasks.append(&mut self.turn.tasks.started);
        output.replicated.append(&mut self.turn.replicated);
        output.catalog.append(&mut self.turn.catalog);
        output.unsettled.append(&mut self.turn.unsettled);
        output.marks_to_sweep.append(&mut self.turn.marks_to_sweep);
        output.in_sync.append(&mut self.turn.in_sync_requests);
        output.described.append(&mut self.turn.described);
        output.leaders.append(&mut self.maintenance.leaders_changed);
        output.replace_engine = self.turn.scrubs.replace_engine.take();
        if sink.has_no_write() {
            return;
        }
        self.last_ticket = self.last_ticket.next();
        let ticket = self.last_ticket;
        self.in_flight.push_back(InFlight { ticket, writes: std::mem::take(&mut sink.writes) });
        let mut after = std::mem::take(&mut sink.after);
        if injected_bug!(AcknowledgedUnsynced) {
            for (to, messages) in std::mem::take(&mut after) {
                output.messages.entry(to).or_default().extend(messages);
            }
        }
        output.write = Some(LogWrite { ticket, batch: std::mem::take(&mut sink.batch), after });
    }
}
