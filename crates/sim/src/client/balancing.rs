//! The operator as the balancer: runs the real planner on reports that it collects over the
//! simulated network. At random it loses the planner with its remaining actions, as a change of
//! the catalog's leader does.

use std::time::Duration;

use atoll_base::{NodeId, ShardId, Time};
use atoll_cluster::balance::{Action, NodeMode, NodeReport, Planner, Reports};
use atoll_cluster::plan::balance;
use atoll_cluster::{Catalog, RequestBody, ResponseBody};
use atoll_state_machine::{Command, Op, TxnOp};

use super::ClientContext;
use super::operator::{Next, Operator, Step};
use super::retrying_call::{End, RetryingCall};
use crate::check::placement::Placement;

const TIMEOUT: Duration = Duration::from_millis(200);
const JOIN_DELAY: Duration = Duration::from_millis(300);
const REPLACE_AFTER: Duration = Duration::from_secs(1);

/// What the balancer is waiting for.
#[derive(Debug)]
pub(crate) enum BalanceStep {
    /// The next lane's report of a node.
    Report(NodeId, NodeReport),
    /// The group's confirmation of its members.
    Confirm(Box<Action>),
    /// The end of an action.
    Execute,
}

/// The state of the balancer.
#[derive(Default)]
pub(super) struct Balancing {
    drains: Vec<(Time, NodeId)>,
    planner: Planner,
    catalog: Catalog,
    reports: Reports,
    actions: Vec<Action>,
    placement: Placement,
    /// After the faults, a round with all nodes found nothing to do.
    is_done: bool,
}

impl Balancing {
    pub(super) fn new(drains: Vec<(Time, NodeId)>) -> Box<Self> {
        Box::new(Self { drains, ..Self::default() })
    }
}

impl Operator {
    pub(super) fn is_balancing(&self) -> bool {
        self.balancing.as_ref().is_some_and(|it| !it.is_done)
    }

    fn state(&mut self) -> &mut Balancing {
        self.balancing.get_or_insert_default()
    }

    /// Makes a change that the script asks for, or else begins a round.
    pub(super) fn plan_balance(&mut self, catalog: &Catalog, ctx: &mut ClientContext<'_>) {
        let settings = balance::update_settings(catalog, |it| {
            (it.join_delay, it.replace_after) = (JOIN_DELAY, REPLACE_AFTER);
        });
        let due = self.state().drains.iter().filter(|(at, _)| *at <= ctx.fabric.now());
        let drains = due
            .map(|(_, id)| balance::update_node(catalog, *id, |it| it.mode = NodeMode::Draining));
        if let Some(txn) = [settings].into_iter().chain(drains).flatten().flatten().next() {
            return self.commit(txn, Next::Rest, ctx);
        }
        if catalog.nodes().count() < ctx.shell.shape.all_nodes() {
            return self.plan_node(catalog, ctx);
        }
        let state = self.state();
        if let Err(violation) = state.placement.observe(catalog) {
            ctx.record.report("placement", violation);
        }
        (state.catalog, state.reports) = (catalog.clone(), Reports::new());
        self.collect(NodeId(1), NodeReport::default(), ctx);
    }

    /// Requests the next report, or plans when all nodes were queried.
    fn collect(&mut self, node: NodeId, report: NodeReport, ctx: &mut ClientContext<'_>) {
        let (now, is_closing) = (ctx.fabric.now(), self.is_closing);
        let state = self.state();
        if state.catalog.node(node).is_none() {
            state.actions = state.planner.plan(now, &state.catalog, &state.reports);
            let is_idle =
                state.actions.is_empty() && Placement::is_final(&state.catalog, &state.reports);
            state.is_done = is_closing && is_idle;
            return self.next_action(ctx);
        }
        let Some(lane) = report.next_lane() else {
            state.reports.insert(node, report);
            return self.collect(NodeId(node.0 + 1), NodeReport::default(), ctx);
        };
        let retrying = RetryingCall::new(lane, RequestBody::Report, now.after(TIMEOUT)).to(node);
        self.ask(Step::Balance(BalanceStep::Report(node, report)), retrying, ctx);
    }

    fn next_action(&mut self, ctx: &mut ClientContext<'_>) {
        let Some(action) = self.state().actions.pop() else { return };
        if !self.is_closing && self.rng.chance(1, 10) {
            self.state().planner = Planner::default();
            return;
        }
        ctx.fabric.trace_line(format_args!("balancer: {action:?}"));
        match action {
            Action::Commit(txn) => self.commit_action(txn, ctx),
            Action::Change { shard, .. } | Action::Retire { shard, .. } => {
                let deadline = ctx.fabric.now().after(TIMEOUT);
                let retrying = RetryingCall::new(shard, RequestBody::Members(Vec::new()), deadline);
                self.ask(Step::Balance(BalanceStep::Confirm(Box::new(action))), retrying, ctx);
            }
            // Only commands add a member without a move, and this operator runs none.
            Action::CancelAdd { .. } => self.next_action(ctx),
            Action::Split { .. } | Action::Merge { .. } => {
                ctx.record.report("placement", format!("{action:?} is below every limit"));
            }
        }
    }

    fn commit_action(&mut self, txn: TxnOp, ctx: &mut ClientContext<'_>) {
        let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
        let retrying = Self::retrying(ShardId::SYSTEM, body, ctx);
        self.ask(Step::Balance(BalanceStep::Execute), retrying, ctx);
    }

    pub(super) fn on_balance_step(
        &mut self,
        step: BalanceStep,
        end: End,
        ctx: &mut ClientContext<'_>,
    ) {
        let response = match end {
            End::Answered(body) => Some(*body),
            End::Refused(_) | End::Unknown => None,
        };
        match (step, response) {
            (BalanceStep::Report(node, mut report), Some(ResponseBody::Report(lane))) => {
                report.add(lane);
                self.collect(node, report, ctx);
            }
            (BalanceStep::Report(node, _), _) => {
                self.collect(NodeId(node.0 + 1), NodeReport::default(), ctx);
            }
            (BalanceStep::Confirm(action), Some(ResponseBody::Members { epoch: found, index })) => {
                match *action {
                    Action::Change { epoch, txn, .. } if epoch == found => {
                        self.commit_action(txn, ctx)
                    }
                    Action::Retire { shard, epoch, node } if epoch == found => {
                        let body = RequestBody::Retire { epoch, index };
                        let retrying =
                            RetryingCall::new(shard, body, ctx.fabric.now().after(TIMEOUT));
                        self.ask(Step::Balance(BalanceStep::Execute), retrying.to(node), ctx);
                    }
                    _ => self.next_action(ctx),
                }
            }
            _ => self.next_action(ctx),
        }
    }
}
