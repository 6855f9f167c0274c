//! The thread of a lane.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_base::LaneId;
use atoll_node::{Input, Lane, Output};
use atoll_transport::fatal::AbortOnPanic;

use super::running::Running;
use crate::driver::clock::Clock;
use crate::driver::mailbox::Taken;
use crate::driver::metrics::observe;
use crate::driver::node_context::NodeContext;

/// Starts a thread that runs `lane` until its queue is closed and empty.
pub(crate) fn start(lane: Lane, id: LaneId, ctx: Arc<NodeContext>) -> std::io::Result<Running> {
    let name = format!("lane-{}-{id}", ctx.node);
    let runner = LaneRunner { lane, id, ctx, inputs: Vec::new(), output: Output::default() };
    Running::start(name, move || runner.run())
}

struct LaneRunner {
    lane: Lane,
    id: LaneId,
    ctx: Arc<NodeContext>,
    inputs: Vec<Input>,
    output: Output,
}

impl LaneRunner {
    fn run(mut self) {
        loop {
            let timeout = self.time_to_deadline();
            let mailbox = self.ctx.lanes.mailbox(self.id);
            let taken = mailbox.take(&mut self.inputs, timeout);
            self.ctx.pause.wait();
            if self.turn(taken) == Then::End {
                return;
            }
        }
    }

    /// The time until the lane's next deadline.
    fn time_to_deadline(&self) -> Option<Duration> {
        self.lane.next_deadline().map(|at| self.ctx.clock.until(at))
    }

    /// Runs one turn on the dequeued inputs.
    fn turn(&mut self, taken: Taken) -> Then {
        let _guard = AbortOnPanic("a lane");
        let Self { lane, id, ctx, inputs, output } = self;
        if ctx.raft_counts.is_requested(*id) {
            // The Raft counters go last, because they wake the waiting scrape.
            ctx.stream_stats.report(*id, lane.streams());
            ctx.replica_stats.report(*id, &lane.statuses());
            ctx.raft_counts.report(*id, lane.counters());
        }
        match taken {
            Taken::Items(waited) => observe(&ctx.metrics.queue, waited),
            Taken::TimedOut => {}
            Taken::Nudged => return Then::GoOn,
            Taken::Closed => return Then::End,
        }
        let began = Instant::now();
        lane.step(ctx.clock.now(), Clock::wall(), inputs, output);
        let stepped = Instant::now();
        if lane.apply() {
            observe(&ctx.metrics.apply, stepped.elapsed());
        }
        lane.serve(output);
        let turned = Instant::now();
        observe(&ctx.metrics.lane_turn, turned - began);
        ctx.metrics.turns.inc();
        process_output(output, *id, ctx);
        observe(&ctx.metrics.lane_output, turned.elapsed());
        Then::GoOn
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Then {
    GoOn,
    End,
}

/// Processes a turn's outputs in the order that `Output` requires. Responses go first: sending to
/// peers is slower, and a turn with responses rarely sends more than a commit index.
fn process_output(output: &mut Output, lane: LaneId, ctx: &NodeContext) {
    if !output.answers.is_empty() {
        ctx.metrics.responses.inc_by(output.answers.len() as u64);
        for slow in ctx.origins.route(&mut output.answers) {
            ctx.lanes.caller_gone(slow);
        }
        output.answers.clear();
    }
    for (to, messages) in std::mem::take(&mut output.messages) {
        ctx.links.send(to, messages);
    }
    if let Some(write) = output.write.take() {
        ctx.log.write(lane, write);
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
    if !output.in_sync.is_empty() {
        ctx.in_sync.push(std::mem::take(&mut output.in_sync));
    }
    if let Some(request) = output.persist.take() {
        ctx.maintenance.persist(lane, request);
    }
    if let Some(file) = output.replace_engine.take() {
        let file = ctx.damaged_file.get_or_init(|| file);
        let why = format!("the engine is damaged ({file}); the next start replaces it");
        ctx.fatal_error.send_replace(Some(why));
    }
    // The lane's log writes carry the same releases, and the log acts on those.
    output.release.clear();
}
