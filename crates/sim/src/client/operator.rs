//! The simulated operator: bootstraps the catalog, creates and drops keyspaces and moves replicas
//! during the workload.
//!
//! Like `atoll cluster` and `atoll keyspace`, it reads the catalog, runs the real planner, commits
//! the plan by compare-and-set, waits for the membership change, and retires removed replicas. It
//! also repeats old retire requests, which nodes must reject if they are stale.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, Incarnation, LogIndex, NodeId, Rng, ShardId, Time,
};
use atoll_cluster::catalog::{NodeRecord, Record};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{Catalog, Consistency, Descriptor, Protocol, RequestBody, ResponseBody};
use atoll_raft::{Member, Role};
use atoll_state_machine::{Command, KeyEnd, Op, PutOp, RangeQuery, Reply, TxnOp, TxnStep};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::balancing::{BalanceStep, Balancing};
use super::bootstrap::founding;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::reshaping::Poll;
use super::retrying_call::{End, RetryingCall};
use crate::script::{Change, Operating, Script};

/// The timeout of one step.
const STEP: Duration = Duration::from_secs(4);
/// The longest pause between two steps.
const PAUSE_MS: u64 = 600;
/// The keyspace that the operator creates and drops.
pub(crate) const SCRATCH: &str = "scratch";
/// Retire requests kept for repetition.
const ORDERS_MAX: usize = 16;
/// The key that probes a new shard.
const SCRATCH_KEY: &[u8] = b"it works";

/// The operator's pending request.
#[derive(Debug)]
pub(crate) enum Step {
    /// The catalog's first records.
    Bootstrap,
    /// A part of the balancer's round.
    Balance(BalanceStep),
    /// One page of the catalog.
    Read(Box<Catalog>),
    /// A catalog transaction, and what follows its success.
    Commit(Next),
    /// Waits until the group's members match the descriptor.
    Settle(Box<Descriptor>),
    /// A request to delete a replica.
    Retire(Order),
    /// The statuses of replicas that split or merge.
    Poll(Box<Poll>),
    /// A write to a shard that was just made, then a read of it.
    Write,
    Audit,
}

/// What follows a change of the catalog.
#[derive(Clone, Debug)]
pub(crate) enum Next {
    /// Nothing.
    Rest,
    /// Wait for the membership change.
    Settle(Box<Descriptor>),
    /// Probe a new shard.
    Try(ShardId),
    /// The members of a new shard are changed at once.
    Change(ShardId),
}

/// A retire request, valid when it was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    shard: ShardId,
    node: NodeId,
    epoch: Epoch,
    index: LogIndex,
}

/// The operator.
pub(crate) struct Operator {
    requests: RequestSlots<Step>,
    pub(super) rng: Rng,
    is_bootstrapped: bool,
    /// Replicas that must still be deleted.
    to_retire: BTreeMap<(ShardId, NodeId), Order>,
    /// Retire requests sent so far.
    given: Vec<Order>,
    /// Shards with a pending membership change, and the nodes to retire after it.
    unsettled: BTreeMap<ShardId, BTreeSet<NodeId>>,
    /// The shard to change next.
    change_next: Option<ShardId>,
    /// Once closed: no split or merge of the range workload is in progress.
    pub(super) has_finished_ranges: bool,
    /// Shards whose groups were seen with the described members.
    pub(super) started: BTreeSet<ShardId>,
    /// The changes that a script lists, in their order; none without a list.
    pub(super) listed: Option<VecDeque<(Time, Change)>>,
    /// Replicas are retired only at the end of the run.
    is_late: bool,
    /// Shards dropped for good.
    pub(crate) dropped: Vec<ShardId>,
    /// Steps that were made.
    pub(crate) steps: u64,
    pub(super) is_closing: bool,
    /// Set when it runs the balancer instead of making its own changes.
    pub(super) balancing: Option<Box<Balancing>>,
}

impl Operator {
    pub(crate) fn new(number: u32, script: Option<&Script>, mut rng: Rng) -> Self {
        let random = Operating::Random;
        let operating = script.map_or(&random, |script| &script.operating);
        let listed = match operating {
            Operating::Listed(changes) => Some(changes.iter().copied().collect()),
            Operating::Absent => Some(VecDeque::new()),
            Operating::Random => None,
        };
        Self {
            requests: RequestSlots::new(number, 1, rng.fork()),
            rng,
            is_bootstrapped: false,
            to_retire: BTreeMap::new(),
            given: Vec::new(),
            unsettled: BTreeMap::new(),
            change_next: None,
            has_finished_ranges: true,
            started: BTreeSet::new(),
            listed,
            is_late: script.is_some_and(|script| script.is_late),
            dropped: Vec::new(),
            steps: 0,
            is_closing: false,
            balancing: script.and_then(|script| script.drains.clone()).map(Balancing::new),
        }
    }

    pub(crate) fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.has_finished_ranges = !ctx.shell.shape.reshapes;
        self.requests.set_timer(0, Duration::from_millis(1), ctx);
    }

    /// Starts no new changes.
    pub(crate) fn close(&mut self) {
        self.is_closing = true;
    }

    /// Retires a replica again whose removal record was lost to log damage.
    pub(crate) fn order_again(&mut self, shard: ShardId, node: NodeId) {
        let given = self.given.iter().rev();
        if let Some(order) = given.copied().find(|o| (o.shard, o.node) == (shard, node)) {
            self.to_retire.entry((shard, node)).or_insert(order);
        }
    }

    /// Describes unfinished work, if any.
    pub(crate) fn pending_work(&self) -> Option<String> {
        let to_retire = self.to_retire.keys().next().map(|(shard, node)| {
            format!("node {node} did not delete its replica of shard {shard}")
        });
        let unsettled = self
            .unsettled
            .keys()
            .next()
            .map(|s| format!("shard {s} does not match its descriptor"));
        let busy = (!self.requests.is_idle()).then(|| "the operator is not done".to_owned());
        let initial = (!self.is_bootstrapped).then(|| "the catalog is not bootstrapped".to_owned());
        let balancing = self.is_balancing().then(|| "the balancer is not done".to_owned());
        let ranges =
            (!self.has_finished_ranges).then(|| "a split or merge does not end".to_owned());
        initial.or(balancing).or(to_retire).or(unsettled).or(ranges).or(busy)
    }

    pub(super) fn ask(&mut self, step: Step, retrying: RetryingCall, ctx: &mut ClientContext<'_>) {
        self.steps += 1;
        self.requests.start_call(0, step, retrying.anonymous(), ctx);
    }

    pub(super) fn retrying(
        shard: ShardId,
        body: RequestBody,
        ctx: &ClientContext<'_>,
    ) -> RetryingCall {
        RetryingCall::new(shard, body, ctx.fabric.now().after(STEP))
    }

    /// Decides what to do now.
    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        if !self.is_bootstrapped {
            let body = RequestBody::Command(Command::anonymous(Op::Txn(founding(ctx))));
            return self.ask(Step::Bootstrap, Self::retrying(ShardId::SYSTEM, body, ctx), ctx);
        }
        let to_retire = self.to_retire.values().next().copied();
        if let Some(order) =
            to_retire.filter(|_| self.is_closing || !self.is_late && self.rng.chance(1, 2))
        {
            return self.retire(order, ctx);
        }
        let stale = self.rng.pick(&self.given).copied();
        if let Some(order) = stale.filter(|_| !self.is_closing && self.rng.chance(1, 6)) {
            return self.retire(order, ctx);
        }
        if self.is_closing
            && self.unsettled.is_empty()
            && !self.is_balancing()
            && self.has_finished_ranges
        {
            return;
        }
        self.read(Box::default(), None, ctx);
    }

    pub(super) fn read(
        &mut self,
        catalog: Box<Catalog>,
        from: Option<Bytes>,
        ctx: &mut ClientContext<'_>,
    ) {
        let mut query = RangeQuery::new(from.unwrap_or_default(), KeyEnd::ToEnd);
        let is_paged = self.balancing.is_none() && !ctx.shell.shape.reshapes;
        query.limit = is_paged.then(|| self.rng.range(3, 40));

        let body = RequestBody::Range { query, consistency: Consistency::Linearizable };
        self.ask(Step::Read(catalog), Self::retrying(ShardId::SYSTEM, body, ctx), ctx);
    }

    fn retire(&mut self, order: Order, ctx: &mut ClientContext<'_>) {
        let Order { shard, node, epoch, index } = order;
        if self.given.len() == ORDERS_MAX {
            self.given.remove(0);
        }
        self.given.push(order);
        ctx.fabric.trace_line(format_args!("operator: {order:?}"));
        let retrying = Self::retrying(shard, RequestBody::Retire { epoch, index }, ctx);
        self.ask(Step::Retire(order), retrying.to(node), ctx);
    }

    fn ended(&mut self, step: Step, shard: ShardId, end: End, ctx: &mut ClientContext<'_>) {
        if let Step::Balance(step) = step {
            return self.on_balance_step(step, end, ctx);
        }
        if let Step::Poll(poll) = step {
            return self.poll(poll, end, ctx);
        }
        let body = match end {
            End::Answered(body) => *body,
            End::Refused(failure) => {
                ctx.fabric.trace_line(format_args!("operator: {step:?} is refused: {failure}"));
                if let Step::Retire(order) = step
                    && failure.code == Code::PreconditionFailed
                    && self.to_retire.remove(&(order.shard, order.node)).is_some()
                {
                    // A leader with an older descriptor added it again: the request needs the newer
                    // configuration.
                    self.unsettled.entry(order.shard).or_default().insert(order.node);
                }
                return;
            }
            End::Unknown => return,
        };
        match (step, body) {
            (Step::Bootstrap, ResponseBody::Command(Reply::Txn { .. })) => {
                self.is_bootstrapped = true;
                ctx.fabric.trace_line(format_args!("the catalog is bootstrapped"));
            }
            (Step::Read(mut catalog), ResponseBody::Range { page, .. }) => {
                for kv in &page.kvs {
                    if let Err(error) = catalog.put(&kv.key, &kv.value, kv.mod_revision) {
                        ctx.record.report("catalog", error.to_string());
                    }
                }
                match page.more {
                    // Pages may have different revisions; the compare-and-set detects that.
                    Some(next) => self.read(catalog, Some(next), ctx),
                    None => self.plan(&catalog, ctx),
                }
            }
            (Step::Commit(next), ResponseBody::Command(Reply::Txn { succeeded: true, .. })) => {
                self.committed(next, ctx);
            }
            (Step::Settle(descriptor), ResponseBody::Members { epoch, index }) => {
                self.settled(&descriptor, (epoch, index), ctx);
            }
            (Step::Retire(order), ResponseBody::Retired) => {
                ctx.fabric.trace_line(format_args!("operator: {order:?} succeeded"));
                self.to_retire.remove(&(order.shard, order.node));
            }
            (Step::Write, ResponseBody::Command(Reply::Put { .. })) => {
                let (key, consistency) = (scratch_key(), Consistency::Linearizable);
                let body = RequestBody::Get { key, at: None, consistency };
                self.ask(Step::Audit, Self::retrying(shard, body, ctx), ctx);
            }
            (Step::Audit, ResponseBody::Get { kv: None, .. }) => {
                let what = format!("shard {shard} lost what was written after it was made");
                ctx.record.report("durability", what);
            }
            _ => {}
        }
    }

    fn committed(&mut self, next: Next, ctx: &mut ClientContext<'_>) {
        match next {
            Next::Rest => {}
            Next::Settle(descriptor) => self.wait_for(descriptor, ctx),
            Next::Change(shard) => {
                self.change_next = Some(shard);
                self.read(Box::default(), None, ctx);
            }
            Next::Try(shard) => {
                let put = PutOp { key: scratch_key(), value: scratch_key(), ..PutOp::default() };
                let body = RequestBody::Command(Command::anonymous(Op::Put(put)));
                self.ask(Step::Write, Self::retrying(shard, body, ctx), ctx);
            }
        }
    }

    pub(super) fn wait_for(&mut self, descriptor: Box<Descriptor>, ctx: &mut ClientContext<'_>) {
        let shard = descriptor.shard;
        let members = descriptor.members.iter();
        let members = members.map(|m| Member { node: m.node, role: m.role }).collect();
        let retrying = Self::retrying(shard, RequestBody::Members(members), ctx);
        self.ask(Step::Settle(descriptor), retrying, ctx);
    }

    fn settled(
        &mut self,
        descriptor: &Descriptor,
        (epoch, index): (Epoch, LogIndex),
        ctx: &mut ClientContext<'_>,
    ) {
        let shard = descriptor.shard;
        ctx.fabric.trace_line(format_args!("shard {shard} has the members of epoch {epoch}"));
        self.started.insert(shard);
        let gone = self.unsettled.remove(&shard).unwrap_or_default();
        // Cancel the retirement of nodes that are members again.
        self.to_retire.retain(|(s, node), _| {
            *s != shard || !descriptor.members.iter().any(|m| m.node == *node)
        });
        let is_out = |node: &NodeId| descriptor.members.iter().all(|m| m.node != *node);
        let mut first = None;
        for node in gone.into_iter().filter(is_out) {
            let order = Order { shard, node, epoch, index };
            self.to_retire.insert((shard, node), order);
            first = first.or(Some(order));
        }
        // A delay lets the node be added again before it is retired.
        if let Some(order) = first.filter(|_| !self.is_late && self.rng.chance(2, 3)) {
            self.retire(order, ctx);
        }
    }

    pub(super) fn commit(&mut self, txn: TxnOp, next: Next, ctx: &mut ClientContext<'_>) {
        let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
        self.ask(Step::Commit(next), Self::retrying(ShardId::SYSTEM, body, ctx), ctx);
    }

    /// Chooses a change of the catalog as it was read.
    fn plan(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        if self.balancing.is_some() {
            return self.plan_balance(catalog, ctx);
        }
        self.note_dropped(catalog);
        ctx.record.catalog.clone_from(catalog);
        let reshapes = ctx.shell.shape.reshapes;
        if let Some(shard) = self.change_next.take().filter(|_| !self.is_closing) {
            return self.plan_members_of(shard, catalog, ctx);
        }
        if let Some(shard) = self.unsettled.keys().next().copied() {
            let is_scratch = !reshapes && !ctx.shell.workload_and_system().contains(&shard);
            match catalog.shard(shard).map(|at| &at.record.descriptor) {
                // A scratch shard may have too few replicas to survive the faults.
                Some(descriptor) if !descriptor.dropped && is_scratch && self.is_closing => {
                    return self.plan_keyspace(catalog, ctx);
                }
                Some(descriptor) if !descriptor.dropped => {
                    return self.wait_for(Box::new(descriptor.clone()), ctx);
                }
                _ => drop(self.unsettled.remove(&shard)),
            }
        }
        if reshapes {
            return self.plan_ranges(catalog, ctx);
        }
        if self.is_closing {
            return;
        }
        if self.listed.is_some() {
            return self.plan_listed(catalog, ctx);
        }
        match self.rng.below(12) {
            10..12 => self.plan_reshape(catalog, ctx),
            0..2 => self.plan_keyspace(catalog, ctx),
            2..4 => self.plan_node(catalog, ctx),
            _ => self.plan_members(catalog, ctx),
        }
    }

    fn note_dropped(&mut self, catalog: &Catalog) {
        self.dropped = catalog.descriptors().filter(|d| d.dropped).map(|d| d.shard).collect();
        let dropped = &self.dropped;
        self.to_retire.retain(|(shard, _), _| !dropped.contains(shard));
    }

    pub(super) fn plan_keyspace(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        if catalog.keyspace(SCRATCH).is_some() {
            if let Ok(txn) = plan::drop_keyspace(catalog, SCRATCH) {
                self.commit(txn, Next::Rest, ctx);
            }
            return;
        }
        let mut spec = KeyspaceSpec::new(SCRATCH);
        spec.replicas = Some(if self.rng.chance(1, 3) { 1 } else { 3 });
        spec.shards = Some(self.rng.range(1, 4) as u32);
        if let Ok(planned) = create_scratch(spec, catalog, ctx) {
            // Probe the shard that holds the scratch key.
            let holds = |d: &&Descriptor| d.contains(SCRATCH_KEY);
            let shard = planned.shards.iter().find(holds).map(|d| d.shard);
            let change_next = self.rng.chance(1, 3);
            let next = if change_next { Next::Change } else { Next::Try };
            let next = shard.map_or(Next::Rest, next);
            self.commit(planned.txn, next, ctx);
        }
    }

    /// Registers a spare node in the catalog.
    pub(super) fn plan_node(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        let missing = (1..=ctx.shell.shape.all_nodes() as u64)
            .map(NodeId)
            .find(|id| catalog.node(*id).is_none());
        let Some(id) = missing else { return self.plan_members(catalog, ctx) };
        let record = NodeRecord {
            id,
            incarnation: Incarnation(1),
            client_address: format!("{id}:1"),
            peer_address: format!("{id}:2"),
            http_address: String::new(),
            unknown: Bytes::new(),
        }
        .with_format(ClusterFormat::NEWEST);
        if let Ok(Some(txn)) = plan::members::put_node(catalog, &record) {
            self.commit(txn, Next::Rest, ctx);
        }
    }

    fn plan_members(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        let mut shards = ctx.shell.workload_and_system();
        if self.rng.chance(1, 4) {
            let scratch =
                catalog.descriptors().filter(|d| !d.dropped && !shards.contains(&d.shard));
            let scratch: Vec<ShardId> = scratch.map(|d| d.shard).collect();
            shards = if scratch.is_empty() { shards } else { scratch };
        }
        let Some(shard) = self.rng.pick(&shards).copied() else { return };
        self.plan_members_of(shard, catalog, ctx);
    }

    /// Makes one membership change. No group shrinks below its initial size, which the fault
    /// schedule relies on.
    pub(super) fn plan_members_of(
        &mut self,
        shard: ShardId,
        catalog: &Catalog,
        ctx: &mut ClientContext<'_>,
    ) {
        let Some(at) = catalog.shard(shard).filter(|at| !at.record.descriptor.dropped) else {
            return;
        };
        let members = &at.record.descriptor.members;
        let scratch = catalog.keyspace(SCRATCH).map(|at| &at.record);
        let scratch = scratch.filter(|keyspace| keyspace.id == at.record.descriptor.keyspace);
        let primary_backup = ctx.shell.shape.primary_backup.filter(|_| shard != ShardId::SYSTEM);
        let replicas = primary_backup.map_or(ctx.shell.shape.replicas, |it| it.replicas);
        let initial = scratch.map_or(replicas, |k| k.replicas as usize);
        let of = |role: Role| -> Vec<NodeId> {
            members.iter().filter(|m| m.role == role).map(|m| m.node).collect()
        };
        let (voters, learners, witnesses) = (of(Role::Voter), of(Role::Learner), of(Role::Witness));
        let strangers: Vec<NodeId> = catalog
            .nodes()
            .map(|n| n.id)
            .filter(|id| members.iter().all(|m| m.node != *id))
            .collect();
        let may_shrink = voters.len() > initial;
        let learner = self.rng.pick(&learners).copied();
        let witness = self.rng.pick(&witnesses).copied();
        let (planned, gone) = match (learner, self.rng.below(8)) {
            (Some(node), 0..4) => (plan::members::promote(catalog, shard, node), None),
            (Some(node), _) => (plan::members::remove(catalog, shard, node), Some(node)),
            (None, 0..3) if may_shrink => {
                let Some(node) = self.rng.pick(&voters).copied() else { return };
                (plan::members::remove(catalog, shard, node), Some(node))
            }
            (None, 5) => {
                let Some(node) = self.rng.pick(&voters).copied() else { return };
                (plan::members::prefer(catalog, shard, node), None)
            }
            _ => {
                let may_be = !ctx.shell.shape.damages_logs
                    && (scratch.is_none() || ctx.shell.shape.reshapes);
                let is_witness = self.rng.chance(1, 3) && may_be;
                if let Some(node) = witness.filter(|_| is_witness) {
                    let planned = plan::members::remove(catalog, shard, node);
                    return self.change(planned, Some(node), ctx);
                }
                let role = if is_witness { Role::Witness } else { Role::Learner };
                let Some(node) = self.rng.pick(&strangers).copied() else { return };
                (plan::members::add(catalog, shard, node, role), None)
            }
        };
        self.change(planned, gone, ctx);
    }

    /// Commits a membership change; `gone` is retired when it is complete.
    pub(super) fn change(
        &mut self,
        planned: Result<Option<TxnOp>, Failure>,
        gone: Option<NodeId>,
        ctx: &mut ClientContext<'_>,
    ) {
        let Ok(Some(txn)) = planned else { return };
        let Some(descriptor) = described(&txn) else { return };
        let shard = descriptor.shard;
        ctx.fabric.trace_line(format_args!("operator: shard {shard} to {:?}", descriptor.members));
        // The group must match the catalog whether or not the transaction succeeds.
        self.unsettled.entry(shard).or_default().extend(gone);
        self.commit(txn, Next::Settle(Box::new(descriptor)), ctx);
    }
}

impl Caller for Operator {
    type Job = Step;

    fn requests(&mut self) -> &mut RequestSlots<Step> {
        &mut self.requests
    }

    fn settle(&mut self, outcome: SlotOutcome<Step>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(_) => self.next(ctx),
            SlotOutcome::Ended { job, shard, end, .. } => self.ended(job, shard, end, ctx),
        }
        if self.requests.is_free(0) {
            let is_busy = self.is_balancing() || ctx.shell.shape.reshapes;
            let most = if self.is_closing || is_busy { 50 } else { PAUSE_MS };
            let rest = Duration::from_millis(self.rng.range(1, most));
            self.requests.set_timer(0, rest, ctx);
        }
    }
}

/// Plans the scratch keyspace with the run's replication protocol.
pub(super) fn create_scratch(
    mut spec: KeyspaceSpec,
    catalog: &Catalog,
    ctx: &ClientContext<'_>,
) -> Result<plan::CreatePlan, Failure> {
    match ctx.shell.shape.primary_backup {
        None => plan::create_keyspace(catalog, &spec),
        Some(it) => {
            (spec.protocol, spec.replicas) = (Protocol::PrimaryBackup, Some(it.replicas as u32));
            plan::in_sync::create_keyspace(catalog, &spec, it.min_in_sync)
        }
    }
}

fn scratch_key() -> Bytes {
    Bytes::from_static(SCRATCH_KEY)
}

/// The descriptor that a transaction writes.
fn described(txn: &TxnOp) -> Option<Descriptor> {
    txn.then.iter().find_map(|step| match step {
        TxnStep::Put(put) => match Record::decode(&put.key, &put.value) {
            Ok(Some(Record::Shard(record))) => Some(record.descriptor),
            _ => None,
        },
        _ => None,
    })
}
