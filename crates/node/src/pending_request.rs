//! A request that awaits its response.

use atoll_api::UserHash;
use atoll_base::{Code, Epoch, Failure, NodeId, Time};
use atoll_cluster::{CallerId, Descriptor, ResponseBody, ShardRequest, ShardResponse};

/// The response address, user and deadline of an admitted request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest {
    pub(crate) origin: CallerId,
    /// Known only for the read of a range.
    pub(crate) user: Option<UserHash>,
    pub(crate) id: u64,
    pub(crate) deadline: Time,
}

impl PendingRequest {
    pub(crate) fn of(request: &ShardRequest) -> Self {
        Self {
            origin: request.origin,
            user: request.body.reader(),
            id: request.id,
            deadline: request.deadline,
        }
    }

    pub(crate) fn answer(self, body: Result<ResponseBody, Failure>) -> ShardResponse {
        let (body, place) = ResponseBody::split_place(body);
        ShardResponse { origin: self.origin, id: self.id, body, place }
    }
}

pub(crate) fn limit(
    what: &str,
    unit: &str,
    has: u64,
    max: u64,
    setting: &str,
) -> Result<(), Failure> {
    if has <= max {
        return Ok(());
    }
    let text = format!("{what} has {has} {unit}, limit {max} ({setting})");
    Err(Failure::new(Code::TooLarge, text))
}

/// Refuses a retire request of `epoch` unless the descriptor is as new and omits `node`.
pub(crate) fn check_removed(known: &Descriptor, node: NodeId, epoch: Epoch) -> Result<(), Failure> {
    let (shard, is_member, known) = (known.shard, known.role_of(node).is_some(), known.epoch);
    if known < epoch {
        let text = format!("shard {shard} is at epoch {known} on node {node}, request has {epoch}");
        return Err(Failure::new(Code::StaleEpoch, text));
    }
    if is_member {
        let text = format!("node {node} is a member of shard {shard} at epoch {known}");
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    Ok(())
}
