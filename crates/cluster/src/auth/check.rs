//! Checks that a caller has the right that the description of a request names.

use std::fmt;

use atoll_api::{
    Compare, DeleteOp, Guard, KeyEnd, Op, PutOp, Right, StepTarget, Target, TxnOp, TxnStep,
    stream_home,
};
use atoll_base::{Failure, injected_bug};
use bytes::Bytes;

use super::rights::is_internal;
use super::{Action, LeaseCheck, LeaseUse, Level, Rights};
use crate::description::{PartitionRight, RequestKeys, RequestRight};
use crate::reservation::Reservation;
use crate::{Catalog, LeaderlessRequest, RequestBody};

/// How much of a key a refusal shows.
const KEY_BYTES_SHOWN: usize = 64;

/// What a caller lacks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Denied {
    /// The role `root`.
    Root,
    /// This role, or `root`.
    Role(String),
    /// A permission.
    Keys {
        /// What the request does.
        action: Action,
        /// In which keyspace.
        keyspace: String,
        /// To which keys, as text.
        keys: String,
        /// As `keys`, but with only the beginning of each key. The node's log shows no whole keys.
        prefixes: String,
    },
    /// The request can't be decoded, for this reason, so its permissions can't be checked.
    Malformed(Failure),
    /// Any permission in this keyspace.
    Keyspace(String),
    /// A permission on the whole keyspace, or on all that depends on some leases.
    Lease(LeaseCheck),
    /// A permission on a protected subject, or on a stream that it feeds.
    Subject {
        /// `Read` to subscribe, `Write` to publish.
        action: Action,
        /// The subject, or a pattern.
        subject: String,
    },
}

/// Checks requests of one caller to one keyspace. Each method fails with what the caller lacks.
#[derive(Clone, Copy)]
pub struct Check<'a> {
    /// The caller's rights.
    pub rights: &'a Rights,
    /// The keyspace's name.
    pub keyspace: &'a str,
}

impl Check<'_> {
    /// Checks a request. `catalog` names the keyspaces of guards.
    pub fn request(self, body: &RequestBody, catalog: &Catalog) -> Result<(), Denied> {
        let request = body.describe();
        // The partitions of a stream are in a hidden keyspace. Users reach them by their
        // permissions on the stream, in the keyspace that they see.
        if self.rights.level() == Level::User
            && let Some((keyspace, stream)) = catalog.stream_in(self.keyspace)
        {
            return Check { keyspace, ..self }.partition(request.partition_right, stream, catalog);
        }
        match request.right {
            RequestRight::Root => self.root(),
            RequestRight::Anyone => Ok(()),
            RequestRight::Member => self.member(),
            RequestRight::Keys => self.request_keys(request.keys, catalog),
            RequestRight::ReadAll => self.all_keys(Action::Read),
            RequestRight::Compares(compares) => self.compares(compares),
            RequestRight::ShowLease(id) => self.lease(LeaseUse::Show, &Bytes::new(), id),
            RequestRight::RenewLeases(leases) => {
                self.leases(LeaseUse::RenewCopy, leases.iter().map(|id| (Bytes::new(), *id)))
            }
            RequestRight::ReadOrWrite(stream) => self.part_key(&stream_home(stream)),
            RequestRight::Reserve(reservation) => {
                self.member()?;
                reservation.ranges().try_for_each(|range| {
                    let check = |action| self.keys(action, &range.start, &range.key_end());
                    check(Action::Read).or_else(|_| check(Action::Write))
                })
            }
        }
    }

    /// Marks the keys of a reservation that the caller may not write.
    pub fn limit_reservation(self, reservation: &mut Reservation, catalog: &Catalog) {
        let may_write_all = match catalog.stream_in(self.keyspace) {
            Some((keyspace, stream)) => Check { keyspace, ..self }.stream(Action::Write, stream),
            None => self.all_keys(Action::Write),
        };
        if may_write_all.is_err() {
            reservation.set_apart(self.rights.ranges(Action::Write, self.keyspace));
        }
    }

    fn request_keys(self, keys: RequestKeys<'_>, catalog: &Catalog) -> Result<(), Denied> {
        match keys {
            RequestKeys::None => self.some_key(Action::Read),
            RequestKeys::Key(key) => self.key(Action::Read, key),
            RequestKeys::Range(start, end) => self.keys(Action::Read, start, end),
            RequestKeys::ShardRange(range) => {
                self.keys(Action::Read, &range.start, &range.key_end())
            }
            RequestKeys::Stream(stream) => self.stream(Action::Read, stream),
            RequestKeys::Command(op) => self.op(op, catalog).and_then(|()| self.attachments(op)),
            RequestKeys::Leaderless(request) => self.leaderless(request),
        }
    }

    fn op(self, op: &Op, catalog: &Catalog) -> Result<(), Denied> {
        let command = op.describe();
        self.guards(command.guards, catalog)?;
        match command.right {
            Right::Root => self.root().and_then(|()| self.all_keys(Action::Write)),
            Right::Member => self.member(),
            Right::Write => self.target(Action::Write, command.target),
            Right::ReadWrite => self.target(Action::ReadWrite, command.target),
            Right::Part(key) => {
                // Every step of a transaction over several shards needs a permission. Otherwise a
                // user without any could store empty intents, which block splits, or resolve the
                // transactions of others.
                if let Target::Part(part) = command.target {
                    self.txn(part)?;
                }
                self.part_key(key)
            }
            Right::RevokeLease(id) => self.lease(LeaseUse::Revoke, &Bytes::new(), id),
            Right::DeleteStream(stream) => self.delete_stream(stream, catalog),
        }
    }

    fn target(self, action: Action, target: Target<'_>) -> Result<(), Denied> {
        match target {
            Target::Shard => self.all_keys(action),
            Target::Put(PutOp { key, .. }) | Target::Name(key) => self.key(action, key),
            Target::Delete(delete) => self.keys(action, &delete.key, &delete.end),
            Target::Txn(txn) | Target::Part(txn) => self.user().and_then(|()| self.txn(txn)),
            Target::Stream(stream) => self.stream(action, stream),
        }
    }

    /// Checks a request to a partition by the permissions on its stream.
    fn partition(
        self,
        right: PartitionRight<'_>,
        stream: &Bytes,
        catalog: &Catalog,
    ) -> Result<(), Denied> {
        match right {
            PartitionRight::Root => self.root(),
            PartitionRight::Anyone => Ok(()),
            PartitionRight::Member => self.member(),
            PartitionRight::ReadSomeKey => self.some_key(Action::Read),
            PartitionRight::Read => self.stream(Action::Read, stream),
            PartitionRight::ReadWrite => self.stream(Action::ReadWrite, stream),
            PartitionRight::ReadOrWrite => self.part_key(stream),
            PartitionRight::Command(op) => self.partition_op(op, stream, catalog),
        }
    }

    fn partition_op(self, op: &Op, stream: &Bytes, catalog: &Catalog) -> Result<(), Denied> {
        let has_keys = |txn: &TxnOp| {
            !txn.compares.is_empty() || txn.any_step(|step| step.on_stream().is_none())
        };
        // The tokens of deliveries are serial numbers. If `Write` were enough, a user who may only
        // publish could acknowledge a worker's job, and so remove it undone.
        let consumes = |txn: &TxnOp| txn.any_step(|step| step.describe().needs_read);
        let command = op.describe();
        self.guards(command.guards, catalog)?;
        match (command.partition_right, command.target) {
            // A permission on the stream gives none on the keys of its hidden keyspace.
            (_, Target::Txn(txn) | Target::Part(txn)) if has_keys(txn) => self.root(),
            (Right::Write, Target::Txn(txn) | Target::Part(txn)) if consumes(txn) => {
                self.stream(Action::ReadWrite, stream)
            }
            (Right::Write, _) => self.stream(Action::Write, stream),
            (Right::ReadWrite, _) => self.stream(Action::ReadWrite, stream),
            (Right::Part(_), _) => self.part_key(stream),
            (Right::Root | Right::Member | Right::RevokeLease(_) | Right::DeleteStream(_), _) => {
                self.root()
            }
        }
    }

    /// A prepared guard delays the release of its lock, so it counts as a write.
    fn guards(self, guards: &[Guard], catalog: &Catalog) -> Result<(), Denied> {
        guards.iter().try_for_each(|guard| {
            let keyspace = catalog.keyspace_name(guard.keyspace).unwrap_or_default();
            Check { keyspace, ..self }.key(Action::Write, &guard.lock)
        })
    }

    /// Checks the key that routes a step of a transaction: the first one that its part reads or
    /// writes. Beyond that, a transaction is protected by the random id of its client.
    pub fn part_key(self, key: &[u8]) -> Result<(), Denied> {
        self.user()?;
        // A refusal names the lesser permission.
        self.key(Action::Write, key).or_else(|_| self.key(Action::Read, key))
    }

    /// Checks a request to a leaderless keyspace.
    pub fn leaderless(self, request: &LeaderlessRequest) -> Result<(), Denied> {
        let action = if request.op.is_write() { Action::Write } else { Action::Read };
        match &request.op.ranges()[..] {
            [] => self.all_keys(action),
            ranges => ranges.iter().try_for_each(|(start, end)| self.keys(action, start, end)),
        }
    }

    /// Checks the keys of a transaction, in both branches. Without keys it still needs a
    /// permission in the keyspace. See also [`Self::attachments`].
    pub fn txn(self, txn: &TxnOp) -> Result<(), Denied> {
        // Without the second check, a user without any role could write transactions without keys
        // to the log of any keyspace, even the catalog's.
        self.txn_keys(txn).and_then(|()| self.member())
    }

    fn txn_keys(self, txn: &TxnOp) -> Result<(), Denied> {
        self.compares(&txn.compares)?;
        let checked_steps =
            if injected_bug!(SecondBranchUnchecked) { txn.then.len() } else { usize::MAX };
        txn.own_steps().take(checked_steps).map(TxnStep::describe).try_for_each(|step| {
            let change = if step.needs_read { Action::ReadWrite } else { Action::Write };
            match step.target {
                StepTarget::Set(key) => self.key(change, key),
                StepTarget::Delete(delete) => self.keys(change, &delete.key, &delete.end),
                StepTarget::Range(query) => self.keys(Action::Read, &query.start, &query.end),
                StepTarget::Stream(step) => self.stream(change, step.stream()),
                StepTarget::Txn(inner) => self.txn_keys(inner),
            }
        })
    }

    fn compares(self, compares: &[Compare]) -> Result<(), Denied> {
        compares.iter().try_for_each(|compare| self.keys(Action::Read, &compare.key, &compare.end))
    }

    /// Checks the key of a put. See also [`Self::attachments`].
    pub fn put(self, put: &PutOp) -> Result<(), Denied> {
        self.key(if put.prev_kv { Action::ReadWrite } else { Action::Write }, &put.key)
    }

    /// Checks a deletion.
    pub fn delete(self, delete: &DeleteOp) -> Result<(), Denied> {
        let action = if delete.prev_kv { Action::ReadWrite } else { Action::Write };
        self.keys(action, &delete.key, &delete.end)
    }

    /// Checks an action on a stream. Its dead letters have the same permissions.
    pub fn stream(self, action: Action, name: &Bytes) -> Result<(), Denied> {
        self.key(action, &stream_home(name))
    }

    /// Checks the deletion of a stream. It also removes the stream's subjects.
    pub fn delete_stream(self, name: &Bytes, catalog: &Catalog) -> Result<(), Denied> {
        self.stream_subjects(name, &[], catalog.stream_subjects())
    }

    /// Checks a request that needs any permission in the keyspace.
    pub fn member(self) -> Result<(), Denied> {
        self.user()?;
        let found = self.some_key(Action::Read).or_else(|_| self.some_key(Action::Write));
        found.map_err(|_| Denied::Keyspace(self.keyspace.to_owned()))
    }

    /// Checks a request that needs `Read` or `Write` on any key of the keyspace.
    pub fn some_key(self, action: Action) -> Result<(), Denied> {
        self.user()?;
        if self.root().is_ok() || !self.rights.ranges(action, self.keyspace).is_empty() {
            return Ok(());
        }
        let keys = "any key".to_owned();
        let prefixes = keys.clone();
        Err(Denied::Keys { action, keyspace: self.keyspace.to_owned(), keys, prefixes })
    }

    /// Checks an action on one key.
    pub fn key(self, action: Action, key: &[u8]) -> Result<(), Denied> {
        self.keys(action, key, &KeyEnd::Single)
    }

    /// Checks an action on the whole keyspace.
    pub fn all_keys(self, action: Action) -> Result<(), Denied> {
        self.keys(action, b"", &KeyEnd::ToEnd)
    }

    /// Checks an action on a range.
    pub fn keys(self, action: Action, start: &[u8], end: &KeyEnd) -> Result<(), Denied> {
        if self.rights.allows(action, self.keyspace, start, end) {
            return Ok(());
        }
        if is_internal(self.keyspace) && self.rights.level() < Level::Root {
            return Err(Denied::Root);
        }
        let describe = |shown: fn(&[u8]) -> String| match end {
            KeyEnd::Single => format!("\"{}\"", shown(start)),
            KeyEnd::Until(end) => format!("[\"{}\", \"{}\")", shown(start), shown(end)),
            KeyEnd::ToEnd if start.is_empty() => "all keys".to_owned(),
            KeyEnd::ToEnd => format!("the keys from \"{}\"", shown(start)),
        };
        let keys = describe(shown);
        let prefixes = describe(atoll_base::secret::key_prefix);
        Err(Denied::Keys { action, keyspace: self.keyspace.to_owned(), keys, prefixes })
    }

    /// Checks a request that any user may make, except in Atoll's own keyspaces.
    pub fn user(self) -> Result<(), Denied> {
        if is_internal(self.keyspace) { self.root() } else { Ok(()) }
    }

    /// Refuses a request that can't be decoded, and names the cause. A request of `root` needs no
    /// check, so it passes, and its service reports the error.
    pub fn malformed(self, failure: Failure) -> Result<(), Denied> {
        self.root().map_err(|_| Denied::Malformed(failure))
    }

    /// Checks a request that needs the role `root`.
    pub fn root(self) -> Result<(), Denied> {
        // In the mode `observe` every caller passes, except for the management of users.
        if self.rights.level() > Level::User { Ok(()) } else { Err(Denied::Root) }
    }
}

fn shown(key: &[u8]) -> String {
    key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii().to_string()
}

impl Denied {
    /// Returns the same without whole keys.
    #[must_use]
    pub fn for_log(mut self) -> Self {
        if let Self::Keys { keys, prefixes, .. } = &mut self {
            keys.clone_from(prefixes);
        }
        self
    }
}

/// Continues a sentence that begins with the user.
impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, keyspace, keys) = match self {
            Self::Root => return f.write_str("does not have the role root"),
            Self::Malformed(failure) => {
                return write!(f, "sent a malformed request: {}", failure.message);
            }
            Self::Role(role) => return write!(f, "does not have the role {role}"),
            Self::Keyspace(keyspace) => {
                return write!(f, "has no permission in keyspace {}", shown(keyspace.as_bytes()));
            }
            Self::Subject { action, subject } => {
                return write!(f, "has no {} permission for subject {subject:?}", action.name());
            }
            Self::Keys { action, keyspace, keys, .. } => (*action, keyspace, keys.clone()),
            Self::Lease(LeaseCheck { usage, keyspace, leases }) => {
                let id = leases.first().map(|(_, id)| *id).unwrap_or_default();
                (usage.action(), keyspace, format!("the keys, locks or streams of lease {id}"))
            }
        };
        let action = action.name();
        let keyspace = shown(keyspace.as_bytes());
        write!(f, "has no {action} permission for {keys} in keyspace {keyspace}")
    }
}
