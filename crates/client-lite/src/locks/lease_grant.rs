//! Grants a lease for all keys of a keyspace, by creating a copy in every shard.
//!
//! The first shard chooses the id; the other copies are then created at once. Each reply names the
//! end of its shard, and the grant goes on until they cover all keys, so a concurrent split leaves
//! no gap. Each copy records that its neighbors have one too, so a lease whose grant was
//! interrupted counts as lost and expires.

use std::time::Duration;

use atoll_api::{CommandId, KeyRange, LeaseOp, LeaseReply, PartKey, Reply};
use atoll_base::{Code, Failure, Happened, LeaseId, ShardId};
use atoll_client_connection::clock::millis;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::lease_walk::grants_in_all_shards;
use atoll_cluster::{Include, RequestBody};
use bytes::Bytes;
use tokio::time::Instant;

use super::lease_keeper::FIRST_KEY;
use crate::kv::fan_out::fan_out;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Inner, Where, unexpected};

/// How often a grant starts over because shards merged.
const RESTARTS_MAX: u32 = 8;

/// A lease's id, its TTL, and where its next copy starts.
type Granted = (LeaseId, Duration, Option<Bytes>);

/// The keys of a copy, and the shard that had them right after the copy was created.
type Covered = (KeyRange, Option<ShardId>);

struct Grant<'a> {
    inner: &'a Inner,
    keyspace: &'a Keyspace,
    home: PartKey,
    command_id: Option<CommandId>,
    ttl_ms: u64,
    lock_delay_ms: u64,
    deadline: Instant,
}

impl Keyspace {
    /// Grants a lease like those of [`Keyspace::leases`]. Returns its id and the granted TTL.
    /// Intended for gateways, whose clients may send a command id.
    ///
    /// # Errors
    /// As [`Leases::grant_only`](crate::Leases::grant_only).
    pub async fn grant_lease(
        &self,
        command_id: Option<CommandId>,
        id: Option<LeaseId>,
        (ttl, lock_delay): (Duration, Duration),
    ) -> Result<(LeaseId, Duration), Failure> {
        let (ttl_ms, lock_delay_ms) = (millis(ttl), millis(lock_delay));
        let (deadline, home) = (self.deadline(), self.part_key(&FIRST_KEY).await?);
        let has_copies = grants_in_all_shards(&self.inner().map.load().catalog, home.keyspace, id);
        let grant = Grant {
            inner: self.inner(),
            keyspace: self,
            home,
            command_id,
            ttl_ms,
            lock_delay_ms,
            deadline,
        };
        if has_copies { grant.in_all_shards(id).await } else { grant.in_first_shard(id).await }
    }
}

impl Grant<'_> {
    async fn in_first_shard(&self, id: Option<LeaseId>) -> Result<(LeaseId, Duration), Failure> {
        let op = LeaseOp::Grant { id, ttl_ms: self.ttl_ms, lock_delay_ms: self.lock_delay_ms };
        self.send(FIRST_KEY, op).await.map(|(id, ttl, _)| (id, ttl))
    }

    /// Boxed, so that only this crate compiles it.
    fn in_all_shards(
        &self,
        chosen: Option<LeaseId>,
    ) -> BoxFuture<'_, Result<(LeaseId, Duration), Failure>> {
        Box::pin(async move {
            if let Some(id) = chosen {
                self.check_unused(id).await?;
            }
            let mut restarts = 0;
            loop {
                let started = Instant::now();
                let (id, ttl, end) = match self.copy(chosen, Bytes::new()).await {
                    Ok((id, ttl, None)) => return Ok((id, ttl)),
                    // The shard's leader has not seen the upgrade to format 2 yet.
                    Err(failure) if failure.code == Code::PreconditionFailed => {
                        return self.in_first_shard(chosen).await;
                    }
                    other => other?,
                };
                let mut granted = vec![KeyRange { start: Bytes::new(), end: end.clone() }];
                let Err(failure) = self.complete(id, end, &mut granted).await else {
                    return Ok((id, ttl));
                };
                if !self.roll_back(id, granted, ttl.saturating_sub(started.elapsed())).await {
                    return Err(failure.with_happened(Happened::Maybe));
                }
                if failure.code != Code::PreconditionFailed || restarts == RESTARTS_MAX {
                    return Err(failure);
                }
                restarts += 1;
            }
        })
    }

    /// Refuses an id that a later shard uses, whose lease would be mistaken for a copy.
    async fn check_unused(&self, id: LeaseId) -> Result<(), Failure> {
        let Some(start) = self.inner.end_of_shard(&self.home)? else { return Ok(()) };
        // If the first shard has the id, it refuses the grant or recognizes it as a retry.
        if self.exists(id, &self.home).await? {
            return Ok(());
        }
        let mut checks = Vec::new();
        for part in self.inner.divide(self.home.keyspace, &KeyRange { start, end: None }) {
            checks.push(self.check_unused_in(id, part));
        }
        fan_out(checks).await.into_iter().collect()
    }

    /// Checks a range that was one shard, and may have been split since.
    async fn check_unused_in(&self, id: LeaseId, range: KeyRange) -> Result<(), Failure> {
        let mut next = Some(range.start.clone());
        while let Some(key) = next.filter(|key| range.contains(key)) {
            let at = PartKey { key, ..self.home };
            let before = self.inner.end_of_shard(&at)?;
            if self.exists(id, &at).await? {
                let key = at.key.escape_ascii();
                let text = format!("lease {id} already exists in the shard of key {key}");
                return Err(Failure::new(Code::AlreadyExists, text));
            }
            next = before.into_iter().chain(self.inner.end_of_shard(&at)?).min();
        }
        Ok(())
    }

    async fn exists(&self, id: LeaseId, at: &PartKey) -> Result<bool, Failure> {
        let body = RequestBody::Lease { id, keys: Include::No };
        match self.inner.read(Where::Owner(at), body, self.deadline).await {
            Err(failure) if failure.code == Code::NotFound => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Creates the copies from `start` on, and adds their keys to `granted`. Then renews the lease,
    /// which checks that no copy is missing.
    async fn complete(
        &self,
        id: LeaseId,
        start: Option<Bytes>,
        granted: &mut Vec<KeyRange>,
    ) -> Result<(), Failure> {
        let rest = start.map(|start| KeyRange { start, end: None });
        let (mut copies, mut failures) = (Vec::new(), Vec::new());
        for part in rest.iter().flat_map(|rest| self.inner.divide(self.home.keyspace, rest)) {
            copies.push(self.cover(id, part));
        }
        let mut covered = Vec::new();
        for (ranges, failed) in fan_out(copies).await {
            covered.extend(ranges);
            failures.extend(failed);
        }
        granted.extend(covered.iter().map(|(range, _)| range.clone()));
        // Whether the copy before a merged shard may be that of another client.
        let mut is_taken = false;
        failures.sort_by(|a, b| a.0.cmp(&b.0));
        for (start, failure) in &mut failures {
            let is_own_copy = if failure.code == Code::AlreadyExists {
                self.is_merged(start, &covered)
            } else {
                // A merge has extended the previous copy to the shard of `start`.
                failure.code == Code::PreconditionFailed && !is_taken
            };
            if is_own_copy {
                let end = Some([&start[..], &[0]].concat().into());
                granted.push(KeyRange { start: start.clone(), end });
                *failure = Failure::new(Code::PreconditionFailed, failure.message.clone());
            }
            is_taken |= failure.code != Code::PreconditionFailed;
        }
        // A failure that a restart can't repair comes first.
        let failures = failures.into_iter().map(|(_, failure)| failure);
        failures.min_by_key(|it| it.code == Code::PreconditionFailed).map_or(Ok(()), Err)?;
        let kept = self.inner.keep_alive(&self.home, vec![id], self.deadline).await?;
        if kept.iter().all(|kept| kept.ttl.is_some()) {
            return Ok(());
        }
        let text = format!(
            "lease {id} ended before all shards had it: grant another one, with a longer TTL or \
             for the shard of one key"
        );
        Err(Failure::new(Code::PreconditionFailed, text))
    }

    /// Creates the copies in a range that was one shard, and may have been split since.
    /// Returns their keys, and the key at which it has failed.
    async fn cover(
        &self,
        id: LeaseId,
        range: KeyRange,
    ) -> (Vec<Covered>, Option<(Bytes, Failure)>) {
        let (mut granted, mut next) = (Vec::new(), Some(range.start.clone()));
        while let Some(start) = next.take().filter(|key| range.contains(key)) {
            match self.copy(Some(id), start.clone()).await {
                // A merged shard returned the stored reply for an earlier copy.
                Ok((.., Some(end))) if end <= start => {}
                Ok((.., end)) => {
                    next.clone_from(&end);
                    let shard = self.shard_of(&start).map(|(shard, _)| shard);
                    granted.push((KeyRange { start, end }, shard));
                }
                Err(failure) => return (granted, Some((start, failure))),
            }
        }
        (granted, None)
    }

    fn shard_of(&self, key: &[u8]) -> Option<(ShardId, KeyRange)> {
        let map = self.inner.map.load();
        map.find_in(self.home.keyspace, key).ok().map(|it| (it.shard, it.range()))
    }

    /// Whether the shard of `key` has absorbed one of this grant's copies. It keeps the copy if it
    /// is split again at the same key. That shows in the next shard, which is then a new one.
    fn is_merged(&self, key: &Bytes, covered: &[Covered]) -> bool {
        // The shards were one when the previous copy was created.
        if covered.iter().any(|(it, _)| it.contains(key)) {
            return true;
        }
        let Some((_, keys)) = self.shard_of(key) else { return false };
        covered.iter().filter(|(it, _)| it.start > *key).any(|(KeyRange { start, .. }, old)| {
            let is_new = old.zip(self.shard_of(start)).is_some_and(|(old, (new, _))| old != new);
            keys.contains(start) || keys.end.as_ref() == Some(start) && is_new
        })
    }

    /// Revokes the copies of a failed grant. Returns `false` if they are left to expire.
    async fn roll_back(&self, id: LeaseId, granted: Vec<KeyRange>, ttl_left: Duration) -> bool {
        // Another call with this command id may have succeeded. After the TTL, the lease id may
        // belong to another client.
        if self.command_id.is_some() || ttl_left.is_zero() {
            return false;
        }
        let now = Instant::now();
        let deadline = now + ttl_left.min(self.deadline.saturating_duration_since(now));
        let mut revokes = Vec::new();
        for range in granted {
            revokes.push(self.inner.revoke_copies(&self.home, (None, id), range, deadline));
        }
        // Copies that a merge has joined are revoked twice.
        let mut failures = fan_out(revokes).await.into_iter().filter_map(Result::err);
        failures.all(|failure| failure.code == Code::NotFound)
    }

    async fn copy(&self, id: Option<LeaseId>, start: Bytes) -> Result<Granted, Failure> {
        let Self { ttl_ms, lock_delay_ms, .. } = *self;
        self.send(start.clone(), LeaseOp::GrantCopy { id, ttl_ms, lock_delay_ms, start }).await
    }

    async fn send(&self, key: Bytes, op: LeaseOp) -> Result<Granted, Failure> {
        let at = PartKey { key, ..self.home };
        let reply = self.keyspace.send_grant(&at, (self.command_id, op), self.deadline).await?;
        let (id, ttl_ms, end) = match reply {
            Reply::Lease(LeaseReply::CopyGranted { id, ttl_ms, end }) => (id, ttl_ms, end),
            Reply::Lease(LeaseReply::Granted { id, ttl_ms }) => (id, ttl_ms, None),
            _ if self.command_id.is_some() => {
                let text = "the request's id belongs to an earlier request of another kind";
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            other => return Err(unexpected("a lease grant", &other)),
        };
        Ok((id, Duration::from_millis(ttl_ms), end))
    }
}
