//! A request that awaits its response.

use atoll_api::{CommandId, UserHash};
use atoll_base::{Code, Epoch, Failure, NodeId, Time};
use atoll_cluster::{CallerId, Descriptor, RequestBody, ResponseBody, ShardRequest, ShardResponse};

/// The response address, user and deadline of an admitted request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest {
    pub(crate) origin: CallerId,
    /// Known only for the read of a range.
    pub(crate) user: Option<UserHash>,
    /// The [`hash_of`] its command id.
    pub(crate) command: Option<u32>,
    pub(crate) id: u64,
    pub(crate) deadline: Time,
}

impl PendingRequest {
    pub(crate) fn of(request: &ShardRequest) -> Self {
        Self {
            origin: request.origin,
            user: request.body.reader(),
            command: if let RequestBody::Command(it) = &request.body {
                it.id.as_ref().map(hash_of)
            } else {
                None
            },
            id: request.id,
            deadline: request.deadline,
        }
    }

    pub(crate) fn answer(self, body: Result<ResponseBody, Failure>) -> ShardResponse {
        let (body, place) = ResponseBody::split_place(body);
        ShardResponse { origin: self.origin, id: self.id, body, place }
    }
}

/// Stands for a command id in little space. A collision only makes a caller retry.
pub(crate) fn hash_of(id: &CommandId) -> u32 {
    let client = id.client.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    (client ^ id.sequence.0) as u32
}

pub(crate) fn limit(
    what: &str,
    unit: &str,
    has: u64,
    max: u64,
    setting: &str,
) -> Result<(), Failure> {
    if has <= if atoll_base::injected_bug!(LimitInWrongUnit) { max >> 20 } else { max } {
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
