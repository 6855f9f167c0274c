//! What must hold before an [`Action`] of the balancer is carried out.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Epoch, Failure, ShardId};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::catalog::operation::{Goal, Operation};
use atoll_cluster::descriptor::Descriptor;
use atoll_cluster::plan::members;
use atoll_cluster::report::has_silent_nodes;
use atoll_cluster::request::{ConfirmedMembers, ResponseBody};
use bytes::Bytes;

use super::pass::{Query, Request, Response};
use super::planner::OperationPlanner;
use crate::balance::{Action, SplitAt};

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
    pub fn queries(&self) -> Vec<Request> {
        match *self {
            Self::Change { shard, .. } | Self::Retire { shard, .. } => {
                vec![(shard, None, Query::Members)]
            }
            Self::Undo { shard, leader, .. } => vec![(shard, Some(leader), Query::Status)],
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
                confirmed(*shard, *epoch, responses)?;
                ActionStep::Commit(txn.clone())
            }
            &Self::Undo { shard, epoch, .. } => {
                let txn = undo(catalog, (shard, epoch), responses)?;
                txn.map_or(ActionStep::Skip, ActionStep::Commit)
            }
            &Self::Retire { shard, epoch, node } => {
                let members = confirmed(shard, epoch, responses)?;
                ActionStep::Send((shard, Some(node), Query::Retire(members)))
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

/// The group's confirmation of the members of `epoch`.
fn confirmed(
    id: ShardId,
    epoch: Epoch,
    responses: &[Response],
) -> Result<ConfirmedMembers, Failure> {
    match responses {
        [Ok(ResponseBody::Members(members))] if members.epoch == epoch => Ok(*members),
        [Ok(ResponseBody::Members(ConfirmedMembers { epoch: found, .. }))] => {
            let text = format!("shard {id} is at epoch {found}, the plan has epoch {epoch}");
            Err(Failure::new(Code::StaleEpoch, text))
        }
        [Err(failure)] => Err(failure.clone()),
        other => Err(Failure::new(Code::Internal, format!("a request for members got {other:?}"))),
    }
}

/// Plans to undo the change of this epoch, if the leader still waits for silent nodes.
fn undo(
    catalog: &Catalog,
    (shard, epoch): (ShardId, Epoch),
    responses: &[Response],
) -> Result<Option<TxnOp>, Failure> {
    let [Ok(ResponseBody::Status(leader))] = responses else { return Ok(None) };
    let is_current = catalog.live_shard(shard).is_some_and(|it| it.epoch == epoch);
    if !is_current || leader.epoch != epoch || !has_silent_nodes(&leader.waits_for) {
        return Ok(None);
    }
    atoll_base::cov_mark!("a change that waited for silent members was undone");
    members::restore(catalog, shard, &leader.members)
}

fn keyspace_of(catalog: &Catalog, shard: &Descriptor) -> Result<String, Failure> {
    let name = catalog.keyspace_name(shard.keyspace).map(str::to_owned);
    name.ok_or_else(|| Failure::new(Code::NotFound, format!("shard {} was dropped", shard.shard)))
}
