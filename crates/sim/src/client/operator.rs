//! The simulated operator. Like `atoll cluster` and `atoll keyspace`, it only writes the catalog:
//! it creates, replaces and drops keyspaces, changes the balancer's settings, and submits and cancels
//! operations. The [`controller`](super::controller) carries those out.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::{Compare, CompareTarget, KeyEnd, Op, PutOp, Relation, Reply, TxnOp, TxnStep};
use atoll_base::{ClusterFormat, NodeId, Rng, ShardId, Time, cov_mark};
use atoll_cluster::catalog::KeyspaceRecord;
use atoll_cluster::catalog::balance::{NodeMode, NodePolicy};
use atoll_cluster::catalog::operation::{Goal, MemberGoal};
use atoll_cluster::catalog::region::RegionPolicy;
use atoll_cluster::plan::operation;
use atoll_cluster::plan::operation::Submission;
use atoll_cluster::plan::{self, KeyspaceSpec, balance};
use atoll_cluster::report::{NodeReport, Reports};
use atoll_cluster::{Catalog, Consistency, Descriptor, Protocol, RequestBody, ResponseBody};
use atoll_controller::balance::replacement;
use atoll_raft::Role;
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::bootstrap::{founding, next_upgrade_step, register_node};
use super::goals::Goals;
use super::jobs::command;
use super::leaderless_user::LEADERLESS;
use super::range_user::{SCRATCH, USERS, key_of, locate};
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::copies::RESTORED;
use crate::check::placement;
use crate::mix::Focus;
use crate::script::{Change, Operating, Script};
use crate::shape::Shape;

/// The timeout of one step.
const STEP: Duration = Duration::from_secs(4);
/// The longest pause while there is more to do.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// The key that probes a new shard.
const SCRATCH_KEY: Bytes = Bytes::from_static(b"it works");
/// Keys that are put after each range user's key, so that the balancer can spread them.
const FILLER_KEYS: u8 = 20;
/// How long a change of members may wait for a node with a lasting fault before it is cancelled.
const PATIENCE: Duration = Duration::from_secs(2);
/// Operations that it has running at once.
const RUNNING_MAX: usize = 3;

/// The operator's pending request.
#[derive(Debug)]
pub(crate) enum Step {
    /// The catalog's first records.
    Bootstrap,
    /// A change of the catalog, and the new shard to probe after it.
    Commit(Option<ShardId>),
    /// The keys of one range user.
    Fill,
    /// A write to a shard that was just made, then a read of it.
    Write,
    Audit,
}

/// The operator.
pub(crate) struct Operator {
    requests: RequestSlots<Step>,
    rng: Rng,
    is_bootstrapped: bool,
    is_scripted: bool,
    /// The changes that a script lists, in their order; none without a list.
    listed: Option<VecDeque<(Time, Change)>>,
    drains: Vec<(Time, NodeId)>,
    /// A new shard whose members change before it has started.
    change_next: Option<ShardId>,
    /// The range users that have their filler keys.
    filled: u8,
    /// When it first saw that only the lasting fault is left.
    degraded_since: Option<Time>,
    /// Whether its last turn found nothing that it must do.
    is_done: bool,
}

impl Operator {
    pub(crate) fn new(number: u32, script: Option<&Script>, mut rng: Rng) -> Self {
        let listed = match script.map(|script| &script.operating) {
            Some(Operating::Listed(changes)) => Some(changes.iter().copied().collect()),
            Some(Operating::Absent) => Some(VecDeque::new()),
            Some(Operating::Random) | None => None,
        };
        Self {
            requests: RequestSlots::new(number, 1, rng.fork()),
            rng,
            is_bootstrapped: false,
            is_scripted: script.is_some(),
            listed,
            drains: script.and_then(|script| script.drains.clone()).unwrap_or_default(),
            change_next: None,
            filled: 0,
            degraded_since: None,
            is_done: false,
        }
    }

    fn send(&mut self, step: Step, shard: ShardId, body: RequestBody, ctx: &mut ClientContext<'_>) {
        self.requests.start_call(0, step, RetryingCall::new(shard, body, STEP).anonymous(), ctx);
    }

    fn write(&mut self, step: Step, shard: ShardId, txn: TxnOp, ctx: &mut ClientContext<'_>) {
        self.send(step, shard, command(Op::Txn(txn)), ctx);
    }

    /// Decides what to do now. The catalog may be stale, which compare-and-set detects.
    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        let (catalog, shell) = (ctx.record.catalog.clone(), ctx.shell);
        self.is_done = false;
        if !self.is_bootstrapped {
            return self.write(Step::Bootstrap, ShardId::SYSTEM, founding(ctx), ctx);
        } else if catalog.cluster().is_none() {
            return;
        } else if let Some(txn) = self.required(&catalog, ctx) {
            return self.write(Step::Commit(None), ShardId::SYSTEM, txn, ctx);
        }
        let resizes = shell.shape.reshapes && shell.mix.balances;
        if resizes && self.filled < USERS && !ctx.record.is_closing {
            let key = |n| [&key_of(self.filled)[..], &[b'~', n]].concat().into();
            let puts = (0..FILLER_KEYS).map(|n| put(key(n))).collect();
            let shard = locate(&key(0), ctx).expect("the keyspace exists").shard;
            return self.write(Step::Fill, shard, TxnOp { then: puts, ..TxnOp::default() }, ctx);
        }
        self.is_done = !ctx.record.is_closing || ctx.record.is_balanced;
        let txn = match self.rng.below(if shell.shape.reshapes { 60 } else { 12 }) {
            _ if ctx.record.is_closing => None,
            _ if ctx.record.is_degraded => self.cancel_stuck_change(&catalog, ctx.fabric.now()),
            30.. if resizes => self.change_target(&catalog),
            _ if self.listed.is_some() && (resizes || !shell.shape.reshapes) => {
                self.next_listed(&catalog, ctx)
            }
            _ if shell.mix.focus == Focus::Leaderless || self.change_next.is_some() => {
                self.operate(&catalog, ctx)
            }
            0..2 if !shell.shape.reshapes => return self.create_or_drop(&catalog, ctx),
            2 => register_node(&catalog, &shell.shape),
            3 if shell.mix.balances => balance::unpin(&catalog),
            4 if shell.mix.has_half_failures => self.change_policy(&catalog),
            // Commands leave the balancer some time.
            6.. if resizes => None,
            _ => self.operate(&catalog, ctx),
        };
        if let Some(txn) = txn {
            self.write(Step::Commit(None), ShardId::SYSTEM, txn, ctx);
        }
    }

    /// The next change that the run needs, whatever else the operator does.
    fn required(&mut self, catalog: &Catalog, ctx: &ClientContext<'_>) -> Option<TxnOp> {
        let (shape, mix, ms) = (&ctx.shell.shape, &ctx.shell.mix, Duration::from_millis);
        if let Some(txn) = next_upgrade(catalog, ctx) {
            return Some(txn);
        }
        // Most checkers follow shards that keep their ranges.
        let fixed = balance::update_keyspace(catalog, "default", |it| it.auto_split = false);
        let settings = balance::update_settings(catalog, |it| {
            // Nothing starts during the final checks.
            it.enabled = mix.balances && !ctx.record.is_balanced;
            (it.join_delay, it.replace_after) = (ms(300), ms(1_000));
            (it.split_after, it.merge_after) = (ms(100), ms(200));
            if mix.is_skewed {
                (it.rebalance_load, it.rebalance_size, it.rebalance_after) = (10, 1_000, ms(500));
            }
        });
        let due = self.drains.iter().filter(|(at, _)| *at <= ctx.fabric.now());
        let drains = due
            .map(|(_, id)| balance::update_node(catalog, *id, |it| it.mode = NodeMode::Draining));
        // Allowed by docs/operations.md: "If no other node can take a replica, the drain waits for a
        // node to join."
        let draining = catalog.nodes().map(|it| it.id).filter(|id| {
            ctx.record.is_closing && mix.has_half_failures && drain_lacks_target(catalog, *id)
        });
        let ended = draining.map(|id| {
            cov_mark!("exempt: a drain without a target was cancelled");
            balance::update_node(catalog, id, toggle_drain)
        });
        let changes = [fixed, settings].into_iter().chain(drains).chain(ended);
        if let Some(txn) = changes.flatten().flatten().next() {
            return Some(txn);
        }
        if catalog.keyspace(RESTORED).is_some() {
            let replacement = plan::rename_keyspaces(catalog, &[(RESTORED.into(), SCRATCH.into())]);
            return replacement.or_else(|_| plan::drop_keyspace(catalog, RESTORED)).ok();
        }
        let regions = mix.regions.next_change(catalog, ctx.fabric.now());
        if let Some(txn) = regions.filter(|_| !ctx.record.is_closing) {
            return Some(txn);
        }
        let is_missing = catalog.keyspace(LEADERLESS).is_none();
        if let Some(replicas) = mix.leaderless.filter(|_| is_missing) {
            let mut spec = KeyspaceSpec::new(LEADERLESS);
            (spec.protocol, spec.shards) = (Protocol::Leaderless, Some(1));
            spec.replicas = Some(replicas as u32);
            return Some(
                plan::create_keyspace(catalog, &spec).expect("there are enough nodes").txn,
            );
        }
        match catalog.keyspace(SCRATCH) {
            None if shape.reshapes => {
                let mut spec = KeyspaceSpec::new(SCRATCH);
                // An odd number that survives as much damage as the other shards.
                spec.replicas = Some((shape.replicas as u32 - 1) | 1);
                let is_split = !mix.balances && self.rng.chance(1, 2);
                spec.split_keys.extend(is_split.then(|| key_of(USERS / 2)));
                Some(create_scratch(spec, catalog, ctx).expect("there are enough nodes").txn)
            }
            // Allowed by docs/simulator.md: "Logs are damaged on no more nodes than a group
            // tolerates."
            Some(at) if ctx.record.is_closing && is_too_small(&at.record, shape) => {
                cov_mark!("exempt: a keyspace too small for the damage was dropped");
                plan::drop_keyspace(catalog, SCRATCH).ok()
            }
            // A node that was removed while it was down deletes its replicas when it joins again.
            _ => register_node(catalog, shape)
                .filter(|_| ctx.record.is_closing || mix.balances && self.listed.is_some()),
        }
    }

    /// Cancels an operation whose group has not followed its change of members for a while. All other
    /// operations continue beside the lasting fault.
    fn cancel_stuck_change(&mut self, catalog: &Catalog, now: Time) -> Option<TxnOp> {
        if now.since(*self.degraded_since.get_or_insert(now)) < PATIENCE {
            return None;
        }
        let mut running = catalog.balance().running();
        let stuck = running.find_map(|it| operation::changing_members(catalog, it.shard))?;
        // Allowed by docs/design/membership.md: "The leader then waits, names the silent nodes, and
        // the old group continues."
        cov_mark!("exempt: a change that waited beside a lasting fault was cancelled");
        operation::cancel(catalog, stuck.id).ok()?
    }

    /// Makes the balancer split the scratch keyspace, and then merge what it has split.
    fn change_target(&mut self, catalog: &Catalog) -> Option<TxnOp> {
        let (records, id) = (catalog.balance(), catalog.keyspace(SCRATCH)?.record.id);
        let shards: Vec<_> = catalog.shards_in(id, b"", None).collect();
        let target = match records.keyspace(id).target_shards {
            0 if shards.iter().all(|it| !records.shard(it.shard).is_mergeable) => {
                shards.len() as u32 + self.rng.range(1, 3) as u32
            }
            target if shards.len() >= target as usize || self.rng.chance(1, 100) => 0,
            target => target,
        };
        balance::update_keyspace(catalog, SCRATCH, |it| it.target_shards = target).ok()?
    }

    /// Begins or cancels a drain, or sets the replicas of a keyspace.
    fn change_policy(&mut self, catalog: &Catalog) -> Option<TxnOp> {
        if self.rng.chance(1, 2) {
            let nodes: Vec<NodeId> = catalog.nodes().map(|it| it.id).collect();
            return balance::update_node(catalog, *self.rng.pick(&nodes)?, toggle_drain).ok()?;
        }
        let (name, replicas) = (self.rng.pick(&["default", SCRATCH])?, self.rng.range(1, 6));
        plan::region::set_replicas(catalog, name, replicas as u32).ok()?
    }

    /// Submits a random operation, or cancels one.
    fn operate(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) -> Option<TxnOp> {
        let running: Vec<_> = catalog.balance().running().collect();
        if let Some(it) = self.rng.pick(&running).filter(|_| self.rng.chance(1, 12)) {
            ctx.fabric.trace_line(format_args!("operator: cancel {}", it.id));
            return operation::cancel(catalog, it.id).ok()?;
        }
        let unretired = ctx.record.unretired.take();
        let mut goals = Goals { catalog, ctx, rng: &mut self.rng, is_scripted: self.is_scripted };
        let first = self.change_next.take();
        let goal = unretired.and_then(|it| goals.of_return(it)).or_else(|| goals.choose(first));
        let wait = Duration::from_millis(*self.rng.pick(&[0, 500, 4_000])?);
        let goal = goal.filter(|_| running.len() < RUNNING_MAX)?;
        let mut txn = submit(catalog, &goal, wait, ctx)?;
        // The operator means the members that it has seen, not those of a later catalog.
        let keeps_sizes = ctx.shell.shape.damages_logs || self.is_scripted;
        if keeps_sizes && matches!(goal, Goal::Members(.., MemberGoal::Remove)) {
            require_unchanged(catalog, operation::shards(catalog, &goal), &mut txn);
        }
        Some(txn)
    }

    /// The next change of the script's list, unless it is too early for it.
    fn next_listed(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) -> Option<TxnOp> {
        let listed = self.listed.as_mut().filter(|_| catalog.balance().running().count() == 0)?;
        // A response may be lost, so the catalog decides whether a change was made.
        while listed.pop_front_if(|(_, change)| is_made(*change, catalog)).is_some() {}
        match listed.front().filter(|it| it.0 <= ctx.fabric.now())?.1 {
            Change::Members(node, shard, goal) => {
                submit(catalog, &Goal::Members(node, Some(shard), goal), Duration::ZERO, ctx)
            }
            Change::AddDirectly(node, shard) => {
                plan::members::add(catalog, shard, node, Role::Learner).ok()?
            }
            Change::Create | Change::Drop => {
                self.create_or_drop(catalog, ctx);
                None
            }
        }
    }

    fn create_or_drop(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        let is_restored = self.listed.is_none() && self.rng.chance(1, 2);
        if let Some(txn) = is_restored.then(|| restore_scratch(catalog)).flatten() {
            return self.write(Step::Commit(None), ShardId::SYSTEM, txn, ctx);
        }
        if let Ok(txn) = plan::drop_keyspace(catalog, SCRATCH) {
            return self.write(Step::Commit(None), ShardId::SYSTEM, txn, ctx);
        }
        let mut spec = KeyspaceSpec::new(SCRATCH);
        spec.replicas = Some(if self.rng.chance(1, 3) { 1 } else { 3 });
        spec.shards = Some(self.rng.range(1, 4) as u32);
        if let Some(planned) = create_scratch(spec, catalog, ctx) {
            let probed = planned.shards.iter().find(|d| d.contains(&SCRATCH_KEY)).map(|d| d.shard);
            self.change_next = probed.filter(|_| self.rng.chance(1, 3));
            let step = Step::Commit(probed.filter(|_| self.change_next.is_none()));
            self.write(step, ShardId::SYSTEM, planned.txn, ctx);
        }
    }

    fn answered(
        &mut self,
        step: Step,
        shard: ShardId,
        body: ResponseBody,
        ctx: &mut ClientContext<'_>,
    ) {
        let has_succeeded =
            matches!(body, ResponseBody::Command(Reply::Txn { succeeded: true, .. }));
        match (step, body) {
            (Step::Bootstrap, _) => {
                self.is_bootstrapped = true;
                ctx.fabric.trace_line(format_args!("the catalog is bootstrapped"));
            }
            (Step::Commit(Some(shard)), _) if has_succeeded => {
                let txn = TxnOp { then: vec![put(SCRATCH_KEY)], ..TxnOp::default() };
                self.write(Step::Write, shard, txn, ctx);
            }
            (Step::Fill, _) => self.filled += 1,
            (Step::Write, _) => {
                let consistency = Consistency::Linearizable;
                let body = RequestBody::Get { key: SCRATCH_KEY, at: None, consistency };
                self.send(Step::Audit, shard, body, ctx);
            }
            (Step::Audit, ResponseBody::Get { kv: None, .. }) => {
                let what = format!("shard {shard} lost what was written after it was made");
                ctx.record.report("durability", what);
            }
            _ => {}
        }
    }
}

impl Caller for Operator {
    type Job = Step;

    fn requests(&mut self) -> &mut RequestSlots<Step> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        let is_busy = !self.is_done
            || ctx.record.is_closing
            || self.listed.is_some()
            || self.change_next.is_some();
        let most = if is_busy { BUSY_PAUSE } else { ctx.shell.mix.operator_pause };
        let pause = Duration::from_millis(self.rng.range(1, most.as_millis() as u64));
        self.requests.set_timer(0, pause, ctx);
    }

    fn pending_work(&self) -> Option<String> {
        (!self.is_done).then(|| "the operator is not done".to_owned())
    }

    fn close(&mut self) {
        self.is_done = false;
    }

    fn settle(&mut self, outcome: SlotOutcome<Step>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(_) => self.next(ctx),
            SlotOutcome::Ended { job, shard, end: End::Answered(body), .. } => {
                ctx.record.is_catalog_stale = true;
                self.answered(job, shard, *body, ctx);
            }
            SlotOutcome::Ended { job, end, .. } => {
                ctx.fabric.trace_line(format_args!("operator: {job:?} ends with {end:?}"));
            }
        }
        if self.requests.is_free(0) {
            self.start(ctx);
        }
    }
}

/// The next step of an upgrade that is due. Every run ends at the newest format.
fn next_upgrade(catalog: &Catalog, ctx: &ClientContext<'_>) -> Option<TxnOp> {
    let planned = ctx.shell.mix.upgrade.as_ref()?.wanted(ctx.fabric.now());
    next_upgrade_step(catalog, if ctx.record.is_closing { ClusterFormat::NEWEST } else { planned })
}

fn toggle_drain(node: &mut NodePolicy) {
    node.mode = match node.mode {
        NodeMode::Automatic => NodeMode::Draining,
        NodeMode::Draining => NodeMode::Automatic,
        other => other,
    };
}

/// Whether the node drains, and has a replica for which all nodes together offer no place.
fn drain_lacks_target(catalog: &Catalog, node: NodeId) -> bool {
    if catalog.balance().node(node).mode != NodeMode::Draining {
        return false;
    }
    let all_up: Reports = catalog.nodes().map(|it| (it.id, NodeReport::default())).collect();
    catalog.descriptors().filter(|it| !it.dropped).any(|shard| {
        shard.role_of(node).is_some_and(Role::votes)
            && catalog.balance().move_of(shard.shard).is_none()
            && replacement(catalog, &all_up, shard, node).is_none()
    })
}

/// Whether the faults may have damaged more replicas of the scratch keyspace than it tolerates.
fn is_too_small(scratch: &KeyspaceRecord, shape: &Shape) -> bool {
    shape.damages_logs && !shape.reshapes && (scratch.replicas as usize) < shape.replicas
}

fn require_unchanged(catalog: &Catalog, shards: Vec<&Descriptor>, txn: &mut TxnOp) {
    for shard in shards {
        plan::txn::join(txn, plan::txn::unchanged_shard(catalog, shard.shard));
    }
}

/// Plans the keyspace into which a backup of the scratch keyspace with one replica is restored.
fn restore_scratch(catalog: &Catalog) -> Option<TxnOp> {
    let replaced = &catalog.keyspace(SCRATCH)?.record;
    let mut spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new(RESTORED) };
    let (min_in_sync, policy) = plan::Settings::of(catalog, SCRATCH).apply_to(&mut spec);
    let shards: Vec<_> = catalog.shards_in(replaced.id, b"", None).collect();
    spec.split_keys = shards.iter().skip(1).map(|it| it.start.clone()).collect();
    let policy = policy.unwrap_or_default();
    let kept = plan::create_with_copies_of(catalog, SCRATCH, &spec, min_in_sync, &policy).ok()?;
    let usual = || plan::region::create_keyspace(catalog, &spec, min_in_sync, &policy).ok();
    let mut txn = kept.or_else(|| Some(usual()?.txn))?;
    // The checker compares it with the members that the restore has seen.
    txn.compares.push(Compare {
        key: Bytes::new(),
        end: KeyEnd::ToEnd,
        target: CompareTarget::Mod(catalog.revision().next()),
        relation: Relation::Less,
    });
    Some(txn)
}

fn submit(
    catalog: &Catalog,
    goal: &Goal,
    wait: Duration,
    ctx: &mut ClientContext<'_>,
) -> Option<TxnOp> {
    ctx.fabric.trace_line(format_args!("operator: {goal}"));
    let Submission::Record(id, txn) = operation::submit(catalog, goal, wait).ok()? else {
        return None;
    };
    ctx.record.submitted = Some(id);
    Some(txn)
}

/// Plans the scratch keyspace with its replication protocol in this run, and with the region policy
/// if that is possible.
fn create_scratch(
    mut spec: KeyspaceSpec,
    catalog: &Catalog,
    ctx: &ClientContext<'_>,
) -> Option<plan::CreatePlan> {
    let primary_backup = ctx.shell.shape.primary_backup.filter(|_| !ctx.shell.mix.has_raft_scratch);
    if let Some(it) = primary_backup {
        (spec.protocol, spec.replicas) = (Protocol::PrimaryBackup, Some(it.replicas as u32));
    }
    let min_in_sync = primary_backup.map(|it| it.min_in_sync);
    let policies = [ctx.shell.mix.regions.policy(ctx.fabric.now()), RegionPolicy::NONE];
    policies
        .iter()
        .find_map(|it| plan::region::create_keyspace(catalog, &spec, min_in_sync, it).ok())
}

fn put(key: Bytes) -> TxnStep {
    TxnStep::Put(PutOp { value: key.clone(), key, ..PutOp::default() })
}

/// Whether the catalog reflects the change.
fn is_made(change: Change, catalog: &Catalog) -> bool {
    let holds = |node, shard, it| placement::holds(&Goal::Members(node, Some(shard), it), catalog);
    match change {
        Change::Members(node, shard, goal) => holds(node, shard, goal),
        Change::AddDirectly(node, shard) => holds(node, shard, MemberGoal::Add(Role::Learner)),
        Change::Create => catalog.keyspace(SCRATCH).is_some(),
        Change::Drop => catalog.keyspace(SCRATCH).is_none(),
    }
}
