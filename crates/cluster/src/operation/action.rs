//! What must hold before an [`Action`] of the balancer is carried out.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Epoch, Failure, LogIndex, NodeId, ShardId};
use bytes::Bytes;

use super::pass::{Query, Request, Response};
use super::planner::OperationPlanner;
use crate::balance::{Action, SplitAt};
use crate::catalog::Catalog;
use crate::catalog::operation::{Goal, Operation};
use crate::descriptor::Descriptor;
use crate::request::ResponseBody;

/// How an [`Action`] is carried out.
#[derive(Debug)]
pub enum ActionStep {
    /// Commit this on the catalog.
    Commit(TxnOp),
    /// Send this request.
    Send(Request),
    /// Run this planner to its end.
    Operate(Box<OperationPlanner>),
    /// The action does not apply any more.
    Skip,
}

impl Action {
    /// The requests whose responses [`Self::step`] needs.
    #[must_use]
    pub fn queries(&self, catalog: &Catalog) -> Vec<Request> {
        match *self {
            Self::Change { shard, .. } | Self::Retire { shard, .. } => {
                vec![(shard, None, Query::Members)]
            }
            Self::CancelAdd { shard, node, .. } => {
                let members = catalog.live_shard(shard).into_iter().flat_map(|it| &it.members);
                let others = members.filter(|it| it.node != node);
                others.map(|it| (shard, Some(it.node), Query::Status)).collect()
            }
            Self::Commit(_) | Self::Split { .. } | Self::Merge { .. } => Vec::new(),
        }
    }

    /// Decides what to do. `key_at_rank` is the key that a scan found for [`SplitAt::Rank`], and
    /// `wait` becomes the [`Operation::wait`] of a split or merge.
    ///
    /// # Errors
    /// When the group has not confirmed the members of the planned epoch, or the keyspace is gone.
    pub fn step(
        &self,
        catalog: &Catalog,
        responses: &[Response],
        key_at_rank: Option<Bytes>,
        wait: Duration,
    ) -> Result<ActionStep, Failure> {
        let planner = |goal| OperationPlanner::new(Operation::new(goal, wait));
        Ok(match self {
            Self::Commit(txn) => ActionStep::Commit(txn.clone()),
            Self::Change { shard, epoch, txn } => {
                confirmed_index(*shard, *epoch, responses)?;
                ActionStep::Commit(txn.clone())
            }
            Self::CancelAdd { node, txn, .. } if lacks_vote(*node, responses) => {
                ActionStep::Commit(txn.clone())
            }
            Self::CancelAdd { .. } => ActionStep::Skip,
            &Self::Retire { shard, epoch, node } => {
                let index = confirmed_index(shard, epoch, responses)?;
                ActionStep::Send((shard, Some(node), Query::Retire(epoch, index)))
            }
            Self::Split { shard, at } => {
                let keyspace = keyspace_of(catalog, shard)?;
                let is_unchanged = catalog.live_shard(shard.shard) == Some(shard)
                    && catalog.balance().keyspace(shard.keyspace).auto_split;
                let key = if let SplitAt::Key(key) = at { Some(key.clone()) } else { key_at_rank };
                let Some(key) = key.filter(|key| is_unchanged && *key > shard.start) else {
                    return Ok(ActionStep::Skip);
                };
                ActionStep::Operate(Box::new(planner(Goal::Split(keyspace, key)).mergeable()))
            }
            Self::Merge { right, .. } => {
                let goal = Goal::Merge(keyspace_of(catalog, right)?, right.start.clone());
                ActionStep::Operate(Box::new(planner(goal)))
            }
        })
    }
}

/// The index of the entry in which the group has committed the members of `epoch`.
fn confirmed_index(id: ShardId, epoch: Epoch, responses: &[Response]) -> Result<LogIndex, Failure> {
    match responses {
        [Ok(ResponseBody::Members { epoch: found, index })] if *found == epoch => Ok(*index),
        [Ok(ResponseBody::Members { epoch: found, .. })] => {
            let text = format!("shard {id} is at epoch {found}, the plan has epoch {epoch}");
            Err(Failure::new(Code::StaleEpoch, text))
        }
        [Err(failure)] => Err(failure.clone()),
        other => Err(Failure::new(Code::Internal, format!("a request for members got {other:?}"))),
    }
}

/// Whether the shard has a leader in whose configuration `node` does not vote.
fn lacks_vote(node: NodeId, responses: &[Response]) -> bool {
    let leaders = responses.iter().filter_map(|response| match response {
        Ok(ResponseBody::Status(it)) if it.state == "leader" => Some(it),
        _ => None,
    });
    let leader = leaders.max_by_key(|it| it.term);
    leader.is_some_and(|it| !it.members.iter().any(|m| m.node == node && m.role.votes()))
}

fn keyspace_of(catalog: &Catalog, shard: &Descriptor) -> Result<String, Failure> {
    let name = catalog.keyspace_name(shard.keyspace).map(str::to_owned);
    name.ok_or_else(|| Failure::new(Code::NotFound, format!("shard {} was dropped", shard.shard)))
}
