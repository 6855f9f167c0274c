//! Lease requests. After a split, a lease has a copy in each resulting shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{Command, CommandId, KeyRange, LeaseOp, LeaseReply, Op, PartKey, Reply};
use atoll_base::{Code, Failure, Happened, KeyspaceId, LeaseId, Revision};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::call::Call;
use atoll_cluster::lease_walk::LeaseWalk;
use atoll_cluster::{Include, KeepAliveResponse, LeaseStatus, RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use super::lease_keeper::FIRST_KEY;
use crate::kv::fan_out::fan_out;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Inner, Where, unexpected};

/// Maximum number of attached keys returned, the same as for one shard.
const KEYS_MAX: usize = 10_000;

/// A [`LeaseWalk`] with the responses of shards that it has not reached yet.
struct Walk {
    order: LeaseWalk,
    /// By the first key of the shard and the leases that were requested.
    early: BTreeMap<(Bytes, Vec<LeaseId>), Result<ResponseBody, Failure>>,
}

impl Walk {
    fn new(key: Bytes, leases: Vec<LeaseId>) -> Self {
        Self { order: LeaseWalk::new(key, leases), early: BTreeMap::new() }
    }
}

impl Keyspace {
    /// For the access control of nodes: sends [`RequestBody::LeaseOutside`] to the copies of a
    /// lease, from the shard of `key` on, until `decide` has a result. It gets each copy and its user.
    ///
    /// # Errors
    /// As [`Keyspace::lease_status`].
    #[doc(hidden)]
    pub async fn search_lease<T>(
        &self,
        (key, id): (Bytes, LeaseId),
        ranges: &[KeyRange],
        decide: impl Fn(&LeaseStatus, Option<&str>) -> Option<T>,
    ) -> Result<Option<T>, Failure> {
        let (home, deadline) = (self.part_key(&key).await?, self.deadline());
        let mut walk = Walk::new(key, vec![id]);
        let request = |_| RequestBody::LeaseOutside { id, ranges: ranges.to_vec() };
        while let Some(response) = self.inner().visit(&home, &mut walk, request, deadline).await? {
            let result = match &response {
                ResponseBody::Lease(copy) => decide(copy, None),
                ResponseBody::OwnedLease(copy, user) => decide(copy, Some(user)),
                other => return Err(unexpected("a lease's status", other)),
            };
            if result.is_some() {
                return Ok(result);
            }
        }
        Ok(None)
    }
}

impl Inner {
    /// Renews all copies of these leases. A lease has ended if one of its copies has.
    pub(crate) async fn keep_alive(
        &self,
        home: &PartKey,
        leases: Vec<LeaseId>,
        deadline: Instant,
    ) -> Result<Vec<KeepAliveResponse>, Failure> {
        let mut walk = Walk::new(home.key.clone(), leases);
        let (mut first, mut ended) = (None, BTreeSet::new());
        let request = |leases| RequestBody::KeepAlive { leases };
        while let Some(response) = self.visit(home, &mut walk, request, deadline).await? {
            let ResponseBody::KeptAlive(kept) = response else {
                return Err(unexpected("a keep-alive", &response));
            };
            ended.extend(kept.iter().filter(|kept| kept.ttl.is_none()).map(|kept| kept.id));
            first.get_or_insert(kept);
        }
        let mut all = first.unwrap_or_default();
        all.iter_mut().filter(|kept| ended.contains(&kept.id)).for_each(|kept| kept.ttl = None);
        Ok(all)
    }

    /// The keys of all copies of a lease, and the time until the first one expires.
    pub(crate) async fn lease_status(
        &self,
        home: &PartKey,
        (id, keys): (LeaseId, Include),
        deadline: Instant,
    ) -> Result<LeaseStatus, Failure> {
        let mut walk = Walk::new(home.key.clone(), vec![id]);
        let mut all: Option<LeaseStatus> = None;
        let request = |_| RequestBody::Lease { id, keys };
        loop {
            let response = match (self.visit(home, &mut walk, request, deadline).await, &mut all) {
                (Ok(Some(response)), _) => response,
                (Ok(None), _) => break,
                // The lease is lost, but the copies visited so far still have their keys.
                (Err(failure), Some(all)) if failure.code == Code::NotFound => {
                    all.left = Duration::ZERO;
                    break;
                }
                (Err(failure), _) => return Err(failure),
            };
            let ResponseBody::Lease(mut copy) = response else {
                return Err(unexpected("a lease's status", &response));
            };
            if let Some(others) = all {
                copy.left = copy.left.min(others.left);
                copy.attached += others.attached;
                copy.keys.extend(others.keys);
                copy.keys.sort_unstable();
                copy.keys.dedup();
                copy.keys.truncate(KEYS_MAX);
            }
            all = Some(copy);
        }
        Ok(all.expect("a walk visits at least one shard"))
    }

    /// Grants a lease or revokes all of its copies, under the caller's command id if there is one.
    pub(crate) async fn lease_command(
        &self,
        home: &PartKey,
        (command_id, op): (Option<CommandId>, LeaseOp),
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let LeaseOp::Revoke { id } = op else {
            return self.lease_command_at(home, (command_id, op), deadline).await;
        };
        let shard = self.map.load().find_in(home.keyspace, &home.key).map(|shard| shard.range());
        let mut walk = Walk::new(home.key.clone(), vec![id]);
        let request = |_| RequestBody::Lease { id, keys: Include::No };
        let range = loop {
            match self.visit(home, &mut walk, request, deadline).await {
                Ok(Some(_)) => {}
                Ok(None) => break walk.order.covered().cloned().or(shard.ok()),
                // Copies beyond one that has ended are left to expire.
                Err(failure) if failure.code == Code::NotFound => {
                    break walk.order.covered().cloned();
                }
                Err(failure) => return Err(failure),
            }
        };
        let Some(range) = range else {
            return self.lease_command_at(home, (command_id, op), deadline).await;
        };
        self.revoke_copies(home, (command_id, id), range, deadline).await
    }

    /// Revokes the copies of a lease in the shards that overlap `range`: the first one, and if that
    /// is not refused, all others at once.
    pub(crate) async fn revoke_copies(
        &self,
        home: &PartKey,
        ids: (Option<CommandId>, LeaseId),
        range: KeyRange,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let mut revokes = Vec::new();
        for part in self.divide(home.keyspace, &range) {
            revokes.push(self.revoke_in_order(home, ids, part, deadline));
        }
        let mut result = revokes.remove(0).await;
        let is_missing = |it: &Failure| it.code == Code::NotFound;
        if !result.as_ref().map_or_else(is_missing, |it| ended(it).is_some()) {
            return result;
        }
        let mut failed = None;
        for other in fan_out(revokes).await {
            match (other, result.as_ref().ok().and_then(ended)) {
                (Ok(reply), Some((newest, sum))) => {
                    let (revision, deleted) = ended(&reply).unwrap_or_default();
                    let (revision, deleted) = (newest.max(revision), sum + deleted);
                    result = Ok(Reply::Lease(LeaseReply::Ended { revision, deleted }));
                }
                (Ok(reply), None) => result = Ok(reply),
                (Err(failure), _) if is_missing(&failure) => {}
                (Err(failure), _) => failed = Some(failure),
            }
        }
        match failed {
            // Other copies may have deleted their keys.
            Some(failure) => Err(failure.with_happened(Happened::Maybe)),
            None => result,
        }
    }

    /// Divides a range at the boundaries of shards, into at least one part.
    pub(crate) fn divide(&self, keyspace: KeyspaceId, range: &KeyRange) -> Vec<KeyRange> {
        let map = self.map.load();
        let (mut parts, mut start) = (Vec::new(), range.start.clone());
        for shard in map.catalog.shards_in(keyspace, &range.start, range.end.as_deref()) {
            if shard.start > start && !shard.protocol.is_hashed() {
                let start = std::mem::replace(&mut start, shard.start.clone());
                parts.push(KeyRange { start, end: Some(shard.start.clone()) });
            }
        }
        parts.push(KeyRange { start, end: range.end.clone() });
        parts
    }

    /// Revokes the copies in a range that was one shard, and may have been split since.
    async fn revoke_in_order(
        &self,
        home: &PartKey,
        (command_id, id): (Option<CommandId>, LeaseId),
        range: KeyRange,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let op = LeaseOp::Revoke { id };
        let (mut ended, mut missing) = (None::<(Revision, u64)>, None);
        let mut next = Some(range.start.clone());
        let revoke = async {
            while let Some(key) = next.take().filter(|key| range.contains(key)) {
                let at = PartKey { keyspace: home.keyspace, key };
                let before = self.end_of_shard(&at)?;
                match self.lease_command_at(&at, (command_id, op.clone()), deadline).await {
                    Ok(Reply::Lease(LeaseReply::Ended { revision, deleted })) => {
                        let (newest, sum) = ended.unwrap_or_default();
                        ended = Some((newest.max(revision), sum + deleted));
                    }
                    // The copy is missing, not the keyspace.
                    Err(it) if it.code == Code::NotFound && self.end_of_shard(&at).is_ok() => {
                        missing = Some(it);
                    }
                    other => return other.map(Some),
                }
                next = before.into_iter().chain(self.end_of_shard(&at)?).min();
            }
            Ok(None)
        };
        match revoke.await {
            Ok(None) => {}
            Ok(Some(other)) => return Ok(other),
            // Earlier copies have deleted their keys.
            Err(failure) if ended.is_some() => return Err(failure.with_happened(Happened::Maybe)),
            Err(failure) => return Err(failure),
        }
        if let (None, Some(failure)) = (ended, missing) {
            return Err(failure);
        }
        let (revision, deleted) = ended.unwrap_or_default();
        Ok(Reply::Lease(LeaseReply::Ended { revision, deleted }))
    }

    /// Where the shard of a key ends. A response from [`Where::Owner`] covers the keys up to the
    /// smaller of the ends before and after the request.
    pub(crate) fn end_of_shard(&self, at: &PartKey) -> Result<Option<Bytes>, Failure> {
        Ok(self.map.load().find_in(at.keyspace, &at.key)?.end.clone())
    }

    pub(crate) async fn lease_command_at(
        &self,
        at: &PartKey,
        (id, op): (Option<CommandId>, LeaseOp),
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        Ok(self.execute(Where::Owner(at), Command { id, op: Op::Lease(op) }, deadline).await?.reply)
    }

    /// The response of the walk's next shard; `None` at its end.
    async fn visit(
        &self,
        home: &PartKey,
        walk: &mut Walk,
        request: impl Fn(Vec<LeaseId>) -> RequestBody,
        deadline: Instant,
    ) -> Result<Option<ResponseBody>, Failure> {
        let mut call = Call::read();
        loop {
            let next = walk.order.next(&self.map.load().catalog, home.keyspace);
            let Some(next) = next else { return Ok(None) };
            if home.key == FIRST_KEY && !walk.early.contains_key(&next) {
                self.visit_following(home.keyspace, walk, &next, request(next.1.clone()), deadline)
                    .await;
            }
            // A response for other keys than expected is requested again.
            if let Some(early) = walk.early.remove(&next)
                && let Ok(response) = walk.order.on_response(early?)
            {
                return Ok(Some(response));
            }
            let (at, body) = (PartKey { keyspace: home.keyspace, key: next.0 }, request(next.1));
            let route = self.locate(destination(&body, &at), deadline).await?;
            let response = self.attempt(&route, body, deadline).await;
            match response.and_then(|response| walk.order.on_response(response)) {
                Ok(response) => return Ok(Some(response)),
                Err(failure) => self.after(failure, &mut call, &route, deadline).await?,
            }
        }
    }

    /// Sends the request of the walk's next shard also to those that follow it.
    async fn visit_following(
        &self,
        keyspace: KeyspaceId,
        walk: &mut Walk,
        (first, leases): &(Bytes, Vec<LeaseId>),
        body: RequestBody,
        deadline: Instant,
    ) {
        let following = walk.order.following(&self.map.load().catalog, keyspace);
        if following.is_empty() {
            return;
        }
        let keys = following.into_iter().chain([first.clone()]);
        let parts = keys.map(|key| PartKey { keyspace, key }).collect();
        let responses = self.read_each(parts, body, deadline).await.into_iter();
        walk.early = responses.map(|(key, response)| ((key, leases.clone()), response)).collect();
    }

    /// Sends a request to the shards of all these keys.
    ///
    /// Boxed, so that only this crate compiles it.
    fn read_each(
        &self,
        parts: Vec<PartKey>,
        body: RequestBody,
        deadline: Instant,
    ) -> BoxFuture<'_, Vec<(Bytes, Result<ResponseBody, Failure>)>> {
        Box::pin(async move {
            let mut requests = Vec::new();
            for at in parts {
                let body = body.clone();
                requests.push(async move {
                    let response = self.read(destination(&body, &at), body, deadline).await;
                    (at.key, response.map(|(_, body)| body))
                });
            }
            fan_out(requests).await
        })
    }
}

fn destination<'a>(body: &RequestBody, at: &'a PartKey) -> Where<'a> {
    match body {
        RequestBody::KeepAlive { .. } | RequestBody::LeaseOutside { .. } => Where::Part(at),
        _ => Where::Owner(at),
    }
}

/// The revision and the number of deleted keys, if the reply is that of a revoke.
fn ended(reply: &Reply) -> Option<(Revision, u64)> {
    let Reply::Lease(LeaseReply::Ended { revision, deleted }) = reply else { return None };
    Some((*revision, *deleted))
}
