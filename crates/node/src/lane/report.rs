//! A lane's report to the balancer. It wakes no group and changes no replicated state.

use atoll_cluster::ResponseBody;
use atoll_cluster::report::{LaneReport, ReplicaReport, WAITING_FOR_ANOTHER_SNAPSHOT};
use atoll_cluster::usage::LaneUsage;
use atoll_state_machine::StateMachine;

use crate::knobs;
use crate::lane::Lane;
use crate::meter::{COUNT_BYTES_MAX, COUNT_PAUSE, COUNT_PER_WRITTEN};
use crate::pending_request::PendingRequest;
use crate::strict::history_limits::HistoryPolicy;
use crate::strict::replica::{Replica, ReplicaState};
use crate::strict::usage::SizeCount;

impl Lane {
    pub(crate) fn report(&mut self, request: PendingRequest) {
        // The balancer treats a node that can't write like one that is down.
        if let Err(failure) = self.turn.check_disk() {
            return self.turn.refuse(request, failure);
        }
        let mut replicas: Vec<_> = self.replicas.values().map(Replica::report).collect();
        let uncounted = replicas.iter().filter(|it| it.is_leader && it.size.is_none());
        self.reporting.uncounted = uncounted.map(|it| it.shard).collect();
        replicas.extend(self.leaderless.statuses(&self.turn).map(|it| ReplicaReport {
            shard: it.shard,
            epoch: it.epoch,
            is_ready: it.state().is_intact(),
            waiting_for: it.waits_for,
            ..ReplicaReport::default()
        }));
        let is_disk_low = self.reporting.is_disk_low || self.turn.disk_full.is_some();
        let report = LaneReport {
            node: self.turn.config.node,
            lanes: self.turn.config.lanes,
            is_disk_low,
            replicas,
        };
        self.turn.answer(request, ResponseBody::Report(report));
    }

    /// Measures all replicas. The shell adds what it knows: the disk, and the times of requests.
    pub(crate) fn usage(&mut self) -> LaneUsage {
        let (mut lane, unmeasured) = (LaneUsage::default(), &mut self.reporting.unmeasured);
        (lane.node, lane.lanes) = (self.turn.config.node, self.turn.config.lanes);
        lane.catch_ups = self.turn.catch_ups.progress();
        unmeasured.clear();
        // Quotas need the counts also while no balancer asks for reports.
        let uncounted = self.replicas.iter().filter(|(_, it)| it.leads() && it.size().is_none());
        self.reporting.uncounted = uncounted.map(|(shard, _)| *shard).collect();
        lane.replicas = self.leaderless.usage(self.turn.now, unmeasured);
        for (&shard, replica) in &mut self.replicas {
            let mut usage = replica.load.meter.measure(shard, self.turn.now);
            usage.is_leader = replica.leads();
            usage.byte_balance = if usage.is_leader { replica.byte_balance() } else { 0 };
            // A full keyspace admits schedules within the same reserve, wherever they are stored.
            let memory_bytes = |it: &StateMachine| it.memory_bytes() + it.schedule_bytes();
            usage.memory_bytes = replica.state_machine().map_or(0, memory_bytes);
            usage.is_history_held = replica.timers.history.has_known(self.turn.now);
            if let Some((count, state)) = replica.counted()
                && let Some(size) = count.stored(state)
            {
                let other = usage.memory_bytes + state.intent_bytes() + state.mark_bytes();
                usage.bytes = Some(size.total_bytes().saturating_add(other));
                usage.keys = size.keys;
                (usage.history_bytes, usage.stream_bytes) = (size.history_bytes, size.stream_bytes);
            }
            usage.has_short_history =
                replica.state_machine().filter(|_| usage.is_leader).is_some_and(|it| {
                    HistoryPolicy::of(it, replica.descriptor.options, &self.turn)
                        .is_shorter_than_asked(self.turn.wall, replica.replacement_bytes())
                });
            unmeasured.extend((usage.is_leader && usage.bytes.is_none()).then_some(shard));
            lane.replicas.push(usage);
        }
        lane
    }

    /// Continues to count the keys of leaders, then history and leaderless rows. Called
    /// after the turn's engine write.
    pub(crate) fn count_sizes(&mut self) {
        let mut wanted = std::mem::take(&mut self.turn.sizes_wanted);
        wanted.retain(|shard| !self.reporting.uncounted.contains(shard));
        self.reporting.uncounted.extend(wanted);
        let Some(due_at) = self.reporting.next_deadline() else {
            self.reporting.written_bytes = 0;
            return;
        };
        if due_at > self.turn.now {
            return;
        }
        self.reporting.count_at = self.turn.now.after(COUNT_PAUSE);
        let written = std::mem::take(&mut self.reporting.written_bytes);
        let (mut spent, budget) =
            (0, (COUNT_PER_WRITTEN * written).clamp(knobs::count_bytes(), COUNT_BYTES_MAX));
        // The oldest shard is first, so that the children of splits don't keep it waiting.
        while let Some(shard) = self.reporting.uncounted.first().filter(|_| spent < budget) {
            let replica = self.replicas.get_mut(shard).filter(|it| it.size().is_none());
            match replica.and_then(|it| it.count_page(self.turn.engine.as_ref())) {
                Some(cost) => spent += cost,
                None => drop(self.reporting.uncounted.remove(0)),
            }
        }
        while let Some(&shard) =
            self.reporting.unmeasured.last().filter(|_| spent < knobs::count_bytes())
        {
            let cost = match self.replicas.get_mut(&shard).and_then(Replica::counted) {
                Some((count, state)) => count.count_history(state, self.turn.engine.as_ref()),
                None => self.leaderless.count_page(shard, &self.turn),
            };
            match cost {
                Some(cost) => spent += cost,
                None => drop(self.reporting.unmeasured.pop()),
            }
        }
    }
}

impl Replica {
    fn report(&self) -> ReplicaReport {
        let has_state = matches!(self.condition, ReplicaState::Serving(_) | ReplicaState::Witness);
        ReplicaReport {
            shard: self.shard(),
            epoch: self.descriptor.epoch,
            is_leader: self.leads() && has_state,
            is_ready: has_state && self.incoming.is_none(),
            waiting_for: match self.members.waits_for.as_str() {
                "" if self.repeats_snapshot() => WAITING_FOR_ANOTHER_SNAPSHOT,
                what => what,
            }
            .to_owned(),
            size: self.size(),
            requests: self.load.requests,
            load_key: self.leads().then(|| self.load.split_key()).flatten(),
            snapshot_bytes: self
                .outgoing
                .values()
                .map(|it| it.window.sent_bytes)
                .max()
                .unwrap_or(0),
        }
    }

    /// The count of its keys, if that is complete and current, and the state that it describes.
    fn counted(&mut self) -> Option<(&mut SizeCount, &StateMachine)> {
        self.size()?;
        let ReplicaState::Serving(state_machine) = &self.condition else { return None };
        Some((self.size.as_mut()?, state_machine))
    }

    /// The cost of the page; `None` when the state cannot be read.
    fn count_page(&mut self, engine: &dyn atoll_storage::Engine) -> Option<u64> {
        let (count, state_machine) = self.current_count()?;
        count.count_page(state_machine, engine).ok()
    }
}
