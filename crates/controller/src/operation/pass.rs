//! One attempt to plan a step. It stops at the first response that it lacks, and starts over when
//! that has arrived.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, LeaseId, NodeId, Role, ShardId, Time};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::balance::Move;
use atoll_cluster::catalog::operation::{Goal, Operation};
use atoll_cluster::descriptor::Descriptor;
use atoll_cluster::request::{ConfirmedMembers, Include, RequestBody, ResponseBody};
use atoll_cluster::{ReplicaStatus, plan};

use crate::balance::COPIES_PER_NODE_MAX;

/// How long a member may be unreachable: the connection to a restarted node opens with a delay.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a change waits for a node that does not respond, or does not delete its replica.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const LEASES_PER_PAGE: usize = 1000;

/// A request to one node's replica of a shard, or else to the shard's leader.
pub type Request = (ShardId, Option<NodeId>, Query);
/// Its response, or why there is none.
pub type Response = Result<ResponseBody, Failure>;

/// The requests that operations send; see [`RequestBody`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Query {
    /// The state of a replica.
    Status,
    /// The report of a lane.
    Report,
    /// The group's confirmation of its members.
    Members,
    /// The deletion of a replica.
    Retire(ConfirmedMembers),
    /// A page of lease ids.
    Leases(Option<LeaseId>),
    /// One lease.
    Lease(LeaseId),
}

impl Query {
    /// What to send.
    #[must_use]
    pub fn body(self) -> RequestBody {
        match self {
            Self::Status => RequestBody::Status,
            Self::Report => RequestBody::Report,
            Self::Members => RequestBody::Members(Vec::new()),
            Self::Retire(members) => RequestBody::Retire(members),
            Self::Leases(after) => RequestBody::Leases { after, limit: LEASES_PER_PAGE },
            Self::Lease(id) => RequestBody::Lease { id, keys: Include::No },
        }
    }
}

/// Why a pass yields no transaction.
pub(super) enum Stop {
    Ask(Vec<Request>),
    /// For something that ends within a limit.
    Retry(ShardId, String),
    /// For a step that has begun, with the error of a caller that stops waiting.
    Wait(ShardId, String, Failure),
    Fail(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Fail(failure)
    }
}

pub(super) type Planned<T> = Result<T, Stop>;

/// What a planner knows beyond the catalog.
#[derive(Default, Debug)]
pub(super) struct Memory {
    pub(super) responses: BTreeMap<Request, Response>,
    /// When each wait since the last step began.
    pub(super) timers: BTreeMap<&'static str, Time>,
    /// The operation's node did not respond for one shard; the others don't wait for it again.
    pub(super) is_down: bool,
    /// See [`OperationPlanner::mergeable`](super::OperationPlanner::mergeable).
    pub(super) is_mergeable: bool,
}

pub(super) struct Pass<'a> {
    pub(super) now: Time,
    pub(super) catalog: &'a Catalog,
    pub(super) memory: &'a mut Memory,
    /// The state after the step. Until there is one, only skipped shards change it.
    pub(super) operation: Operation,
}

impl Pass<'_> {
    pub(super) fn ask(&self, request: Request) -> Planned<&Response> {
        self.memory.responses.get(&request).ok_or_else(|| Stop::Ask(vec![request]))
    }

    /// Sends the requests at once.
    pub(super) fn ask_all(
        &self,
        requests: impl Iterator<Item = Request> + Clone,
    ) -> Planned<Vec<&Response>> {
        let missing = requests.clone().filter(|it| !self.memory.responses.contains_key(it));
        match missing.collect::<Vec<_>>() {
            missing if missing.is_empty() => requests.map(|it| self.ask(it)).collect(),
            missing => Err(Stop::Ask(missing)),
        }
    }

    /// The status of each replica that responds.
    pub(super) fn statuses(&self, replicas: &[(ShardId, NodeId)]) -> Planned<Vec<ReplicaStatus>> {
        let requests = replicas.iter().map(|&(shard, node)| (shard, Some(node), Query::Status));
        let statuses = self.ask_all(requests)?.into_iter().filter_map(|response| match response {
            Ok(ResponseBody::Status(status)) => Some(status.clone()),
            _ => None,
        });
        Ok(statuses.collect())
    }

    /// The group's confirmation of the descriptor's members, or what the group waits for.
    pub(super) fn confirm(&self, shard: &Descriptor) -> Planned<Result<ConfirmedMembers, String>> {
        match self.ask((shard.shard, None, Query::Members))? {
            Ok(ResponseBody::Members(it)) if it.epoch == shard.epoch => Ok(Ok(*it)),
            Ok(_) => Ok(Err(format!("waits for its leader to be at epoch {}", shard.epoch))),
            Err(it) if matches!(it.code, Code::Unauthenticated | Code::PermissionDenied) => {
                Err(it.clone().into())
            }
            Err(failure) => {
                let statuses = self.statuses(&replicas(shard))?;
                let waiting = statuses.iter().filter(|it| !it.waits_for.is_empty());
                let waiting = waiting.min_by_key(|it| it.leader != Some(it.node));
                Ok(Err(match waiting {
                    Some(status) => format!("waits for {}", status.waits_for),
                    None => format!("waits for its leader: {}", failure.message),
                }))
            }
        }
    }

    /// For how long the operation has waited for `what` since its last step.
    pub(super) fn waited(&mut self, what: &'static str) -> Duration {
        self.now.since(*self.memory.timers.entry(what).or_insert(self.now))
    }

    /// Waits for a step to become possible, or fails after [`Operation::wait`].
    pub(super) fn retry(&mut self, shard: ShardId, failure: Failure) -> Stop {
        if self.waited("step") >= self.operation.wait {
            return Stop::Fail(failure);
        }
        Stop::Retry(shard, failure.message)
    }

    /// Retries a plan that a split, merge or move has refused. A recorded change of members does so
    /// without a limit, because it may be half done.
    pub(super) fn unless_busy<T>(&mut self, planned: Result<T, Failure>) -> Planned<T> {
        let Operation { id, shard, ref goal, .. } = self.operation;
        let continues = id != 0 && matches!(goal, Goal::Members(..));
        planned.map_err(|failure| match failure.code {
            Code::Overloaded if continues => wait(shard, format!("waits: {}", failure.message)),
            Code::Overloaded => self.retry(shard, failure),
            _ => Stop::Fail(failure),
        })
    }

    /// Plans the first step of a move, or waits while its target receives as many replicas as it may
    /// (BALANCE-3).
    pub(super) fn start_move(
        &self,
        shard: &Descriptor,
        it: Move,
        role: Role,
    ) -> Planned<Result<Option<TxnOp>, Failure>> {
        let mut planned = plan::balance::start_move_as(self.catalog, shard, it, role);
        if let (Some(to), Ok(Some(txn))) = (it.to, &mut planned) {
            if plan::balance::copies_to(self.catalog, to) >= COPIES_PER_NODE_MAX {
                let text = format!("waits for other moves to node {to} (atoll cluster moves)");
                return Err(wait(shard.shard, text));
            }
            plan::balance::exclude_other_moves(self.catalog, to, txn);
        }
        Ok(planned)
    }

    /// Ends the operation together with its last change.
    pub(super) fn finish(&mut self, last: Option<TxnOp>) -> TxnOp {
        let mut txn = plan::operation::end(self.catalog, &mut self.operation, Ok(()));
        plan::txn::join(&mut txn, last.unwrap_or_default());
        txn
    }
}

pub(super) fn replicas(shard: &Descriptor) -> Vec<(ShardId, NodeId)> {
    shard.members.iter().map(|member| (shard.shard, member.node)).collect()
}

/// Waits for a step that has begun.
pub(super) fn wait(shard: ShardId, text: String) -> Stop {
    let late = format!(
        "shard {shard} {text}; the change continues in the background, repeat the command to keep \
         waiting"
    );
    Stop::Wait(shard, text, Failure::new(Code::DeadlineExceeded, late))
}

/// Refuses replicas that a drain would move away again.
pub(super) fn check_not_draining(catalog: &Catalog, node: NodeId) -> Result<(), Failure> {
    if catalog.balance().node(node).mode != atoll_cluster::catalog::balance::NodeMode::Draining {
        return Ok(());
    }
    let text = format!("node {node} is draining: run atoll cluster drain {node} --cancel first");
    Err(Failure::new(Code::PreconditionFailed, text))
}
