//! The properties of one gRPC method.

use atoll_cluster::auth::{Check, Denied};
use atoll_runtime::driver::CatalogView;
use bytes::Bytes;

/// The description of a path on the client port.
#[derive(Clone, Copy)]
pub struct Method {
    pub(crate) rule: Rule,
    pub(crate) length: Length,
    /// Whether its calls appear in the slow log, in metrics and in traces.
    pub(crate) is_recorded: bool,
    /// Whether its calls take the batched path. Only for a short unary method whose handler needs
    /// no `Login` while users are disabled.
    pub(crate) is_batched: bool,
}

/// Who may call a method.
#[derive(Clone, Copy)]
pub(crate) enum Rule {
    Public,
    /// Public, with one small message.
    Login,
    /// Any user; the session checks each request.
    Session,
    /// Checked once.
    Unary(Need),
    /// Checked again after each change of users.
    Stream(Need),
}

/// A check, by the input that it needs.
#[derive(Clone, Copy)]
pub(crate) enum Need {
    Caller(fn(&CheckInput<'_>) -> Result<(), Denied>),
    /// Also the first message.
    Message(fn(&CheckInput<'_>) -> Result<(), Denied>),
}

/// The input of a check.
pub(crate) struct CheckInput<'a> {
    /// The caller in the keyspace that etcd's services would use.
    pub(crate) etcd: Check<'a>,
    pub(crate) message: &'a Bytes,
    pub(crate) catalog: &'a CatalogView,
}

/// How long a call lasts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Length {
    Short,
    /// Its work takes long by its nature.
    Long,
    /// It waits for another client.
    Waits,
    /// It stays open for what other clients do, and each of its reads should be quick.
    Follows,
    /// As `Follows`, and its reads wait for messages.
    FollowsMessages,
    /// As `Follows`, and the list of clients shows the call as a watch.
    Watches,
}

impl Method {
    pub(super) fn new(rule: Rule) -> Self {
        Self { rule, length: Length::Short, is_recorded: true, is_batched: false }
    }

    pub(super) fn batched(self) -> Self {
        Self { is_batched: true, ..self }
    }

    pub(super) fn lasting(self, length: Length) -> Self {
        Self { length, ..self }
    }

    /// Whether a call can stay open until another client acts.
    pub(crate) fn depends_on_others(self) -> bool {
        match self.length {
            Length::Short | Length::Long => false,
            Length::Waits | Length::Follows | Length::FollowsMessages | Length::Watches => true,
        }
    }

    /// Whether a call can take the node's memory for as long as its client wants.
    pub(crate) fn stays_open(self) -> bool {
        self.depends_on_others() || matches!(self.rule, Rule::Stream(_) | Rule::Session)
    }

    /// Whether a call may wait for a lock or for messages.
    pub(crate) fn may_wait(self) -> bool {
        matches!(self.length, Length::Waits | Length::FollowsMessages)
    }

    /// Whether a call that takes long stays out of the slow log.
    pub(crate) fn may_take_long(self) -> bool {
        match self.length {
            Length::Short | Length::Follows | Length::FollowsMessages | Length::Watches => false,
            Length::Long | Length::Waits => true,
        }
    }
}
