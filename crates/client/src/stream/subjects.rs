//! Subjects whose messages are appended to a stream.

use std::time::Duration;

use atoll_api::{Compare, StreamOptions, TxnOp, is_dead_letters};
use atoll_base::{Code, Failure, ShardId};
use atoll_cluster::catalog::StreamName;
use atoll_cluster::subjects::Pattern;
use atoll_cluster::{Catalog, RequestBody, ResponseBody};
use tokio::time::Instant;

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
    /// # Errors
    /// `InvalidArgument` for a bad pattern, `NotFound` when there is no such stream, `TooLarge` for
    /// over 1,024 patterns in the cluster, and as [`Keyspace::put`](crate::Keyspace::put).
    pub async fn set_subjects(&self, patterns: &[impl AsRef<str>]) -> Result<(), Failure> {
        let patterns = parse(patterns)?;
        self.check_feedable().await?;
        self.store_subjects(&patterns).await
    }

    /// [`Stream::set_subjects`] for subjects that feed no other stream.
    ///
    /// # Errors
    /// `AlreadyExists` if a subject would feed two streams; `PreconditionFailed` if it has other
    /// subjects and `replaces` is false; otherwise as [`Stream::set_subjects`].
    #[doc(hidden)]
    pub async fn claim_subjects(
        &self,
        patterns: &[impl AsRef<str>],
        replaces: bool,
    ) -> Result<(), Failure> {
        let (patterns, name) = (parse(patterns)?, self.full_name());
        self.check_feedable().await?;
        let check = |catalog: &Catalog| {
            let all = catalog.stream_subjects();
            if !replaces && ![&[], &patterns[..]].contains(&all.of(&name)) {
                return Err(Failure::new(
                    Code::PreconditionFailed,
                    "the stream has other subjects",
                ));
            }
            all.check_unclaimed(&name, &patterns, catalog.revision()).map(|it| vec![it])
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
                None => self.own_status().await.map(drop),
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

    fn full_name(&self) -> StreamName {
        (self.keyspace.name().to_owned(), self.name.clone())
    }

    pub(super) async fn store_subjects(&self, patterns: &[Pattern]) -> Result<(), Failure> {
        self.store_subjects_if(patterns, |_| Ok(Vec::new())).await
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
