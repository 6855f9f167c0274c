//! The keyspace handle: single-key reads and writes, and the entry point to other operations.

use std::hash::Hash;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{
    Command, DeleteOp, Guard, GuardedOp, KeyEnd, KeyValue, Op, Owner, PutOp, Reply, TxnOp,
    TxnResult, TxnStep,
};
use atoll_base::{Code, Failure, Happened, KeyspaceId, Revision, ShardId};
use atoll_cluster::{Consistency, Descriptor, RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use super::leaderless::session::LeaderlessOptions;
use crate::client::Client;
use crate::rpc::bulk::is_waiting_for_rate_quotas;
use crate::rpc::call::{Applied, Inner, Where, unexpected};
use crate::rpc::group::{Offer, Request, Seen, Sent};
use crate::rpc::key_order::{Access, Turn};
use crate::rpc::keys::Keys;
use crate::rpc::map::KeyspaceRef;

/// A handle to a keyspace. Cloning is cheap.
///
/// Calls are exactly-once within their timeout: all retries carry the same idempotency key, across
/// nodes and connections. On an error, [`Failure::happened`] reports whether the call took effect.
///
/// Cancel safe: a dropped write may or may not be applied; nothing else is affected.
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) client: Client,
    pub(crate) name: Arc<str>,
    /// Set in the handles of scans, locks and other things that outlive a call. They never reach
    /// another keyspace that has taken the name.
    pub(crate) bound_id: Option<KeyspaceId>,
    timeout: Option<Duration>,
    guards: Arc<[Guard]>,
    pub(crate) user: Option<Arc<str>>,
    /// The caller for whom a gateway grants leases and creates partitions.
    pub(crate) owner: Option<Arc<Owner>>,
    /// The id that a gateway's caller has given to its one command on a stream.
    pub(crate) stream_command_id: Option<Arc<atoll_api::CommandId>>,
    pub(crate) leaderless: LeaderlessOptions,
}

/// The result of a put.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutResponse {
    /// The shard that applied it.
    pub shard: ShardId,
    /// The shard's revision of the change.
    pub revision: Revision,
    /// The previous key-value pair, if requested.
    pub previous: Option<KeyValue>,
}

/// The result of a delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeleteResponse {
    /// The number of deleted keys.
    pub count: u64,
    /// The deleted pairs in key order, if requested.
    pub previous: Vec<KeyValue>,
    /// The resulting revision of each affected shard. It is empty for a range over several strict shards.
    pub revisions: Vec<(ShardId, Revision)>,
}

/// The result of a get.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GetResponse {
    /// The key-value pair, if the key exists.
    pub kv: Option<KeyValue>,
    /// The shard that was read.
    pub shard: ShardId,
    /// The revision of the shard.
    pub revision: Revision,
    /// Upper bound on the staleness when the response was created; zero for linearizable reads.
    /// Very large (centuries) if the replica does not know its staleness.
    pub staleness: Duration,
}

/// Options of a get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadOptions {
    /// The consistency level.
    pub consistency: Consistency,
    /// The shard revision to read at; `None` for the latest.
    pub at: Option<Revision>,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self { consistency: Consistency::Linearizable, at: None }
    }
}

impl ReadOptions {
    /// A read that may return an old value waits for no write.
    pub(crate) fn access(self) -> Option<Access> {
        (self == Self::default()).then_some(Access::Read)
    }
}

impl Client {
    /// Returns a handle to a keyspace. Sends no request: a missing keyspace fails on first use.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Keyspace {
        Keyspace {
            client: self.clone(),
            name: Arc::from(name),
            bound_id: None,
            timeout: None,
            guards: Arc::new([]),
            user: None,
            owner: None,
            stream_command_id: None,
            leaderless: LeaderlessOptions::default(),
        }
    }
}

impl Keyspace {
    /// The keyspace name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The client that this handle belongs to.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn target(&self) -> KeyspaceRef<'_> {
        KeyspaceRef { name: &self.name, id: self.bound_id }
    }

    /// A handle whose requests go to the keyspace with this id.
    #[doc(hidden)]
    #[must_use]
    pub fn bound_to(&self, id: KeyspaceId) -> Self {
        Self { bound_id: Some(id), ..self.clone() }
    }

    /// Whether a request to keyspace `id` has failed only because this handle means another one by
    /// now. It should then be repeated.
    #[doc(hidden)]
    #[must_use]
    pub fn has_moved_from(&self, id: KeyspaceId, failure: &Failure) -> bool {
        (failure.code, failure.happened) == (Code::NotFound, Happened::No)
            && self.inner().map.load().id_of(self.target()).is_ok_and(|now| now != id)
    }

    /// Runs a call through a bound handle, and returns that handle too. Like any call, it starts
    /// again if it had no effect because another keyspace has taken the name.
    pub(crate) async fn in_one_keyspace<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        call: impl Fn(Self) -> F,
    ) -> Result<(Self, T), Failure> {
        loop {
            let id = self.id().await?;
            match call(self.bound_to(id)).await {
                Err(failure) if self.has_moved_from(id, &failure) => {}
                result => return Ok((self.bound_to(id), result?)),
            }
        }
    }

    /// The id of the keyspace that this handle means, by the client's copy of the catalog.
    #[doc(hidden)]
    #[must_use]
    pub fn known_id(&self) -> Option<KeyspaceId> {
        self.inner().map.load().id_of(self.target()).ok()
    }

    /// Waits until the keyspace that this handle means now has another name. Cancel safe: yes.
    #[doc(hidden)]
    pub async fn renamed(&self) -> Failure {
        let (inner, id) = (self.inner(), self.known_id());
        let new_name = || Some(inner.map.load().catalog.renamed_to(id?, &self.name)?.to_owned());
        crate::rpc::renames::wait_for_rename(inner.outcome.clone(), &self.name, new_name).await
    }

    /// Runs a call that waits in this keyspace, or drops it when the keyspace is renamed.
    pub(crate) async fn unless_renamed<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            failure = self.renamed() => Err(failure),
            result = call => result,
        }
    }

    /// Reports a lock or a delivery as lost if it has gone with its keyspace.
    pub(crate) fn lost_if_replaced(&self, mut failure: Failure) -> Failure {
        let is_dropped = |id| self.inner().map.load().catalog.has_dropped(id);
        if failure.code == Code::NotFound && self.bound_id.is_some_and(is_dropped) {
            failure.code = Code::PreconditionFailed;
        }
        failure
    }

    /// Sets the timeout of calls through this handle, including retries.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Makes every put, delete, transaction, batch, publish and ack through this handle conditional on
    /// the lock being held with this fencing token. The server checks it. All added guards must hold.
    ///
    /// Other changes of streams and settings check the lock just before their request. Reads, naks,
    /// leases and other locks need no guard.
    ///
    /// A failed guard returns `PreconditionFailed` with the lock, the given token and the known
    /// state. If the lock is in another shard than the keys, the write is a transaction over both
    /// shards, and has the cost and the limits of one.
    #[must_use]
    pub fn guarded_by(mut self, guard: Guard) -> Self {
        self.guards = self.guards.iter().cloned().chain([guard]).collect();
        self
    }

    /// For gateways: transactions through this handle use client ids reserved for `user`. A ticket
    /// reveals its client id, which gives access to the stored replies. Permissions are unchanged.
    #[must_use]
    pub fn on_behalf_of(mut self, user: &str) -> Self {
        self.user = Some(user.into());
        self
    }

    /// Wraps a write in the handle's guards.
    pub(crate) fn guard(&self, op: Op) -> Op {
        if self.guards.is_empty() {
            return op;
        }
        Op::Guarded(GuardedOp { guards: self.guards.to_vec(), op: Box::new(op) })
    }

    /// As `guard`, for a raw command. If it can't carry guards, they are checked now.
    pub(crate) async fn guard_any(&self, op: Op) -> Result<Op, Failure> {
        match op {
            _ if self.guards.is_empty() => Ok(op),
            Op::Put(_) | Op::ExpiringPut(..) | Op::Increment(_) | Op::Delete(_) | Op::Txn(_) => {
                Ok(self.guard(op))
            }
            _ => self.confirm_guards().await.map(|()| op),
        }
    }

    pub(crate) fn guards(&self) -> &[Guard] {
        &self.guards
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        self.client.inner()
    }

    /// When a call through this handle that begins now runs out of time.
    #[doc(hidden)]
    #[must_use]
    pub fn deadline(&self) -> Instant {
        match self.timeout {
            Some(timeout) => Instant::now() + timeout,
            None => self.client.default_deadline(),
        }
    }

    /// Waits for the task's earlier calls on a key, and returns the deadline of this call. A call
    /// without `access` is not ordered. One with an `offer` may be sent in a group meanwhile.
    pub(crate) async fn turn(
        &self,
        key: impl Hash,
        access: Option<Access>,
        offer: impl FnOnce(Instant) -> Option<Offer>,
    ) -> Result<(Option<Turn<'_>>, Instant), Failure> {
        let mut deadline = self.deadline();
        // One task of a node may serve many callers, who must not wait for each other.
        let Some(access) = access.filter(|_| self.inner().own_node.is_none()) else {
            return Ok((None, deadline));
        };
        let mut turn =
            self.inner().key_order.enter((&self.name, key), access, || offer(deadline))?;
        if turn.must_wait() {
            let Inner { quota_waits, options, .. } = &**self.inner();
            let extend = |it| quota_waits.extend(it, options.timeout);
            deadline = Box::pin(turn.wait(deadline, extend)).await?;
        }
        Ok((Some(turn), deadline))
    }

    /// Offers a call for a group.
    pub(crate) fn offer(&self, key: &Bytes, request: Request, deadline: Instant) -> Offer {
        let (handle, key) = (Arc::new(self.clone()), key.clone());
        let deadline = (!is_waiting_for_rate_quotas()).then_some(deadline);
        Offer { handle, key, request, retries_at_byte_quota: false, deadline }
    }

    /// Sends a read of a key after the task's earlier calls on it. `body` gets the revision to read at.
    pub(super) async fn read_in_turn(
        &self,
        key: &Bytes,
        options: ReadOptions,
        body: impl Fn(Option<Revision>) -> RequestBody,
    ) -> Result<(ShardId, ResponseBody, Option<Seen>), Failure> {
        let dest = Where::Key { keyspace: self.target(), key };
        let offer = |deadline| Some(self.offer(key, Request::Read, deadline));
        let (mut turn, deadline) = self.turn(key, options.access(), offer).await?;
        let seen = match Turn::take_sent(&mut turn) {
            Some(Sent::Read(seen)) => Some(seen),
            _ => None,
        };
        // A read whose value is known is sent too, since only a node can check its permission.
        let at = if let Some(Seen::Revision(at)) = seen { Some(at) } else { options.at };
        // A later write of its group may have made a conflict.
        let picking =
            matches!(seen, Some(Seen::Value(_))).then(|| Box::new(self.clone().last_writer_wins()));
        let read = pin!(picking.as_deref().unwrap_or(self).send(dest, body(at), deadline));
        let (shard, response) = Turn::run(turn.as_ref(), read).await?;
        Ok((shard, response, seen))
    }

    /// Sets a key. Costs one round trip to a majority of the shard's replicas.
    ///
    /// # Errors
    /// Errors from the shard; `DeadlineExceeded` or `Indeterminate` if the outcome is unknown.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let orders = client.keyspace("orders");
    /// let put = orders.put("order/17", "paid").await?;
    /// println!("revision {}", put.revision);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Failure> {
        let (key, value) = (key.into(), value.into());
        self.put_with(PutOp { key, value, ..PutOp::default() }).await
    }

    /// Sets a key with options, such as a lease or returning the previous value.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn put_with(&self, op: PutOp) -> Result<PutResponse, Failure> {
        self.send_put(op.key.clone(), Op::Put(op)).await
    }

    pub(crate) async fn send_put(&self, key: Bytes, op: Op) -> Result<PutResponse, Failure> {
        let Applied { shard, reply } = self.command(&key, op).await?;
        match reply {
            Reply::Put { revision, previous } => Ok(PutResponse { shard, revision, previous }),
            other => Err(unexpected("a put", &other)),
        }
    }

    /// Reads a key. In a strict keyspace the read is linearizable: it sees all acknowledged writes.
    ///
    /// # Errors
    /// `NotFound` when there is no such keyspace; a missing key is `None`, not an error.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// if let Some(order) = client.keyspace("orders").get("order/17").await? {
    ///     println!("{:?} at revision {}", order.value, order.mod_revision);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Failure> {
        Ok(self.get_with(key, ReadOptions::default()).await?.kv)
    }

    /// Reads a key from any replica that is at most `age` stale, or without a bound for `None`. The
    /// response reports the staleness. A replica that cannot prove the bound checks with its leader
    /// before it rejects the read.
    ///
    /// # Errors
    /// As [`Keyspace::get`], and a retryable error while no replica is fresh enough.
    pub async fn get_stale(
        &self,
        key: impl Into<Bytes>,
        age: Option<Duration>,
    ) -> Result<GetResponse, Failure> {
        let consistency = Consistency::Stale { max: age };
        self.get_with(key, ReadOptions { consistency, at: None }).await
    }

    /// Reads a key with the given consistency or at a past revision.
    ///
    /// # Errors
    /// As [`Keyspace::get`]; `Compacted` and `FutureRevision` for a revision that cannot be read.
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        options: ReadOptions,
    ) -> Result<GetResponse, Failure> {
        let key = key.into();
        let body = |at| RequestBody::Get { key: key.clone(), at, consistency: options.consistency };
        match self.read_in_turn(&key, options, body).await? {
            (shard, ResponseBody::Get { kv, revision, staleness }, seen) => {
                Ok(GetResponse { kv, shard, revision, staleness }.in_group(key, seen))
            }
            (_, other, _) => Err(unexpected("a get", &other)),
        }
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Failure> {
        Ok(self.delete_with(key, Previous::Drop).await?.count > 0)
    }

    /// Deletes a key and optionally returns its previous value.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn delete_with(
        &self,
        key: impl Into<Bytes>,
        previous: Previous,
    ) -> Result<DeleteResponse, Failure> {
        let key = key.into();
        let op = DeleteOp { key: key.clone(), end: KeyEnd::Single, prev_kv: previous.wanted() };
        deleted(self.command(&key, Op::Delete(op)).await?)
    }

    /// Deletes a range of keys. In a strict keyspace, it deletes all of them at one moment or none.
    ///
    /// # Errors
    /// As [`Keyspace::put`]. `TooLarge` beyond 64 shards, or beyond 100,000 keys or 64 MiB in one
    /// shard; [`Keyspace::delete_in_batches`] has no limit. In a leaderless keyspace, a failure has
    /// `Happened::Maybe` if some shards were processed.
    pub async fn delete_range(
        &self,
        keys: Keys,
        previous: Previous,
    ) -> Result<DeleteResponse, Failure> {
        let deadline = self.deadline();
        let (key, end) = (keys.start().clone(), keys.key_end());
        let delete = DeleteOp { key, end, prev_kv: previous.wanted() };
        loop {
            let shards = self.shards(&keys, deadline).await?;
            match &shards[..] {
                [] => return Ok(DeleteResponse::empty()),
                [first, ..] if first.protocol.is_hashed() => {
                    return self.delete_in_all_shards(&keys, delete, deadline).await;
                }
                [_] => {}
                _ => return Box::pin(self.delete_as_transaction(delete)).await,
            }
            let dest = Where::Keys { keyspace: self.target(), keys: &keys };
            match self.send_command(dest, self.guard(Op::Delete(delete.clone())), deadline).await {
                // The shard was split meanwhile.
                Err(failure) if failure.code == Code::StaleEpoch => {}
                applied => return deleted(applied?),
            }
        }
    }

    async fn delete_as_transaction(&self, delete: DeleteOp) -> Result<DeleteResponse, Failure> {
        let txn = TxnOp { then: vec![TxnStep::Delete(delete)], ..TxnOp::default() };
        match self.transact(txn).await?.results.pop() {
            Some(TxnResult::Delete { deleted, previous }) => {
                Ok(DeleteResponse { count: deleted, previous, revisions: Vec::new() })
            }
            other => Err(unexpected("a delete", &other)),
        }
    }

    /// Each shard of a leaderless keyspace may hold any of the keys.
    async fn delete_in_all_shards(
        &self,
        keys: &Keys,
        delete: DeleteOp,
        deadline: Instant,
    ) -> Result<DeleteResponse, Failure> {
        let mut all = DeleteResponse::empty();
        for shard in self.hashed_shards(keys).await? {
            let op = self.guard(Op::Delete(delete.clone()));
            let applied = self.send_command(Where::Shard(shard), op, deadline).await;
            match applied.and_then(|it| all.add(it)) {
                Err(failure) if !all.revisions.is_empty() => {
                    return Err(failure.with_happened(Happened::Maybe));
                }
                added => added?,
            }
        }
        Ok(all)
    }

    /// Compacts each shard's history to its last `keep` revisions. Returns the oldest readable
    /// revision of each shard.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn compact(&self, keep: u64) -> Result<Vec<(ShardId, Revision)>, Failure> {
        let deadline = self.deadline();
        self.confirm_guards().await?;
        loop {
            match self.compact_shards(keep, deadline).await {
                // A shard was merged meanwhile.
                Err(failure) if failure.code == Code::StaleEpoch => {}
                done => return done,
            }
        }
    }

    async fn compact_shards(
        &self,
        keep: u64,
        deadline: Instant,
    ) -> Result<Vec<(ShardId, Revision)>, Failure> {
        let mut done = Vec::new();
        for shard in self.shards(&Keys::all(), deadline).await? {
            let revision = self.shard_revision(&shard, deadline).await?;
            let revision = Revision(revision.0.saturating_sub(keep));
            if revision == Revision::ZERO {
                done.push((shard.shard, revision));
                continue;
            }
            let dest = Where::Shard(shard.shard);
            match self.inner().command(dest, Op::Compact { revision }, deadline).await {
                Ok(Applied { reply: Reply::Compact { compacted, .. }, .. }) => {
                    done.push((shard.shard, compacted));
                }
                Ok(other) => {
                    return Err(unexpected("a compaction", &other.reply));
                }
                // The history is already compacted past this revision.
                Err(failure) if failure.code == Code::Compacted => {
                    done.push((shard.shard, revision));
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(done)
    }

    pub(crate) async fn shard_revision(
        &self,
        shard: &Descriptor,
        deadline: Instant,
    ) -> Result<Revision, Failure> {
        let consistency = Consistency::Linearizable;
        // Any key works: the response includes the shard's revision.
        let key =
            if shard.start.is_empty() { Bytes::from_static(&[0]) } else { shard.start.clone() };
        let body = RequestBody::Get { key, at: None, consistency };
        match self.inner().read(Where::Shard(shard.shard), body, deadline).await? {
            (_, ResponseBody::Get { revision, .. }) => Ok(revision),
            (_, other) => Err(unexpected("a get", &other)),
        }
    }

    /// The shards that hold a range, in key order.
    pub(crate) async fn shards(
        &self,
        keys: &Keys,
        deadline: Instant,
    ) -> Result<Vec<Descriptor>, Failure> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        // Finding the first key's shard makes sure that the map knows the keyspace.
        let dest = Where::Key { keyspace: self.target(), key: keys.start() };
        self.inner().locate(dest, deadline).await?;
        let map = self.inner().map.load();
        map.find_range(self.target(), keys.start(), keys.end().map(|e| &e[..]))
    }

    /// Applies a command with a caller-supplied id to the shard that holds `key`. Intended for
    /// gateways whose clients send their own idempotency keys. Retries reuse the id.
    ///
    /// Not part of the stable API: its argument and result are internal types that may change.
    ///
    /// # Errors
    /// As [`Keyspace::put`]; `SessionExpired` if the shard has dropped the id's session.
    pub async fn carry_out(&self, key: &Bytes, command: Command) -> Result<Reply, Failure> {
        let dest = Where::Key { keyspace: self.target(), key };
        let Command { id, op } = command;
        let op = match op {
            Op::Lease(op) => {
                let home = self.part_key(key).await?;
                return self.send_lease_op(&home, (id, op)).await;
            }
            op @ Op::Lock(_) => self.with_owner(op),
            op => self.guard_any(op).await?,
        };
        match (id, op) {
            (Some(id), Op::Guarded(write)) => {
                self.write_guarded_once(key, id, write).await.map_err(|it| it.0)
            }
            (None, op) => Ok(self.write(dest, op, self.deadline()).await?.reply),
            (id, op) => {
                Ok(self.inner().execute(dest, Command { id, op }, self.deadline()).await?.reply)
            }
        }
    }

    /// Executes a write exactly once. It may have guards, whose locks may be in any shard.
    pub(crate) async fn write(
        &self,
        dest: Where<'_>,
        op: Op,
        deadline: Instant,
    ) -> Result<Applied, Failure> {
        match op {
            Op::Guarded(write) => self.write_guarded(dest, write, deadline).await,
            op => self.inner().command(dest, op, deadline).await,
        }
    }

    pub(crate) async fn command(&self, key: &Bytes, op: Op) -> Result<Applied, Failure> {
        let dest = Where::Key { keyspace: self.target(), key };
        let op = self.guard(op);
        let offer = |deadline| Some(self.offer(key, Request::Command(op.clone()), deadline));
        let (mut turn, deadline) = self.turn(key, Some(Access::Write), offer).await?;
        if let Some(Sent::Applied(applied)) = Turn::take_sent(&mut turn) {
            return Ok(applied);
        }
        Turn::run(turn.as_ref(), pin!(self.send_command(dest, op, deadline))).await
    }
}

/// Whether a write returns the previous value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Previous {
    /// Return it.
    Return,
    /// Do not return it.
    Drop,
}

impl Previous {
    fn wanted(self) -> bool {
        self == Self::Return
    }
}

impl GetResponse {
    /// The response at the read's place in its group.
    pub(super) fn in_group(self, key: Bytes, seen: Option<Seen>) -> Self {
        match seen {
            None => self,
            Some(Seen::Revision(revision)) => Self { revision, ..self },
            Some(Seen::Value(value)) => Self {
                kv: value.map(|value| KeyValue { key, value, ..KeyValue::default() }),
                ..self
            },
        }
    }
}

impl DeleteResponse {
    fn empty() -> Self {
        Self { count: 0, previous: Vec::new(), revisions: Vec::new() }
    }

    fn add(&mut self, applied: Applied) -> Result<(), Failure> {
        let part = deleted(applied)?;
        self.count += part.count;
        self.previous.extend(part.previous);
        self.revisions.extend(part.revisions);
        Ok(())
    }
}

fn deleted(applied: Applied) -> Result<DeleteResponse, Failure> {
    let Applied { shard, reply } = applied;
    match reply {
        Reply::Delete { revision, deleted, previous } => {
            Ok(DeleteResponse { count: deleted, previous, revisions: vec![(shard, revision)] })
        }
        other => Err(unexpected("a delete", &other)),
    }
}

/// Whether a keyspace belongs to the cluster. Backups leave it out, and it can't be rewound.
#[must_use]
pub fn is_internal(keyspace: &str) -> bool {
    keyspace == "system" || keyspace.starts_with("atoll.")
}
