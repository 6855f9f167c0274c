//! Requests to leaderless keyspaces: copies, sessions, counters and sets.

mod collections;
mod conflicts;
mod large_versions;
pub(crate) mod session;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use atoll_api::{Command, KeyEnd, Op, Version, Write};
use atoll_base::{Code, Failure, Happened, NodeId, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::call::Call;
use atoll_cluster::leaderless::{only_leaderless, unsupported};
use atoll_cluster::{
    AnswerForm, Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
    RequestBody, ResponseBody,
};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

pub use collections::Listing;
pub use session::SessionToken;

use super::batch::{BYTES_MAX, BatchResponse, STEPS_MAX};
use super::keyspace::Keyspace;
use crate::rpc::call::{Applied, Inner, Where, unexpected};
use crate::rpc::group::{Handle, Offer, Request, Sent};
use crate::rpc::key_order::{Access, Turn};
use crate::rpc::map::{KeyspaceRef, Route};
use session::Session;

impl Keyspace {
    /// Sets how many replicas of a leaderless keyspace must respond to each read and write through
    /// this handle. The default is [`Copies::Auto`].
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Copies, Failure};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let carts = client.keyspace("carts").copies(Copies::Quorum);
    /// carts.put("u1", "apple").await?;
    /// assert!(carts.get("u1").await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn copies(mut self, copies: Copies) -> Self {
        (self.leaderless.copies, self.leaderless.is_local) = (Some(copies), false);
        self
    }

    /// As [`Keyspace::copies`], for a majority of the replicas in the client's
    /// [region](crate::Client::region), so that no request waits for another region. Such a read is
    /// certain to see only the writes that were made in this way in the same region. In a cluster
    /// without regions this is [`Copies::Quorum`].
    #[must_use]
    pub fn local_copies(mut self) -> Self {
        (self.leaderless.copies, self.leaderless.is_local) = (Some(Copies::Quorum), true);
        self
    }

    /// Lets the handle and its clones record whether a request with [`Copies::Auto`] goes on without
    /// a quorum. It is for calls whose results don't say that.
    #[doc(hidden)]
    #[must_use]
    pub fn tracking_quorum(mut self) -> Self {
        self.leaderless.has_missed_quorum = Some(Arc::default());
        self
    }

    /// See [`Keyspace::tracking_quorum`].
    #[doc(hidden)]
    #[must_use]
    pub fn has_missed_quorum(&self) -> bool {
        self.leaderless.has_missed_quorum.as_ref().is_some_and(|it| it.load(Ordering::Relaxed))
    }

    /// Applies writes of single keys to a leaderless keyspace with few requests: those of one shard
    /// in order, the shards concurrently.
    ///
    /// # Errors
    /// The first failure; `Maybe` when other parts may have been applied.
    pub async fn write_all(&self, writes: Vec<Write>) -> Result<BatchResponse, Failure> {
        let (deadline, changes) = (self.deadline(), writes.len() as u64);
        let mut shards: BTreeMap<ShardId, Vec<(usize, Vec<Write>)>> = BTreeMap::new();
        for write in writes {
            if write.end() != KeyEnd::Single {
                let text = "write_all takes single keys: use delete_range for a range";
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            let dest = Where::Key { keyspace: self.target(), key: write.key() };
            let parts = shards.entry(self.inner().locate(dest, deadline).await?.shard).or_default();
            match parts.last_mut() {
                Some((bytes, part))
                    if part.len() < STEPS_MAX && *bytes + write.cost() <= BYTES_MAX =>
                {
                    *bytes += write.cost();
                    part.push(write);
                }
                _ => parts.push((write.cost(), vec![write])),
            }
        }
        let parts = shards.values().map(|parts| parts.len() as u64).sum();
        let sending = shards.into_iter().map(|(shard, parts)| async move {
            for (_, part) in parts {
                self.request(Where::Shard(shard), LeaderlessOp::Write(part), deadline).await?;
            }
            Ok::<(), Failure>(())
        });
        let results: Vec<_> = FuturesUnordered::from_iter(sending).collect().await;
        match results.into_iter().find_map(Result::err) {
            None => Ok(BatchResponse { changes, parts }),
            Some(failure) if parts == 1 || failure.code == Code::Unsupported => Err(failure),
            Some(failure) => Err(failure.with_happened(Happened::Maybe)),
        }
    }

    /// Runs an operation on one key of a leaderless keyspace; for gateways.
    ///
    /// # Errors
    /// As [`Keyspace::put`]; `InvalidArgument` when it names a range or several keys.
    pub async fn execute(&self, op: LeaderlessOp) -> Result<LeaderlessResponse, Failure> {
        let mut ranges = op.ranges();
        ranges.dedup();
        let [(key, KeyEnd::Single)] = &ranges[..] else {
            return Err(Failure::new(
                Code::InvalidArgument,
                "the request must name exactly one key",
            ));
        };
        self.request_in_turn(key, op, |_| None).await
    }

    async fn request_in_turn(
        &self,
        key: &Bytes,
        op: LeaderlessOp,
        offer: impl FnOnce(Instant) -> Option<Offer>,
    ) -> Result<LeaderlessResponse, Failure> {
        let dest = Where::Key { keyspace: self.target(), key };
        let access = match op.is_write() {
            false => Access::Read,
            true if op.is_repeatable() => Access::Write,
            true => Access::Addition,
        };
        let (mut turn, deadline) = self.turn(key, Some(access), offer).await?;
        if let Some(Sent::Leaderless(response)) = Turn::take_sent(&mut turn) {
            return Ok(response);
        }
        Ok(Turn::run(turn.as_ref(), pin!(self.request(dest, op, deadline))).await?.1)
    }

    /// Applies one write. Also returns whether it removed a version.
    pub(crate) async fn write_one(&self, write: Write) -> Result<(Written, bool), Failure> {
        let (key, op) = (write.key(), LeaderlessOp::Write(vec![write.clone()]));
        let may_join = op.is_repeatable() && self.guards().is_empty();
        let offer = |deadline| {
            may_join.then(|| self.offer(key, Request::Leaderless(write.clone()), deadline))
        };
        let LeaderlessResponse { result, has_quorum, .. } =
            self.request_in_turn(key, op, offer).await?;
        match result {
            LeaderlessResult::Written { replaced, copies, replicas } => {
                Ok((Written { copies, replicas, has_quorum }, replaced > 0))
            }
            other => Err(unexpected("a leaderless request", &other)),
        }
    }

    /// Whether a request that all keyspaces share must be translated for a leaderless shard.
    async fn is_leaderless(&self, dest: Where<'_>, deadline: Instant) -> Result<bool, Failure> {
        Ok(self.leaderless.is_set()
            || self.inner().locate(dest, deadline).await?.protocol.is_hashed())
    }

    /// Sends a read of one key to a keyspace of any kind.
    pub(crate) async fn send(
        &self,
        dest: Where<'_>,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<(ShardId, ResponseBody), Failure> {
        if !self.is_leaderless(dest, deadline).await? {
            return self.inner().read(dest, body, deadline).await;
        }
        let (shard, response, conflict) = Box::pin(self.translate(dest, body, deadline)).await?;
        conflict.map_or(Ok(()), |key| self.check_conflict(&key))?;
        Ok((shard, response))
    }

    /// As `send`, for a put or delete.
    pub(crate) async fn send_command(
        &self,
        dest: Where<'_>,
        op: Op,
        deadline: Instant,
    ) -> Result<Applied, Failure> {
        if !self.is_leaderless(dest, deadline).await? {
            return self.write(dest, op, deadline).await;
        }
        let body = RequestBody::Command(Command::anonymous(op));
        match Box::pin(self.translate(dest, body, deadline)).await? {
            (shard, ResponseBody::Command(reply), _) => Ok(Applied { shard, reply }),
            (_, other, _) => Err(unexpected("a command", &other)),
        }
    }

    /// Sends a request that all keyspaces share to a leaderless shard, with the handle's copies and
    /// session. Also returns the first key of which the response has only one of several values.
    pub(crate) async fn translate(
        &self,
        dest: Where<'_>,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<(ShardId, ResponseBody, Option<Bytes>), Failure> {
        let op = LeaderlessOp::of(&body).map_err(|what| match self.leaderless.is_set() {
            true => unsupported("a request with copies or a session", what),
            false => unsupported(format!("keyspace {}", self.name()), what),
        })?;
        let copies = self.leaderless.copies.unwrap_or_else(|| Copies::default_for(&body));
        let mut handle = self.clone();
        handle.leaderless.copies = Some(copies);
        let (shard, mut response) = handle.request(dest, op, deadline).await?;
        let conflict = match (&response.result, &body) {
            (LeaderlessResult::Versions(all), RequestBody::Get { key, .. }) => {
                Version::differ(all).then(|| key.clone())
            }
            _ => response.conflict.take(),
        };
        Ok((shard, response.in_form(AnswerForm::of(&body)), conflict))
    }

    /// As `request_once`, but reads the versions of a key one by one if no message can hold them all.
    async fn request(
        &self,
        dest: Where<'_>,
        op: LeaderlessOp,
        deadline: Instant,
    ) -> Result<(ShardId, LeaderlessResponse), Failure> {
        match (self.request_once(dest, &op, deadline).await, &op) {
            (
                Err(Failure { code: Code::TooLarge, .. }),
                LeaderlessOp::Versions { key } | LeaderlessOp::ExpiringVersions { key },
            ) => Box::pin(self.read_versions_singly(dest, &op, key, deadline)).await,
            (result, _) => result,
        }
    }

    /// Tries one replica after the other until the deadline.
    async fn request_once(
        &self,
        dest: Where<'_>,
        op: &LeaderlessOp,
        deadline: Instant,
    ) -> Result<(ShardId, LeaderlessResponse), Failure> {
        if op.is_write() && !self.guards().is_empty() {
            let holder = format!("keyspace {}", self.name());
            return Err(match self.protocol().await?.is_hashed() {
                true => unsupported(holder, "guards"),
                false => only_leaderless(holder),
            });
        }
        let (inner, session) = (self.inner(), self.leaderless.session.as_deref());
        let copies = self.leaderless.copies.unwrap_or_default();
        let first_voters = match self.leaderless.is_local {
            true => self.local_voters(&inner.locate(dest, deadline).await?)?,
            false => None,
        };
        let body = |route: &Route| {
            let after = session.map(|it| it.seen(route.shard)).unwrap_or_default();
            // If the region has lost its replicas meanwhile, the shard refuses the old ones.
            let op = match self.local_voters(route).unwrap_or_else(|_| first_voters.clone()) {
                Some(local) => LeaderlessOp::Among(local, Box::new(op.clone())),
                None => op.clone(),
            };
            RequestBody::Leaderless(LeaderlessRequest { op, copies, after })
        };
        match inner.run(&mut Call::leaderless(op), dest, deadline, body).await? {
            (shard, ResponseBody::Leaderless(response)) => {
                if let Some(session) = session {
                    session.observe(shard, &response.seen);
                }
                if let Some(missed) = &self.leaderless.has_missed_quorum
                    && copies == Copies::Auto
                {
                    missed.fetch_or(!response.has_quorum, Ordering::Relaxed);
                }
                Ok((shard, response))
            }
            (_, other) => Err(unexpected("a leaderless request", &other)),
        }
    }

    /// The voters that count as copies; `None`: all.
    fn local_voters(&self, route: &Route) -> Result<Option<Vec<NodeId>>, Failure> {
        if !self.leaderless.is_local || !route.has_regions || !route.protocol.is_hashed() {
            return Ok(None);
        }
        let map = self.inner().map.load();
        let proximity = map.proximity().ok_or_else(|| {
            let text = "local copies refused: the client's region is not known";
            Failure::new(Code::PreconditionFailed, text)
        })?;
        proximity.local_voters(map.shard(route.shard)?).map(Some)
    }
}

impl Keyspace {
    /// Starts a session on a leaderless keyspace, shared by the handle's clones. On any replica it
    /// guarantees read-your-writes and monotonic reads, and its writes supersede the versions that
    /// it has seen. Requests fail while no reachable replica has those versions.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let carts = client.keyspace("carts").session();
    /// carts.put("u1", "apple").await?;
    /// let elsewhere = client.keyspace("carts").resume_session(carts.session_token());
    /// assert!(elsewhere.get("u1").await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn session(self) -> Self {
        self.resume_session(SessionToken::default())
    }

    /// As [`Keyspace::session`], continuing after `token`.
    #[must_use]
    pub fn resume_session(mut self, token: SessionToken) -> Self {
        self.leaderless.session = Some(Arc::new(Session(Mutex::new(token))));
        self
    }

    /// The token of the handle's session; empty without a session.
    #[must_use]
    pub fn session_token(&self) -> SessionToken {
        self.leaderless.session.as_ref().map(|session| session.lock().clone()).unwrap_or_default()
    }
}

impl Handle for Keyspace {
    fn inner(&self) -> &Arc<Inner> {
        self.inner()
    }

    fn target(&self) -> KeyspaceRef<'_> {
        self.target()
    }

    fn leaderless_options(&self) -> Option<(Option<Copies>, bool, Option<usize>)> {
        let it = &self.leaderless;
        let session = it.session.as_ref().map(|it| Arc::as_ptr(it).addr());
        it.is_set().then_some((it.copies, it.is_local, session))
    }

    fn send_leaderless<'a>(
        &'a self,
        dest: Where<'a>,
        op: LeaderlessOp,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(ShardId, LeaderlessResponse), Failure>> {
        Box::pin(self.request(dest, op, deadline))
    }
}

/// The result of a write to a leaderless keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// The number of replicas known to have stored it durably at the time of the response.
    pub copies: u32,
    /// The total number of replicas.
    pub replicas: u32,
    /// Whether a majority took part, so that the write has the guarantees of [`Copies::Quorum`].
    pub has_quorum: bool,
}
