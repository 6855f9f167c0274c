//! One call of a simulated client: its request, and the client library's [`Call`] that retries it.

use std::time::Duration;

use atoll_api::{CommandId, PartKey};
use atoll_base::{ClientId, Epoch, Failure, NodeId, Sequence, ShardId};
use atoll_cluster::call::Call;
use atoll_cluster::txn::Request;
use atoll_cluster::{RequestBody, ResponseBody};

/// A call to start.
#[derive(Debug)]
pub(crate) struct RetryingCall {
    pub(crate) shard: ShardId,
    /// The epoch at which the caller knows the shard; zero for any.
    pub(crate) epoch: Epoch,
    pub(crate) body: RequestBody,
    /// Counts from its start.
    pub(crate) timeout: Duration,
    /// The only node to ask; `None`: the leader.
    pub(crate) node: Option<NodeId>,
    /// If set, `shard` is looked up by this key for each attempt.
    pub(crate) key: Option<PartKey>,
    pub(crate) call: Call,
    /// Whether its user may lack the permission for it.
    pub(crate) may_be_denied: bool,
    /// Whether it has a guard whose lock may be in another shard.
    pub(crate) may_lack_lock: bool,
    /// Whether an attempt waits for the whole `timeout`.
    pub(crate) is_patient: bool,
    /// Whether it stands for a node's call to its own replica, which leads.
    pub(crate) is_local: bool,
}

/// How a call ended.
#[derive(Debug)]
pub(crate) enum End {
    /// Answered.
    Answered(Box<ResponseBody>),
    /// It had no effect.
    Refused(Failure),
    /// The outcome is unknown.
    Unknown(Failure),
}

impl End {
    pub(crate) fn into_result(self) -> Result<ResponseBody, Failure> {
        match self {
            Self::Answered(body) => Ok(*body),
            Self::Refused(failure) | Self::Unknown(failure) => Err(failure),
        }
    }
}

impl RetryingCall {
    /// A command gets an id, so that it happens once.
    pub(crate) fn new(shard: ShardId, body: RequestBody, timeout: Duration) -> Self {
        let call = match &body {
            RequestBody::Command(command) => Call::command(command),
            body => Call::of(body),
        };
        let (epoch, may_be_denied) = (Epoch::ZERO, false);
        Self {
            shard,
            epoch,
            body,
            timeout,
            node: None,
            key: None,
            call,
            may_be_denied,
            may_lack_lock: false,
            is_patient: false,
            is_local: false,
        }
    }

    /// A call of a transaction's coordinator.
    pub(crate) fn of_txn(Request { to, body, call, .. }: Request, timeout: Duration) -> Self {
        Self { key: Some(to), call, ..Self::new(ShardId::default(), body, timeout) }
    }

    /// The same call without a new id. It may happen twice.
    pub(crate) fn anonymous(self) -> Self {
        Self { call: Call::of(&self.body), ..self }
    }

    /// The same call under an id of the caller's, which acknowledges nothing.
    pub(crate) fn with_id(mut self, (client, sequence): (ClientId, Sequence)) -> Self {
        if let RequestBody::Command(command) = &mut self.body {
            command.id = Some(CommandId {
                client,
                sequence,
                first_unacknowledged: Sequence(1),
                checksum: None,
            });
        }
        self.anonymous()
    }

    /// The same call to this node only.
    pub(crate) fn to(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }
}
