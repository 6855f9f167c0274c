//! How a request reaches a lane instead of a shard.

use atoll_base::ShardId;

/// The recipient of a request that is for a lane and not for a shard, such as
/// [`RequestBody::Report`](crate::RequestBody::Report).
/// The addresses from 0 to the number of lanes reach each lane once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneAddress(pub u16);

impl LaneAddress {
    /// Returns what stands for the address in [`ShardRequest::shard`](crate::ShardRequest::shard).
    #[must_use]
    pub fn to_shard_id(self) -> ShardId {
        // Consecutive ids belong to different lanes. Requests for shard 1 may be forwarded.
        ShardId(2 + u64::from(self.0))
    }
}
