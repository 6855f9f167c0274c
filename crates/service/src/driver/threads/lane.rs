//! The thread of a lane.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use atoll_base::LaneId;
use atoll_cluster::scrub::ScrubResponse;
use atoll_cluster::{CallerId, ResponseBody, ShardResponse};
use atoll_node::{Lane, Output};
use atoll_transport::fatal::AbortOnPanic;
use atoll_wire::v1::StageTimes;

use super::running::Running;
use super::stages::StageTimer;
use super::traffic::TrafficLog;
use crate::driver::clock::Clock;
use crate::driver::mailbox::Taken;
use crate::driver::metrics::observe;
use crate::driver::node_context::NodeContext;
use crate::driver::work::{LogJob, MaintenanceJob};
use crate::mutex::lock;

/// Starts a thread that runs `lane` until its queue is closed and empty.
pub(crate) fn start(lane: Lane, id: LaneId, ctx: Arc<NodeContext>) -> std::io::Result<Running> {
    let name = format!("lane-{}-{id}", ctx.node);
    Running::start(name, move || run(lane, id, &ctx))
}

fn run(mut lane: Lane, id: LaneId, ctx: &NodeContext) {
    let _guard = AbortOnPanic("a lane");
    let (inputs, output) = (&mut Vec::new(), &mut Output::default());
    let mut traffic = TrafficLog::default();
    let mut timer = StageTimer::new(ctx.diagnostics.stage_time_min());
    loop {
        let timeout = lane.next_deadline().map(|at| at.since(ctx.now()));
        let taken = ctx.lanes.mailbox(id).take(inputs, timeout);
        ctx.pause.wait();
        if ctx.raft_counts.is_requested(id) {
            // The Raft counters go last, because they wake the waiting scrape.
            ctx.stream_stats.report(id, lane.streams());
            ctx.replica_stats.report(id, &lane.statuses(), lane.stored_counts());
            ctx.raft_counts.report(id, lane.counters());
        }
        match taken {
            Taken::Items(waited) => observe(&ctx.metrics.queue, waited),
            Taken::TimedOut => {}
            Taken::Nudged => continue,
            Taken::Closed => return,
        }
        let began = Instant::now();
        let waited = if let Taken::Items(waited) = taken { waited } else { Duration::ZERO };
        traffic.on_inputs(inputs, began.checked_sub(waited).unwrap_or(began));
        timer.on_inputs(inputs, waited, || *lock(&ctx.log_synced_at));
        let wall = Clock::wall();
        lane.step(ctx.clock.now(), wall, inputs, output);
        let stepped = Instant::now();
        if lane.apply() {
            observe(&ctx.metrics.apply, stepped.elapsed());
        }
        lane.serve(output);
        let turned = Instant::now();
        let took = turned - began;
        observe(&ctx.metrics.lane_turn, took);
        ctx.metrics.turns.inc();
        if let Some(partners) = lane.take_partners() {
            ctx.lanes.on_partners(id, partners, &ctx.links);
        }
        traffic.on_responses(&output.answers, turned, wall);
        complete_usage(&mut output.answers, &traffic, ctx);
        let stages = timer.on_output(output, took, turned);
        process_output(output, stages, id, ctx);
        observe(&ctx.metrics.lane_output, turned.elapsed());
    }
}

/// Adds to the lane's measurements what only the shell knows.
fn complete_usage(responses: &mut [ShardResponse], traffic: &TrafficLog, ctx: &NodeContext) {
    for response in responses {
        if let Ok(ResponseBody::Scrub(ScrubResponse::Usage(usage))) = &mut response.body {
            usage.capacity_bytes = ctx.disk_capacity.load(Relaxed);
            usage.traffic = usage.traffic.take().map(|_| traffic.recent(Clock::wall()));
        }
    }
}

/// Processes a turn's outputs in the order that `Output` requires. Responses go first: sending to
/// peers is slower, and a turn with responses rarely sends more than a commit index.
fn process_output(
    output: &mut Output,
    stages: Vec<(CallerId, StageTimes)>,
    lane: LaneId,
    ctx: &NodeContext,
) {
    if !output.answers.is_empty() {
        ctx.metrics.responses.inc_by(output.answers.len() as u64);
        for slow in ctx.origins.route(&mut output.answers, stages) {
            ctx.lanes.caller_gone(slow);
        }
        output.answers.clear();
    }
    for (to, mut messages) in std::mem::take(&mut output.messages) {
        ctx.snapshots.hold(to, &mut messages);
        ctx.links.send(to, messages);
    }
    if let Some(write) = output.write.take() {
        ctx.log.push(LogJob { lane, write });
    }
    for took in output.replicated.drain(..) {
        observe(&ctx.metrics.replicate, took);
    }
    if !output.catalog.is_empty() {
        ctx.on_catalog(std::mem::take(&mut output.catalog));
    }
    if !output.described.is_empty() {
        let described = std::mem::take(&mut output.described);
        ctx.lanes.describe(&ctx.catalog.with(|catalog| catalog.with_newer(described)));
    }
    if !output.dropped.is_empty() {
        ctx.on_dropped(lane, std::mem::take(&mut output.dropped));
    }
    if !output.leaders.is_empty() {
        ctx.on_leaders(std::mem::take(&mut output.leaders));
    }
    if !output.unsettled.is_empty() {
        ctx.unsettled.push(std::mem::take(&mut output.unsettled));
    }
    if !output.marks_to_sweep.is_empty() {
        ctx.marks_to_sweep.send_modify(|due| due.extend(output.marks_to_sweep.drain(..)));
    }
    if !output.in_sync.is_empty() {
        ctx.in_sync.push(std::mem::take(&mut output.in_sync));
    }
    if let Some(request) = output.persist.take() {
        ctx.maintenance.push(MaintenanceJob::Persist { lane, request });
    }
    if let Some(file) = output.replace_engine.take() {
        let file = ctx.damaged_file.get_or_init(|| file);
        let why = format!("the engine is damaged ({file}); the next start replaces it");
        ctx.fatal_error.send_replace(Some(why));
    }
    // The lane's log writes carry the same releases, and the log acts on those.
    output.release.clear();
}
