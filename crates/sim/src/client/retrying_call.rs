//! One call of a simulated client: its request, and the client library's [`Call`] that retries it.

use atoll_base::{ClientId, Epoch, Failure, NodeId, Sequence, ShardId, Time};
use atoll_cluster::call::Call;
use atoll_cluster::txn::Request;
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_state_machine::{CommandId, PartKey};

/// A call to start.
#[derive(Debug)]
pub(crate) struct RetryingCall {
    pub(crate) shard: ShardId,
    /// The epoch at which the caller knows the shard; zero for any.
    pub(crate) epoch: Epoch,
    pub(crate) body: RequestBody,
    pub(crate) deadline: Time,
    /// The only node to ask; `None`: the leader.
    pub(crate) node: Option<NodeId>,
    /// If set, `shard` is looked up by this key for each attempt.
    pub(crate) key: Option<PartKey>,
    pub(crate) call: Call,
}

/// How a call ended.
#[derive(Debug)]
pub(crate) enum End {
    /// Answered.
    Answered(Box<ResponseBody>),
    /// It had no effect.
    Refused(Failure),
    /// The outcome is unknown.
    Unknown,
}

impl RetryingCall {
    /// A command gets an id, so that it happens once.
    pub(crate) fn new(shard: ShardId, body: RequestBody, deadline: Time) -> Self {
        let call = match &body {
            RequestBody::Command(command) => Call::command(command),
            body => Call::of(body),
        };
        Self { shard, epoch: Epoch::ZERO, body, deadline, node: None, key: None, call }
    }

    /// A call of a transaction's coordinator.
    pub(crate) fn of_txn(Request { to, body, call, .. }: Request, deadline: Time) -> Self {
        Self { key: Some(to), call, ..Self::new(ShardId::default(), body, deadline) }
    }

    /// The same call without a new id. It may happen twice.
    pub(crate) fn anonymous(self) -> Self {
        Self { call: Call::of(&self.body), ..self }
    }

    /// The same call under an id of the caller's, which acknowledges nothing.
    pub(crate) fn with_id(mut self, (client, sequence): (ClientId, Sequence)) -> Self {
        if let RequestBody::Command(command) = &mut self.body {
            command.id = Some(CommandId { client, sequence, first_unacknowledged: Sequence(1) });
        }
        self.anonymous()
    }

    /// The same call to this node only.
    pub(crate) fn to(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }
}
