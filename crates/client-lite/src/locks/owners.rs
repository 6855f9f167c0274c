//! Who holds a lock: the owners of leases, and the locks of etcd's clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::{
    Busy, Command, CommandId, KeyValue, LeaseOp, LeaseOwner, ListedLock, LockHolder, LockInfo,
    Mode, Op, Owner, PartKey, Reply, Token,
};
use atoll_base::{Failure, LeaseId};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// Keys that one search for the locks of etcd's clients reads.
const SEARCHED_KEYS_MAX: u64 = 10_000;
/// As in the list of Atoll's own locks.
const WAITERS_MAX: usize = 100;

/// A lock or election of etcd's clients: the keys `NAME/LEASE`, of which the oldest holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct EtcdLock {
    /// Its state. The holder's token is the revision that created its key.
    pub lock: ListedLock,
    /// The holder's key, for [`Keyspace::lease_owners`].
    pub key: Bytes,
}

/// The result of [`Keyspace::etcd_locks`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct EtcdLocks {
    /// In the order of their names.
    pub locks: Vec<EtcdLock>,
    /// Whether all keys of the range were searched.
    pub is_complete: bool,
}

impl Keyspace {
    /// Returns the owners of the sessions that hold the lock `name`, or of the lease to which the
    /// key `name` is attached. Leases of nodes, and those from before format 4, have none.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(keyspace: atoll_client_lite::Keyspace) -> Result<(), atoll_client_lite::Failure> {
    /// for owner in keyspace.lease_owners(&"report".into()).await? {
    ///     println!("{} at {}, for {:?}", owner.user, owner.host, owner.age);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lease_owners(&self, name: &Bytes) -> Result<Vec<LeaseOwner>, Failure> {
        let dest = Where::Key { keyspace: self.target(), key: name };
        let body = RequestBody::LeaseOwners { name: name.clone() };
        match self.inner().read(dest, body, self.deadline()).await?.1 {
            ResponseBody::LeaseOwners(owners) => Ok(owners),
            other => Err(unexpected("a request for owners", &other)),
        }
    }

    /// Finds the locks and elections of etcd's clients among the first 10,000 of `keys`.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn etcd_locks(&self, keys: Keys) -> Result<EtcdLocks, Failure> {
        let mut scan = self.scan(keys).shard_by_shard().keys_only().limit(SEARCHED_KEYS_MAX);
        let (mut queues, mut count) = (BTreeMap::<Bytes, Vec<_>>::new(), 0);
        while let Some(KeyValue { key, lease, create_revision, .. }) = scan.next().await? {
            count += 1;
            let Some(lease) = lease else { continue };
            if let Some(name) = key.strip_suffix(format!("/{:x}", lease.0).as_bytes()) {
                // Copies, because a key shares its buffer with its page.
                let entry = (Token(create_revision.0), lease, Bytes::copy_from_slice(&key));
                queues.entry(Bytes::copy_from_slice(name)).or_default().push(entry);
            }
        }
        let locks = queues.into_iter().filter_map(|(name, queue)| etcd_lock(name, queue));
        Ok(EtcdLocks { locks: locks.collect(), is_complete: count < SEARCHED_KEYS_MAX })
    }

    /// For gateways: the leases, streams and semaphores that this handle creates belong to `owner`.
    /// Nodes believe that only of other nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn owned_by(mut self, owner: Option<Owner>) -> Self {
        self.owner = owner.map(Arc::new);
        self
    }

    /// Grants a lease in the shard of `home`, or revokes all of its copies.
    pub(crate) async fn send_lease_op(
        &self,
        home: &PartKey,
        command: (Option<CommandId>, LeaseOp),
    ) -> Result<Reply, Failure> {
        match command.1 {
            LeaseOp::Revoke { .. } => {
                self.inner().lease_command(home, command, self.deadline()).await
            }
            _ => self.send_grant(home, command, self.deadline()).await,
        }
    }

    pub(crate) async fn send_grant(
        &self,
        at: &PartKey,
        (id, op): (Option<CommandId>, LeaseOp),
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let op = self.with_owner(Op::Lease(op));
        Ok(self.inner().execute(Where::Owner(at), Command { id, op }, deadline).await?.reply)
    }

    /// Adds the handle's owner to a command that makes a lease, a stream or a semaphore.
    pub(crate) fn with_owner(&self, mut op: Op) -> Op {
        op.replace_owner(|| self.owner.as_deref().cloned());
        if let Some(owner) = self.owner.as_deref() {
            op.replace_creator(|| Some(owner.clone()));
        }
        op
    }
}

fn etcd_lock(name: Bytes, mut queue: Vec<(Token, LeaseId, Bytes)>) -> Option<EtcdLock> {
    queue.sort_unstable();
    let ((token, session, key), waiters) = queue.split_first()?;
    let holders = vec![LockHolder { session: *session, token: *token, mode: Mode::Exclusive }];
    let busy = Busy { holders, held: 1, waiting: waiters.len() as u64 };
    let info = LockInfo { busy, leadership: None, limit: None, delay_ms: None };
    let waiters = waiters.iter().take(WAITERS_MAX).map(|(_, lease, _)| *lease).collect();
    Some(EtcdLock { lock: ListedLock { name, info, waiters }, key: key.clone() })
}
