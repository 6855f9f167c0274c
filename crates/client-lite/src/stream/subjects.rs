//! Subjects whose messages are appended to a stream.
//!
//! They are records of the catalog, which users can't write. So a node
//! changes them after it has checked the caller's permissions on the stream and on the subjects.

use std::time::Duration;

use atoll_api::{Compare, StreamOptions, TxnOp, is_dead_letters};
use atoll_base::{Code, Failure, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::link::Connector as _;
use atoll_cluster::catalog::StreamName;
use atoll_cluster::subjects::Pattern;
use atoll_cluster::{Catalog, RequestBody, ResponseBody};
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::v1 as pb;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::Stream;

/// How long a change waits for one node to apply it.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Stream {
    /// [`Stream::create`], then [`Stream::set_subjects`] if there are patterns. Bad patterns create
    /// nothing.
    ///
    /// # Errors
    /// As [`Stream::create`] and [`Stream::set_subjects`].
    pub async fn create_with_subjects(
        &self,
        options: StreamOptions,
        patterns: &[impl AsRef<str>],
    ) -> Result<(), Failure> {
        let patterns = parse(patterns)?;
        self.create(options).await?;
        if patterns.is_empty() { Ok(()) } else { self.store_subjects(&patterns).await }
    }

    /// From now on, messages published to subjects that match one of these patterns are appended to
    /// the stream. Replaces the patterns that it had.
    ///
    /// A user other than `root` needs `readwrite` on the stream, and on its old and new subjects.
    /// Such a user gets `AlreadyExists` for subjects that feed another stream, and `TooLarge` for
    /// over 128 patterns in its streams.
    ///
    /// # Errors
    /// `InvalidArgument` for a bad pattern, `NotFound` when there is no such stream, `TooLarge` for
    /// over 1,024 patterns in the cluster, and as [`Keyspace::put`](crate::Keyspace::put).
    pub async fn set_subjects(&self, patterns: &[impl AsRef<str>]) -> Result<(), Failure> {
        let patterns = parse(patterns)?;
        self.keyspace.confirm_guards().await?;
        self.check_feedable().await?;
        self.store_subjects(&patterns).await
    }

    /// [`Stream::set_subjects`] for subjects that feed no other stream. Nodes call this.
    /// `allows` sees the users and the subjects of all streams as they are when the change commits.
    ///
    /// # Errors
    /// `AlreadyExists` if a subject would feed two streams; `PreconditionFailed` if it has other
    /// subjects and `replaces` is false; otherwise as [`Stream::set_subjects`].
    #[doc(hidden)]
    pub async fn claim_subjects(
        &self,
        patterns: &[impl AsRef<str>],
        replaces: bool,
        allows: impl Fn(&Catalog) -> Result<(), Failure> + Sync,
    ) -> Result<(), Failure> {
        let (patterns, name) = (parse(patterns)?, self.full_name());
        if !patterns.is_empty() {
            self.check_feedable().await?;
        }
        let check = |catalog: &Catalog| {
            allows(catalog)?;
            let all = catalog.stream_subjects();
            if !replaces && ![&[], &patterns[..]].contains(&all.of(&name)) {
                return Err(Failure::new(
                    Code::PreconditionFailed,
                    "the stream has other subjects",
                ));
            }
            let unclaimed = all.check_unclaimed(&name, &patterns, catalog.revision())?;
            Ok(vec![unclaimed, catalog.auth().unchanged()])
        };
        self.store_subjects_if(&patterns, check).await
    }

    async fn check_feedable(&self) -> Result<(), Failure> {
        if is_dead_letters(&self.name) {
            let text =
                format!("dead-letter stream {} can't have subjects", self.name.escape_ascii());
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        self.routed(|record| async move {
            match record {
                Some(_) => Err(self.unsupported("a publisher to subjects")),
                None => self.own_counts().await.map(drop),
            }
        })
        .await
    }

    /// The patterns of the subjects that feed the stream, from this client's copy of the catalog.
    #[must_use]
    pub fn subjects(&self) -> Vec<String> {
        let map = self.keyspace.inner().map.load();
        map.catalog.stream_subjects().of(&self.full_name()).iter().map(Pattern::to_string).collect()
    }

    /// The names of its keyspace and of itself.
    #[doc(hidden)]
    #[must_use]
    pub fn full_name(&self) -> StreamName {
        (self.keyspace.name().to_owned(), self.name.clone())
    }

    pub(super) async fn store_subjects(&self, patterns: &[Pattern]) -> Result<(), Failure> {
        let (inner, deadline) = (self.keyspace.inner(), self.keyspace.deadline());
        inner.newest_map(deadline).await?;
        let map = inner.map.load_full();
        let is_changed = map.catalog.stream_subjects().of(&self.full_name()) != patterns;
        if !is_changed && patterns.is_empty() {
            return Ok(());
        }
        if is_changed && self.send_subjects(patterns).await? {
            // So that `subjects` has the change. After a failure, the catalog's watch brings it.
            let _ = inner.newest_map(deadline).await;
            return Ok(());
        }
        self.store_subjects_if(patterns, |_| Ok(Vec::new())).await
    }

    /// Has a node replace the patterns. Returns false if this client is to do that.
    ///
    /// Boxed, so that only this crate compiles it.
    fn send_subjects<'a>(
        &'a self,
        patterns: &'a [Pattern],
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            let (keyspace, stream) = self.full_name();
            let subjects = patterns.iter().map(Pattern::to_string).collect();
            let request = &pb::StreamSetSubjectsRequest { keyspace, stream, subjects };
            let credentials = &self.keyspace.inner().links.credentials();
            let send = |channel: Channel| async move {
                let call = credentials.call(&channel, |token| async {
                    let request = token.request(request.clone());
                    StreamsClient::new(channel.clone()).set_subjects(request).await
                });
                call.await.map(drop)
            };
            self.ask_node(send).await
        })
    }

    async fn store_subjects_if(
        &self,
        patterns: &[Pattern],
        check: impl Fn(&Catalog) -> Result<Vec<Compare>, Failure> + Sync,
    ) -> Result<(), Failure> {
        let plan = |catalog: &Catalog| {
            let compares = check(catalog)?;
            let step = catalog.stream_subjects().plan(&self.full_name(), patterns)?;
            Ok(step.map(|step| TxnOp { compares, then: vec![step], ..TxnOp::default() }))
        };
        self.keyspace.client.change_if_needed(plan, self.keyspace.deadline()).await?;
        if !patterns.is_empty() {
            self.wait_for_nodes().await;
        }
        Ok(())
    }

    /// Waits until the reachable replicas of the catalog have the change, so that their nodes do
    /// not miss the caller's next message.
    async fn wait_for_nodes(&self) {
        let inner = self.keyspace.inner();
        let map = inner.map.load_full();
        let Ok(system) = map.shard(ShardId::SYSTEM) else { return };
        for member in system.members.iter().filter(|it| it.role != crate::Role::Witness) {
            let deadline = Instant::now() + NODE_TIMEOUT;
            let status =
                || inner.call_node(system.shard, member.node, RequestBody::Status, deadline);
            while let Ok(ResponseBody::Status(status)) = status().await
                && status.revision < map.catalog.revision()
                && Instant::now() < deadline
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

fn parse(patterns: &[impl AsRef<str>]) -> Result<Vec<Pattern>, Failure> {
    let all: Result<_, _> = patterns.iter().map(|text| Pattern::new(text.as_ref())).collect();
    all.map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))
}
