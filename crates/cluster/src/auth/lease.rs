//! Who may use a lease.
//!
//! Using it needs a permission on all that depends on it: its keys, its locks, and the streams that
//! its workers consume. Another user than its owner may attach only what the owner may write, and
//! renew or revoke it while it is empty only with all of the owner's permissions to write.
//!
//! Only the shard knows the names and the owner, so for a caller without a permission on the whole
//! keyspace a check ends in a [`LeaseCheck`], which the gateway completes. That result must come
//! last: a check that it cuts short is never made.

use atoll_api::refusal::Refusal;
use atoll_api::{DeleteOp, Op, PutOp, Target, stream_home};
use atoll_base::{Code, Failure, LeaseId};
use bytes::Bytes;

use super::{Action, Check, Denied, Level};

/// Leases that are read for one request: as many as a shard has by default.
const LEASES_MAX: usize = 100_000;

/// A key of the shard that a lease is used in, or an empty one if the request has none, and its id.
pub type LeaseAt = (Bytes, LeaseId);

/// What a request does with a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseUse {
    /// Lists its keys.
    Show,
    /// Renews all of its copies.
    Renew,
    /// Renews its copy in one shard.
    RenewCopy,
    /// Makes a key, a lock request or a worker depend on it.
    Attach,
    /// Ends it.
    Revoke,
}

/// The rest of a check: the request is allowed if the caller may access all names of these leases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseCheck {
    /// What the request does.
    pub usage: LeaseUse,
    /// In which keyspace.
    pub keyspace: String,
    /// At least one lease.
    pub leases: Vec<LeaseAt>,
}

impl LeaseCheck {
    /// Returns the refusal for a user who has failed this check. It names the first lease.
    #[must_use]
    pub fn refusal<'a>(&'a self, user: &'a str) -> Refusal<'a> {
        let (action, lease) = (self.usage.action().name(), self.leases.first());
        let lease = lease.map_or(0, |(_, id)| id.0);
        Refusal::ForeignLease { user, action, lease, keyspace: &self.keyspace }
    }
}

impl LeaseUse {
    /// Returns the permission that it needs on the names of the lease.
    #[must_use]
    pub fn action(self) -> Action {
        if self == Self::Show { Action::Read } else { Action::Write }
    }
}

impl Check<'_> {
    /// Checks a use of leases.
    pub fn leases(
        self,
        usage: LeaseUse,
        leases: impl IntoIterator<Item = LeaseAt>,
    ) -> Result<(), Denied> {
        if usage == LeaseUse::Revoke { self.some_key(Action::Write) } else { self.member() }?;
        if self.rights.level() > Level::User || self.all_keys(usage.action()).is_ok() {
            return Ok(());
        }
        // Id 0 stands for no lease.
        match Vec::from_iter(leases.into_iter().filter(|(_, id)| id.0 != 0).take(LEASES_MAX + 1)) {
            leases if leases.len() > LEASES_MAX => {
                let text = format!("the request names more than {LEASES_MAX} leases, the limit");
                self.malformed(Failure::new(Code::TooLarge, text))
            }
            leases if leases.is_empty() => Ok(()),
            leases => {
                Err(Denied::Lease(LeaseCheck { usage, keyspace: self.keyspace.into(), leases }))
            }
        }
    }

    /// Checks a use of one lease in the shard of `key`.
    pub fn lease(self, usage: LeaseUse, key: &Bytes, id: LeaseId) -> Result<(), Denied> {
        self.leases(usage, [(key.clone(), id)])
    }

    /// Checks the leases that a command attaches something to.
    pub fn attachments(self, op: &Op) -> Result<(), Denied> {
        let (command, mut leases) = (op.describe(), Vec::new());
        let lease = command.lease.filter(|_| command.attaches_to_lease);
        match command.target {
            Target::Txn(txn) | Target::Part(txn) => txn.for_each_step(|step| {
                if let Some(id) = step.describe().lease {
                    leases.extend(step.first_key().map(|key| (key.clone(), id)));
                }
            }),
            Target::Put(PutOp { key, .. })
            | Target::Delete(DeleteOp { key, .. })
            | Target::Name(key) => {
                leases.extend(lease.map(|id| (key.clone(), id)));
            }
            Target::Stream(stream) => leases.extend(lease.map(|id| (stream_home(stream), id))),
            Target::Shard => leases.extend(lease.map(|id| (Bytes::new(), id))),
        }
        if leases.is_empty() { Ok(()) } else { self.leases(LeaseUse::Attach, leases) }
    }
}
