//! A request that awaits its response.

use atoll_base::{Code, Failure, Time};
use atoll_cluster::{CallerId, ResponseBody, ShardRequest, ShardResponse};

/// The response address and deadline of an admitted request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRequest {
    pub(crate) origin: CallerId,
    pub(crate) id: u64,
    pub(crate) deadline: Time,
}

impl PendingRequest {
    pub(crate) fn of(request: &ShardRequest) -> Self {
        Self { origin: request.origin, id: request.id, deadline: request.deadline }
    }

    pub(crate) fn answer(self, body: Result<ResponseBody, Failure>) -> ShardResponse {
        ShardResponse { origin: self.origin, id: self.id, body }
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
