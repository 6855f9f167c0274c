//! A simulated node: real lanes, the real log on a simulated disk, and a shell that carries their
//! outputs out in virtual time.
//!
//! Everything that survives power loss is in `disk` and `engine`; everything else is in
//! [`Running`] and goes with it. Threads are modelled by time: a lane takes one turn at a time, the
//! log thread one write at a time, and what arrives meanwhile waits and is taken together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, KeyspaceId, LaneId, NodeId, Rng, ShardId, Time, Timestamp,
};
use atoll_cluster::{CallerId, Catalog, RequestBody, ShardRequest};
use atoll_node::health::Monitor;
use atoll_node::{CatchUpQueue, DamagedShards, Input, Lane, LaneStart, Output, Task};
use atoll_replica::PeerMessage;
use atoll_storage::{Engine, Location, LogError, MemDisk, MemEngine};

use super::links::Links;
use super::log::{SimLog, WriteEnd};
use super::notable::is_notable;
use super::observer::Observer;
use crate::check::responses::Responses;
use crate::check::{Violation, require};
use crate::clock::NodeClock;
use crate::fabric::{Event, Fabric, Life, Packet};
use crate::mix::Focus;
use crate::network::Place;
use crate::shape::lane_config;
use crate::shell::Shell;
use crate::shell_bug::ShellBug;

/// Turns in a row without input or output: beyond, a lane is spinning.
const IDLE_TURNS_MAX: u64 = 2_000;
/// How long a node that could not start stays down.
const BOOT_RETRY: Duration = Duration::from_millis(200);
/// How long the log thread waits before it tries a write again that found no space.
const FULL_RETRY: Duration = Duration::from_millis(50);

/// One node of the world.
pub(crate) struct SimNode {
    pub(crate) id: NodeId,
    pub(crate) disk: MemDisk,
    pub(crate) engine: MemEngine,
    pub(crate) clock: NodeClock,
    pub(crate) life: Life,
    pub(crate) running: Option<Running>,
    pub(crate) paused_until: Time,
    pub(crate) disk_stall: Duration,
    /// The cluster format that it has stored, which outlasts a restart.
    pub(super) format: ClusterFormat,
    pub(super) is_disk_hanging: bool,
    /// The location of an entry from before the last crash, as a target for damage.
    pub(crate) old_entry: Option<Location>,
    pub(crate) is_damaged: bool,
    /// Set while its engine has damaged values.
    pub(super) damaged_shards: Option<DamagedShards>,
    /// When its values can be read again, if their errors are a false alarm.
    pub(super) read_errors_end: Option<Time>,
    /// Its last turn has met damaged values that other nodes can replace.
    pub(super) must_rebuild: bool,
    /// The last engine that it has lost.
    pub(crate) lost_engine: Option<MemEngine>,
    /// Its whole log was lost, and its replicas may not have recorded that yet.
    pub(super) has_lost_log: bool,
    /// Its disk has lost an acknowledged write without a trace.
    pub(super) has_lost_write: bool,
    /// It does not poll its peers for the catalog until then.
    pub(super) uninformed_until: Time,
    pub(crate) turns: u64,
    pub(super) rng: Rng,
}

/// The volatile state of a node.
pub(crate) struct Running {
    pub(super) lanes: Vec<SimLane>,
    pub(crate) log: SimLog,
    /// When the write in progress was last tried.
    write_began: Time,
    pub(super) links: Links,
    pub(super) monitor: Monitor,
    pub(super) catch_up_queue: CatchUpQueue,
    /// When the last wall time of each peer has arrived, and that time.
    pub(super) heard_clocks: BTreeMap<NodeId, (Time, Timestamp)>,
    clients: BTreeMap<CallerId, u32>,
    disk_full: bool,
    /// Reused between turns.
    output: Option<Box<Output>>,
    /// The catalog as this node knows it.
    pub(crate) view: Catalog,
    /// The lanes that have released each dropped keyspace.
    pub(super) dropped: BTreeMap<KeyspaceId, BTreeSet<LaneId>>,
    pub(super) beats: u64,
    /// Since when it has run without a link from any peer.
    pub(super) cut_off_at: Option<Time>,
}

pub(super) struct SimLane {
    pub(super) lane: Lane,
    /// Only ordinary runs check the responses.
    pub(super) responses: Option<Responses>,
    inputs: Vec<Input>,
    /// The tasks of its other thread, each with the time at which it ends.
    tasks: VecDeque<(Time, Task)>,
    busy_until: Time,
    turn_at: Option<Time>,
    /// Consecutive turns without input or output.
    idle_turns: u64,
}

impl SimNode {
    pub(crate) fn new(id: NodeId, clock: NodeClock, mut rng: Rng) -> Self {
        Self {
            id,
            disk: MemDisk::new(rng.next_u64()),
            engine: MemEngine::new(),
            clock,
            life: Life(0),
            running: None,
            paused_until: Time::ZERO,
            disk_stall: Duration::ZERO,
            format: ClusterFormat::OLDEST,
            is_disk_hanging: false,
            old_entry: None,
            is_damaged: false,
            damaged_shards: None,
            read_errors_end: None,
            must_rebuild: false,
            lost_engine: None,
            has_lost_log: false,
            has_lost_write: false,
            uninformed_until: Time::ZERO,
            turns: 0,
            rng,
        }
    }

    pub(crate) fn end_disk_stall(&mut self) {
        self.disk_stall = Duration::ZERO;
        self.engine.set_backlog(atoll_storage::engine::Backlog::default());
    }

    /// Starts the node from what its disk and engine hold.
    pub(crate) fn boot(
        &mut self,
        fabric: &mut Fabric,
        observer: &mut Observer,
        shell: &Shell,
    ) -> Result<(), Violation> {
        assert!(self.running.is_none(), "node {} boots twice", self.id);
        if self.waits_for_disk(Event::Boot { node: self.id, life: self.life }, fabric) {
            return Ok(());
        }
        self.life.0 += 1;
        // Short writes are injected only into running nodes.
        self.disk.cut_writes_short(0);
        self.clock.reboot(fabric.now(), &mut self.rng);
        let (log, mut recovered, reader) = match SimLog::open(&self.disk, &shell.shape.log) {
            Ok(opened) => opened,
            Err(LogError::SyncFailed { .. } | LogError::DiskFull { .. }) => {
                // The process exits with an error and is restarted.
                atoll_base::cov_mark!("a node could not start because its disk failed");
                let event = Event::Boot { node: self.id, life: self.life };
                fabric.queue.after(BOOT_RETRY, event);
                return Ok(());
            }
            Err(error) => return Err(cannot_start(self.id, &error)),
        };
        for warning in &recovered.warnings {
            fabric.trace_line(format_args!("n{} log: {warning}", self.id));
        }
        if self.has_lost_log {
            recovered.unexplained = Some("the log is unreadable".to_owned());
        }
        observer.recovered(self.id, self.is_damaged, &recovered)?;
        let now = self.clock.monotonic(fabric.now());
        let engine: Arc<dyn Engine> = Arc::new(self.engine.clone());
        let mut lanes = Vec::new();
        for number in 0..shell.shape.lanes {
            let lanes_n = u64::from(shell.shape.lanes);
            let mine = |shard: &ShardId| shard.0 % lanes_n == u64::from(number);
            let start = LaneStart {
                engine: engine.clone(),
                log: reader.clone(),
                recovered: recovered.shards.extract_if(.., |shard, _| mine(shard)).collect(),
                lost: recovered.unexplained.clone(),
                founding: shell.initial_descriptors(self.id),
            };
            let seed = self.rng.next_u64();
            let mut config = lane_config(&shell.settings, self.id, number, shell.shape.lanes, seed);
            config.raft.quiesce |= shell.mix.focus == Focus::Scale;
            let mut lane = Lane::open(config, now, start).map_err(|e| cannot_start(self.id, &e))?;
            if shell.mix.is_busy {
                lane.assume_busy();
            }
            self.check_log_gaps(&lane, observer)?;
            lanes.push(SimLane {
                lane,
                responses: shell.mix.is_ordinary.then(Responses::default),
                inputs: Vec::new(),
                tasks: VecDeque::new(),
                busy_until: fabric.now(),
                turn_at: None,
                idle_turns: 0,
            });
        }
        let timeout = shell.settings.0.election_timeout_min;
        let monitor = Monitor::new(self.id, timeout, now, self.clock.wall(fabric.now()));
        let health = monitor.health().clone();
        self.running = Some(Running {
            lanes,
            log,
            write_began: fabric.now(),
            links: Links::new(self.id, shell.shape.all_nodes()),
            monitor,
            catch_up_queue: CatchUpQueue::default(),
            heard_clocks: BTreeMap::new(),
            clients: BTreeMap::new(),
            disk_full: false,
            output: None,
            view: Catalog::new(),
            dropped: BTreeMap::new(),
            beats: 0,
            cut_off_at: None,
        });
        fabric.trace_line(format_args!("n{} boots, life {}", self.id, self.life.0));
        self.give_all(|| Input::Health(health.clone()), fabric);
        self.give_all(|| Input::LogBudget(shell.mix.log_budget), fabric);
        fabric.queue.after(Duration::ZERO, Event::Heartbeat { node: self.id, life: self.life });
        // Without an operator the catalog is empty and names no format; the others need it at once.
        let shape = &shell.shape;
        if !shape.changes || shape.has_transfers || shape.reshapes || shape.has_pulls {
            self.format = self.format.max(shell.mix.first_format());
        }
        let format = self.format;
        if format > ClusterFormat::OLDEST {
            self.give_all(|| Input::Format(format), fabric);
        }
        Ok(())
    }

    /// On an undamaged disk there must be no gap between the engine and the log.
    fn check_log_gaps(&self, lane: &Lane, observer: &Observer) -> Result<(), Violation> {
        for (shard, ..) in
            lane.conditions().filter(|_| !self.is_damaged && self.lost_engine.is_none())
        {
            let described = observer.catalog.shard(shard).map(|it| &it.record.descriptor);
            let is_child = described.is_some_and(|it| it.parent.is_some());
            let trouble = lane.trouble(shard).unwrap_or_default();
            observer.cuts.check(self.id, shard, is_child, &trouble)?;
        }
        Ok(())
    }

    /// Loses power.
    pub(crate) fn crash(&mut self, fabric: &mut Fabric, observer: &mut Observer) {
        let Some(running) = self.running.take() else { return };
        self.old_entry = running.log.lose_power(&self.disk, &mut self.rng).or(self.old_entry);
        for lane in 0..running.lanes.len() as u16 {
            fabric.plan_no_turn(self.id, LaneId(lane));
        }
        drop(running.lanes);
        self.disk.crash();
        self.engine.crash(&mut self.rng);
        self.damaged_shards = self.damaged_shards.take().map(|_| DamagedShards::default());
        self.paused_until = Time::ZERO;
        for (origin, client) in running.clients {
            fabric.break_stream(Place::Client(client), Place::Node(self.id), origin);
        }
        observer.crashed(self.id);
        fabric.trace_line(format_args!("n{} loses power", self.id));
    }

    /// When something that takes `delay` from now is done, pauses included.
    pub(super) fn done_at(&self, now: Time, delay: Duration) -> Time {
        now.max(self.paused_until).after(delay)
    }

    /// Gives a lane an input.
    pub(crate) fn give(&mut self, lane: LaneId, input: Input, fabric: &mut Fabric) {
        let Some(running) = &mut self.running else { return };
        running.lanes[usize::from(lane.0)].inputs.push(input);
        self.schedule(lane, fabric);
    }

    pub(crate) fn give_all(&mut self, make: impl Fn() -> Input, fabric: &mut Fabric) {
        for lane in 0..self.lane_count() {
            self.give(LaneId(lane), make(), fabric);
        }
    }

    /// Gives a lane a request whose response is ignored.
    pub(super) fn request(&mut self, shard: ShardId, body: RequestBody, fabric: &mut Fabric) {
        self.request_until(shard, body, Time::MAX, fabric);
    }

    /// The same with a deadline on the node's clock.
    pub(super) fn request_until(
        &mut self,
        shard: ShardId,
        body: RequestBody,
        deadline: Time,
        fabric: &mut Fabric,
    ) {
        let (origin, id) = (CallerId(u64::MAX), fabric.now().0);
        let request = ShardRequest { origin, id, shard, epoch: Epoch::ZERO, deadline, body };
        self.give(self.lane_of(shard), Input::Requests(vec![request]), fabric);
    }

    fn lane_count(&self) -> u16 {
        self.running.as_ref().map_or(0, |running| running.lanes.len() as u16)
    }

    pub(crate) fn lane_of(&self, shard: ShardId) -> LaneId {
        LaneId((shard.0 % u64::from(self.lane_count().max(1))) as u16)
    }

    /// Schedules the lane's next turn, if it has input or a deadline.
    fn schedule(&mut self, lane: LaneId, fabric: &mut Fabric) {
        let now = fabric.now();
        let Some(running) = &mut self.running else { return };
        let it = &mut running.lanes[usize::from(lane.0)];
        let wanted = match it.inputs.is_empty() {
            true => it.lane.next_deadline().map(|local| self.clock.virtual_time(local)),
            false => Some(now),
        };
        let task_end = it.tasks.front().map(|(at, _)| *at);
        let Some(wanted) = Time::earliest([wanted, task_end]) else { return };
        let at = wanted.max(it.busy_until).max(self.paused_until).max(now);
        if it.turn_at.is_none_or(|planned| at < planned) {
            it.turn_at = Some(at);
            fabric.plan_turn(self.id, lane, at);
        }
    }

    /// Runs one turn of a lane.
    pub(crate) fn turn(
        &mut self,
        lane: LaneId,
        fabric: &mut Fabric,
        observer: &mut Observer,
        shell: &mut Shell,
    ) -> Result<(), Violation> {
        let now = fabric.now();
        let (mono, wall) = (self.clock.monotonic(now), self.reading(now));
        let Some(running) = &mut self.running else { return Ok(()) };
        let it = &mut running.lanes[usize::from(lane.0)];
        it.turn_at = None;
        if now < it.busy_until.max(self.paused_until) {
            self.schedule(lane, fabric);
            return Ok(());
        }
        if shell.is_stuck(self.id, lane) {
            return Ok(());
        }
        self.turns += 1;
        let mut output = running.output.take().unwrap_or_default();
        // Only the lanes meet the damage. The checkers compare what a rebuild would restore.
        if self.damaged_shards.is_some() {
            self.engine.show_damage();
        }
        while let Some((_, task)) = it.tasks.pop_front_if(|(at, _)| *at <= now) {
            it.inputs.push(Input::TaskDone(task.run(&self.engine)));
        }
        let inputs = it.inputs.len() as u64;
        it.responses.iter_mut().for_each(|responses| responses.on_inputs(&it.inputs));
        it.lane.turn(mono, wall, &mut it.inputs, &mut output);
        it.responses.iter_mut().try_for_each(|it| it.on_responses(&output.answers))?;
        for task in output.tasks.drain(..) {
            let micros_max = if self.rng.chance(1, 20) { 200_000 } else { 2_000 };
            let took = Duration::from_micros(self.rng.below(micros_max));
            it.tasks.push_back((now.after(took), task));
        }
        if let Some(damaged) = &mut self.damaged_shards {
            self.must_rebuild = damaged.after_turn(&mut it.lane, &mut output).is_some();
            if self.must_rebuild {
                return Ok(());
            }
            self.engine.hide_damage();
        }
        if it.lane.needs_catch_up_queue() {
            running.catch_up_queue.exchange(&mut it.lane);
        }
        it.busy_until = now.after(Duration::from_nanos(
            self.rng.range(1_000, u64::try_from(shell.shape.turn.as_nanos()).unwrap_or(2_000)),
        ));
        fabric.trace.fold(&[2, now.0, self.id.0, u64::from(lane.0), inputs]);
        let is_idle = inputs == 0 && output.write.is_none() && output.messages.is_empty();
        it.idle_turns = if is_idle { it.idle_turns + 1 } else { 0 };
        require(it.idle_turns <= IDLE_TURNS_MAX, "idle turns", || {
            format!(
                "node {} lane {lane}: now {mono:?}, next {:?}",
                self.id,
                it.lane.next_deadline()
            )
        })?;
        if let Some(partners) = it.lane.take_partners().filter(|_| !shell.ignores_partners) {
            let new = running.links.on_partners(lane, partners, now);
            self.send_keepalives(new, fabric);
        }
        observer.output(self.id, wall.earliest(), &output)?;
        self.carry_out(lane, &mut output, fabric, shell);
        if let Some(running) = &mut self.running {
            running.output = Some(output);
        }
        self.schedule(lane, fabric);
        Ok(())
    }

    fn carry_out(
        &mut self,
        lane: LaneId,
        output: &mut Output,
        fabric: &mut Fabric,
        shell: &mut Shell,
    ) {
        shell.corrupt_output(output);
        self.send_all(std::mem::take(&mut output.messages), fabric);
        let (id, life) = (self.id, self.life);
        let Some(running) = &mut self.running else { return };
        let mut reported = None;
        if let Some(mut write) = output.write.take() {
            fabric.trace.fold(&[3, write.ticket.0, write.batch.records.len() as u64]);
            if shell.injects(ShellBug::AckBeforeSync) {
                reported = Some((write.ticket, std::mem::take(&mut write.after)));
            }
            running.log.push(lane, write);
        }
        output.release.clear(); // the batch holds it as a record
        for answer in output.answers.drain(..) {
            let Some(client) = running.clients.get(&answer.origin).copied() else { continue };
            fabric.trace.fold(&[4, answer.origin.0, answer.id, u64::from(answer.body.is_ok())]);
            let (from, to) = (Place::Node(id), Place::Client(client));
            fabric.stream(from, to, answer.origin, Packet::Answer(Box::new(answer)));
        }
        if let Some(request) = output.persist.take() {
            let delay = self.rng.below(shell.shape.persist.as_nanos() as u64);
            let at = self.done_at(fabric.now(), Duration::from_nanos(delay) + self.disk_stall);
            let batch = self.engine.newest_batch();
            fabric.queue.at(at, Event::Persisted { node: id, life, lane, request, batch });
        }
        output.leaders.clear();
        output.replicated.clear();
        output.marks_to_sweep.clear();
        shell.unsettled.append(&mut output.unsettled);
        if let Some((ticket, after)) = reported {
            self.send_all(after, fabric);
            self.give(lane, Input::Written { ticket, entries: Vec::new() }, fabric);
        }
        self.start_write(fabric, shell);
        self.follow_catalog(std::mem::take(&mut output.catalog), fabric, shell);
        self.describe(std::mem::take(&mut output.described), fabric);
        self.request_in_sync(std::mem::take(&mut output.in_sync), fabric, shell);
        self.drop_keyspaces(lane, std::mem::take(&mut output.dropped));
    }

    fn send_all(&self, messages: BTreeMap<NodeId, Vec<PeerMessage>>, fabric: &mut Fabric) {
        for (to, messages) in messages {
            let reported = if fabric.trace.keeps_lines() { &messages[..] } else { &[] };
            for message in reported.iter().filter(|message| is_notable(message)) {
                fabric.trace_line(format_args!(
                    "n{} -> n{to} shard {} epoch {}: {}",
                    self.id,
                    message.shard,
                    message.epoch,
                    crate::timeline::text::peer_message(message).1
                ));
            }
            if !messages.is_empty() {
                fabric.send(self.id, to, Packet::Peer(messages));
            }
        }
    }

    fn start_write(&mut self, fabric: &mut Fabric, shell: &Shell) {
        if self.running.as_mut().is_some_and(|running| running.log.start()) {
            self.start_sync(fabric, shell);
        }
    }

    /// Lets the sync that the log thread has begun take its time.
    pub(super) fn start_sync(&mut self, fabric: &mut Fabric, shell: &Shell) {
        let Some(running) = &mut self.running else { return };
        running.write_began = fabric.now();
        fabric.traffic.syncs += 1;
        let (least, spread) = shell.shape.sync;
        let time = least + Duration::from_nanos(self.rng.below(spread.as_nanos() as u64));
        let at = self.done_at(fabric.now(), time + self.disk_stall);
        fabric.queue.at(at, Event::LogDone { node: self.id, life: self.life });
    }

    /// Completes a log write. Returns the reason if the process must abort.
    pub(crate) fn log_done(
        &mut self,
        fabric: &mut Fabric,
        observer: &mut Observer,
        shell: &Shell,
    ) -> Result<Option<String>, Violation> {
        let (node, life, now) = (self.id, self.life, fabric.now());
        let again = || Event::LogDone { node, life };
        if now < self.paused_until {
            fabric.queue.at(self.paused_until, again());
            return Ok(None);
        } else if self.waits_for_disk(again(), fabric) {
            return Ok(None);
        }
        let Some(running) = &mut self.running else { return Ok(None) };
        running.log.count_write(now.since(std::mem::replace(&mut running.write_began, now)));
        if running.log.finish_trial() {
            self.start_write(fabric, shell);
            return Ok(None);
        }
        match running.log.finish() {
            WriteEnd::Done(done) => {
                let was_full = std::mem::take(&mut running.disk_full);
                let pins = running.log.take_pins();
                running.log.allow_rewrites(self.id, shell);
                for (lane, write, entries) in done {
                    fabric.trace.fold(&[5, fabric.now().0, self.id.0, write.ticket.0]);
                    observer.durable(self.id, &write)?;
                    self.send_all(write.after, fabric);
                    if !shell.injects(ShellBug::AckBeforeSync) {
                        self.give(lane, Input::Written { ticket: write.ticket, entries }, fabric);
                    }
                }
                if let Some((pins, segments)) = pins {
                    self.give_all(|| Input::LogPinned { shards: pins.clone(), segments }, fabric);
                }
                if was_full {
                    self.give_all(|| Input::DiskFull(None), fabric);
                }
                self.start_write(fabric, shell);
                let running = self.running.as_mut().filter(|_| self.rng.chance(1, 20));
                Ok(running.and_then(|it| it.log.maintain().err()))
            }
            WriteEnd::Full => {
                if !std::mem::replace(&mut running.disk_full, true) {
                    atoll_base::cov_mark!("the log found no room");
                    let text = format!("node {} has no space for its log", self.id);
                    let failure = Failure::new(Code::DiskFull, text);
                    self.give_all(|| Input::DiskFull(Some(failure.clone())), fabric);
                }
                fabric.queue.after(FULL_RETRY, again());
                Ok(None)
            }
            WriteEnd::Failed(reason) => Ok(Some(reason)),
        }
    }

    /// Completes a request to persist the engine.
    pub(crate) fn persisted(
        &mut self,
        lane: LaneId,
        (request, batch): (u64, u64),
        fabric: &mut Fabric,
        shell: &Shell,
    ) {
        let again = Event::Persisted { node: self.id, life: self.life, lane, request, batch };
        if self.waits_for_disk(again, fabric) {
            return;
        }
        if !shell.injects(ShellBug::PersistLie) {
            self.engine.persist_to(batch);
        }
        self.give(lane, Input::Persisted { request }, fabric);
    }

    /// SCALE-3: this node would soon notice the failure of any member of a quiesced group.
    pub(crate) fn check_links(&self) -> Result<(), Violation> {
        let Some(running) = &self.running else { return Ok(()) };
        self.lanes().flat_map(Lane::quiesced).try_for_each(|(shard, members)| {
            let slow =
                members.into_iter().find(|it| *it != self.id && !running.links.is_partner(*it));
            require(slow.is_none(), "slow links", || {
                format!("SCALE-3: shard {shard} is quiesced on node {} with {slow:?}", self.id)
            })
        })
    }

    /// How many nodes it shares shards with.
    pub(crate) fn partners(&self) -> usize {
        self.running.as_ref().map_or(0, |running| running.links.partners())
    }

    /// A packet from a peer arrives.
    pub(crate) fn on_peer(
        &mut self,
        from: NodeId,
        packet: Packet,
        fabric: &mut Fabric,
        shell: &mut Shell,
    ) {
        if self.running.is_none() {
            return;
        }
        if !matches!(packet, Packet::LongFrameTaken) {
            self.on_contact((from, &packet), fabric, shell);
        }
        let mut messages = match packet {
            Packet::Peer(messages) => messages,
            Packet::LongFrame => return self.give_all(|| Input::LongFrameFrom(from), fabric),
            Packet::LongFrameTaken => return self.give_all(|| Input::LongFrameTo(from), fabric),
            other => return self.on_catalog_packet(from, other, fabric, shell),
        };
        shell.tamper(&mut messages);
        if let [only] = &messages[..] {
            let lane = self.lane_of(only.shard);
            return self.give(lane, Input::Peer { from, messages }, fabric);
        }
        let mut by_lane: BTreeMap<LaneId, Vec<PeerMessage>> = BTreeMap::new();
        for message in messages {
            by_lane.entry(self.lane_of(message.shard)).or_default().push(message);
        }
        for (lane, messages) in by_lane {
            self.give(lane, Input::Peer { from, messages }, fabric);
        }
    }

    /// A call from a client arrives.
    pub(crate) fn on_request(
        &mut self,
        client: u32,
        mut request: ShardRequest,
        within: Duration,
        (fabric, shell): (&mut Fabric, &mut Shell),
    ) {
        let Some(running) = &mut self.running else {
            // The connection dies with the node, or was made to a node that is down.
            return fabric.break_stream(
                Place::Client(client),
                Place::Node(self.id),
                request.origin,
            );
        };
        request.deadline = self.clock.monotonic(fabric.now()).after(within);
        shell.corrupt_request(&mut request);
        running.clients.insert(request.origin, client);
        let lane = self.lane_of(request.shard);
        let input = match shell.mix.full_quotas.refusal(self.id, &request, fabric.now()) {
            Some(refusal) => Input::RefusedUnlessRepeated(Box::new((request, refusal))),
            None => Input::Requests(vec![request]),
        };
        self.give(lane, input, fabric);
    }

    /// A client's connection is gone.
    pub(crate) fn on_gone(&mut self, origin: CallerId, fabric: &mut Fabric) {
        if let Some(running) = &mut self.running {
            running.clients.remove(&origin);
        }
        self.give_all(|| Input::CallerGone(origin), fabric);
    }

    /// Ends the connections of all clients.
    pub(super) fn disconnect_clients(&mut self, fabric: &mut Fabric) {
        let clients = self.running.iter().flat_map(|running| running.clients.keys().copied());
        for origin in Vec::from_iter(clients) {
            self.on_gone(origin, fabric);
        }
    }

    /// The lanes, for inspection.
    pub(crate) fn lanes(&self) -> impl Iterator<Item = &Lane> {
        self.running.iter().flat_map(|running| running.lanes.iter().map(|it| &it.lane))
    }

    /// Inputs that wait, and log writes that are not durable.
    pub(crate) fn backlogs(&self) -> (usize, usize) {
        let Some(running) = &self.running else { return (0, 0) };
        let waiting = running.lanes.iter().map(|it| it.inputs.len()).max().unwrap_or(0);
        (waiting, running.log.backlog())
    }
}

fn cannot_start(node: NodeId, error: &dyn std::error::Error) -> Violation {
    Violation::new("recovery", format!("node {node} can't start: {error}"))
}
