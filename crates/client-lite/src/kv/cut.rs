//! Finds a consistent cut of keyspaces, one revision per shard: sends the requests of
//! [`SnapshotRounds`] and measures how long they take.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, Revision, ShardId};
use atoll_cluster::call::Call;
use atoll_cluster::snapshot::{Progress, SnapshotRounds};
use atoll_cluster::{Descriptor, RequestBody, ResponseBody};
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::keyspace::Keyspace;
use crate::client::Client;
use crate::rpc::call::{Inner, Where};
use crate::rpc::conflicts::ConflictRetries;
use crate::rpc::keys::Keys;

/// A shard with the name of its keyspace.
pub(crate) type NamedShard = (String, Descriptor);

/// The search for one cut. Dropping it ends its delay of writes.
pub(crate) struct Cut {
    client: Client,
    keyspaces: Vec<Keyspace>,
    keys: Keys,
    shards: Vec<NamedShard>,
    rounds: SnapshotRounds,
    requests: Vec<(usize, RequestBody)>,
    retries: ConflictRetries,
    /// When to give up on shards that keep moving; cleared by a complete round.
    moved_deadline: Option<Instant>,
    /// What differed in the last two rounds.
    changed: Option<String>,
}

impl Cut {
    pub(crate) async fn begin(
        client: &Client,
        keyspaces: BTreeSet<String>,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        if keyspaces.is_empty() {
            return Err(Failure::new(Code::InvalidArgument, "a snapshot needs a keyspace"));
        }
        let keyspaces = keyspaces.iter().map(|name| client.keyspace(name)).collect();
        Self::of_keys(client, keyspaces, Keys::all(), deadline).await
    }

    /// Searches only among the shards that hold these keys.
    pub(crate) async fn of_keys(
        client: &Client,
        keyspaces: Vec<Keyspace>,
        keys: Keys,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let shards = shards_with(&keyspaces, &keys, deadline).await?;
        let (rounds, requests) = rounds_of(&shards);
        let (client, retries) = (client.clone(), ConflictRetries::new());
        Ok(Self {
            client,
            keyspaces,
            keys,
            shards,
            rounds,
            requests,
            retries,
            moved_deadline: None,
            changed: None,
        })
    }

    /// Takes steps until the cut is found.
    pub(crate) async fn find(
        mut self,
        deadline: Instant,
    ) -> Result<Vec<(NamedShard, Revision)>, Failure> {
        loop {
            if let Some(found) = self.step(async { Ok::<_, Failure>(None) }, deadline).await? {
                return Ok(found);
            }
            if Instant::now() + self.pause() >= deadline {
                let text = format!("no snapshot within {:?}", self.client.inner().options.timeout);
                let failure = Failure::new(Code::DeadlineExceeded, text);
                return Err(self.explained(failure.with_happened(Happened::No)));
            }
            self.wait().await;
        }
    }

    /// Sends one request to each shard. Returns the cut once it is found.
    ///
    /// If these requests read the revisions, `other` runs with them. It reads further state of the
    /// same moment, and names a part that has changed since it ran last.
    pub(crate) async fn step<E: From<Failure>>(
        &mut self,
        other: impl Future<Output = Result<Option<String>, E>>,
        deadline: Instant,
    ) -> Result<Option<Vec<(NamedShard, Revision)>>, E> {
        let (started, is_round) = (Instant::now(), self.rounds.reads_revisions());
        let (inner, mut calls) = (Arc::clone(self.client.inner()), Vec::new());
        for (at, body) in std::mem::take(&mut self.requests) {
            let (inner, shard) = (&inner, self.shards[at].1.shard);
            calls.push(async move { (at, send(inner, shard, body, deadline).await) });
        }
        let responses = FuturesUnordered::from_iter(calls).collect::<Vec<_>>();
        let (responses, other) =
            join(responses, async { if is_round { other.await } else { Ok(None) } }).await;
        let other = other?;
        self.rounds.measured(started.elapsed());
        if other.is_some() {
            self.rounds.note_change();
        }
        let mut progress = Progress::Waiting;
        for (at, response) in responses {
            progress = self.rounds.on_answer(at, response);
        }
        if is_round {
            let shard = self.rounds.changed_part().map(|at| &self.shards[at]);
            let shard = shard.map(|(name, it)| format!("shard {} of keyspace {name}", it.shard));
            self.changed = other.or(shard).or(self.changed.take());
        }
        match progress {
            Progress::Ask(next) => {
                self.requests = next;
                self.moved_deadline.take_if(|_| is_round);
            }
            Progress::Taken(revisions) => {
                return Ok(Some(self.shards.iter().cloned().zip(revisions).collect()));
            }
            Progress::Failed(failure) if failure.code == Code::StaleEpoch => {
                self.release();
                let deadline = *self.moved_deadline.get_or_insert(deadline);
                self.retries.pause(&inner, failure, deadline).await?;
                self.shards = shards_with(&self.keyspaces, &self.keys, deadline).await?;
                (self.rounds, self.requests) = rounds_of(&self.shards);
            }
            Progress::Failed(failure) => return Err(self.explained(failure).into()),
            Progress::Waiting => {
                let failure = Failure::new(Code::Internal, "the snapshot has no shards");
                return Err(failure.with_happened(Happened::No).into());
            }
        }
        Ok(None)
    }

    /// The shards that the next step asks.
    #[cfg(feature = "backup")]
    pub(crate) fn shards(&self) -> &[NamedShard] {
        &self.shards
    }

    /// The time between the last step and the next one.
    pub(crate) fn pause(&self) -> Duration {
        self.rounds.pause()
    }

    pub(crate) async fn wait(&self) {
        if !self.pause().is_zero() {
            tokio::time::sleep(self.pause()).await;
        }
    }

    /// Adds what kept changing to the failure of a search that took too long.
    pub(crate) fn explained(&self, mut failure: Failure) -> Failure {
        if let Some(changed) = &self.changed
            && matches!(failure.code, Code::Overloaded | Code::DeadlineExceeded)
        {
            failure.message = format!("{changed} kept changing: {}", failure.message);
        }
        failure
    }

    fn release(&self) {
        if self.rounds.has_delayed() {
            let (inner, deadline) = (self.client.inner(), self.client.default_deadline());
            inner.runtime.spawn(delay(Arc::clone(inner), &self.shards, Duration::ZERO, deadline));
        }
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        self.release();
    }
}

impl Client {
    pub(crate) async fn shards_of(
        &self,
        names: &BTreeSet<String>,
        deadline: Instant,
    ) -> Result<Vec<NamedShard>, Failure> {
        let keyspaces: Vec<_> = names.iter().map(|name| self.keyspace(name)).collect();
        shards_with(&keyspaces, &Keys::all(), deadline).await
    }
}

async fn shards_with(
    keyspaces: &[Keyspace],
    keys: &Keys,
    deadline: Instant,
) -> Result<Vec<NamedShard>, Failure> {
    let mut all = Vec::new();
    for keyspace in keyspaces {
        let shards = keyspace.shards(keys, deadline).await?;
        all.extend(shards.into_iter().map(|shard| (keyspace.name().to_owned(), shard)));
    }
    Ok(all)
}

fn rounds_of(shards: &[NamedShard]) -> (SnapshotRounds, Vec<(usize, RequestBody)>) {
    SnapshotRounds::begin(shards.iter().map(|(_, shard)| shard.range()).collect())
}

/// Sends a request to a shard's leader. Does not retry `StaleEpoch`, which restarts the snapshot.
pub(crate) async fn send(
    inner: &Inner,
    shard: ShardId,
    body: RequestBody,
    deadline: Instant,
) -> Result<ResponseBody, Failure> {
    let mut call = Call::of(&body).ending_if_moved();
    Ok(inner.run(&mut call, Where::Shard(shard), deadline, |_| body.clone()).await?.1)
}

/// Sets the write delay; zero ends it early. If a request is lost, the delay expires.
pub(super) fn delay(
    inner: Arc<Inner>,
    shards: &[NamedShard],
    time: Duration,
    deadline: Instant,
) -> impl Future<Output = ()> + use<> {
    let shards: Vec<ShardId> = shards.iter().map(|(_, it)| it.shard).collect();
    async move {
        let delay = |shard| send(&inner, shard, RequestBody::DelayWrites { time }, deadline);
        join_all(shards.into_iter().map(delay)).await;
    }
}
