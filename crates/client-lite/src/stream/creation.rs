//! Creates and deletes partitioned streams.
//!
//! Both change the catalog, which users can't write, so a node does them after it has checked the
//! permissions on the name. Nodes also finish what an interrupted creation has left.
//!
//! An ordinary stream of the same name lies in another shard than the record. Each of the two
//! creations writes first and then looks for the other, so at most one succeeds.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{StreamOp, StreamOptions, TxnOp, is_dead_letters};
use atoll_base::{Code, Failure, Happened, Retry};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::link::Connector as _;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::plan::partitions as plan;
use atoll_transport::call::encode_stream_options;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::v1 as pb;
use futures_util::future::try_join_all;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use super::Stream;
use crate::client::Client;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl Stream {
    /// Creates the stream with 1 to 256 partitions, each in a shard of its own and with these
    /// options. Messages of one key stay in one partition, in order. Nothing happens if the stream
    /// exists with the same options and partitions.
    ///
    /// Cancel safe: the stream appears with all its partitions or not at all.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// client.stream("clicks").create_with_partitions(Default::default(), 16).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Stream::create`]; `PreconditionFailed` at the cluster's
    /// or the user's limit of shards.
    pub async fn create_with_partitions(
        &self,
        options: StreamOptions,
        partitions: u32,
    ) -> Result<(), Failure> {
        let request = pb::StreamCreateRequest {
            keyspace: self.keyspace.name().to_owned(),
            stream: self.name.clone(),
            options: Some(encode_stream_options(options)),
            subjects: Vec::new(),
            partitions,
        };
        if partitions == 0 || options.max_bytes == 0 {
            // On the wire, 0 selects the default.
            let text = "a stream needs at least 1 partition, and max bytes of at least 1";
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        self.keyspace.confirm_guards().await?;
        let (credentials, request) = (&self.keyspace.inner().links.credentials(), &request);
        let send = |channel: Channel| async move {
            let call = credentials.call(&channel, |token| async {
                StreamsClient::new(channel.clone()).create(token.request(request.clone())).await
            });
            call.await.map(drop)
        };
        if self.ask_node(send).await? {
            return Ok(());
        }
        self.check_not_ordinary().await?;
        let record = self.write_record(partitions, Some(options)).await?;
        self.complete(&record, options).await
    }

    /// Writes the record and the hidden keyspace, unless they exist.
    pub(crate) async fn write_record(
        &self,
        count: u32,
        pending: Option<StreamOptions>,
    ) -> Result<Partitions, Failure> {
        let name = (self.keyspace.name(), &self.name);
        let user = self.keyspace.owner.as_deref().filter(|it| it.has_share).map(|it| &*it.user);
        let plan = |catalog: &Catalog| plan::create_for(catalog, user, name, count, pending);
        self.keyspace.client.change_if_needed(plan, self.keyspace.deadline()).await?;
        self.record().ok_or_else(|| self.interrupted())
    }

    /// Creates the partitions and makes the stream visible, or removes a record that never can be.
    async fn complete(&self, record: &Partitions, options: StreamOptions) -> Result<(), Failure> {
        let partitions = self.all(record);
        let create = |it: &Self| StreamOp::Create { stream: it.name.clone(), options };
        let created = try_join_all(partitions.iter().map(|it| it.command(create(it)))).await;
        if record.pending.is_none() {
            return match created {
                Err(failure) if !partitions[0].exists_despite(&failure, options).await => {
                    Err(failure)
                }
                _ => Ok(()),
            };
        }
        let checked = match created {
            Ok(_) => self.check_not_ordinary().await,
            Err(failure) => Err(failure),
        };
        let client = &self.keyspace.client;
        match checked {
            Ok(()) => client.change_stream(record, |_| plan::publish(record)).await?,
            Err(failure)
                if matches!(failure.code, Code::AlreadyExists | Code::InvalidArgument)
                    || matches!(Refusal::of(&failure), Some(Refusal::ByteQuota { .. })) =>
            {
                client.change_stream(record, |it| plan::delete(it, record)).await?;
                return Err(failure);
            }
            Err(failure) => return Err(failure.with_happened(Happened::Maybe)),
        }
        let found = self.known().filter(|it| it.keyspace == record.keyspace);
        found.map(drop).ok_or_else(|| self.interrupted())
    }

    /// Whether a create has failed for lack of space, though this ordinary stream or partition exists
    /// with these options. A worker that creates its stream must be able to drain a full keyspace.
    async fn exists_despite(&self, failure: &Failure, options: StreamOptions) -> bool {
        failure.code == Code::DiskFull
            && self.own_counts().await.is_ok_and(|it| it.info.options == options)
    }

    fn interrupted(&self) -> Failure {
        let text = format!("stream {} was deleted while it was created", self.name.escape_ascii());
        Failure::new(Code::Conflict, text).with_happened(Happened::Maybe)
    }

    async fn check_not_ordinary(&self) -> Result<(), Failure> {
        match self.own_counts().await {
            Err(failure) if failure.code == Code::NotFound => Ok(()),
            Err(failure) => Err(failure),
            Ok(_) => {
                let name = self.name.escape_ascii();
                let text = format!("stream {name} already exists without partitions");
                Err(Failure::new(Code::AlreadyExists, text))
            }
        }
    }

    /// Creates an ordinary stream, unless a partitioned one has its name.
    pub(super) async fn create_ordinary(&self, options: StreamOptions) -> Result<(), Failure> {
        if self.record().is_some() {
            self.check_not_partitioned().await?;
        }
        let deadline = self.keyspace.deadline();
        loop {
            let op = StreamOp::Create { stream: self.name.clone(), options };
            let failure = match self.command(op).await {
                Ok(_) => return self.yield_to_partitioned(deadline).await,
                Err(failure) => failure,
            };
            if self.exists_despite(&failure, options).await {
                return Ok(());
            }
            if !matches!(Refusal::of(&failure), Some(Refusal::StreamHasPartitions { .. })) {
                return Err(failure);
            }
            // The node may not know yet that it was deleted.
            self.check_not_partitioned().await?;
            if Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// After an ordinary stream was created: a partitioned one of that name may have been created at
    /// the same time. Its creator gives up if it sees this stream. If it has not, this one goes.
    async fn yield_to_partitioned(&self, deadline: Instant) -> Result<(), Failure> {
        loop {
            let Err(failure) = self.check_not_partitioned().await else { return Ok(()) };
            match self.record() {
                Some(record) if record.pending.is_none() => {
                    self.command(StreamOp::Delete { stream: self.name.clone() }).await?;
                    return Err(failure);
                }
                _ if failure.code != Code::AlreadyExists || Instant::now() >= deadline => {
                    return Err(failure.with_happened(Happened::Maybe));
                }
                _ => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn check_not_partitioned(&self) -> Result<(), Failure> {
        self.confirmed().await;
        let (parent, map) = (self.keyspace.id().await?, self.keyspace.inner().map.load());
        map.catalog.partitioned().check_free(parent, &self.name)
    }

    /// Deletes all partitions in one transaction.
    ///
    /// Boxed, so that only this crate compiles it.
    pub(super) fn delete_partitioned<'a>(
        &'a self,
        record: &'a Partitions,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            if is_dead_letters(&self.name) {
                let (name, home) = (self.name.escape_ascii(), record.stream.escape_ascii());
                return Err(Failure::new(
                    Code::InvalidArgument,
                    format!("{name} is deleted with {home}"),
                ));
            }
            let keyspace = self.keyspace.name().to_owned();
            let request = &pb::StreamDeleteRequest { keyspace, stream: self.name.clone() };
            let credentials = &self.keyspace.inner().links.credentials();
            let send = |channel: Channel| async move {
                let call = credentials.call(&channel, |token| async {
                    StreamsClient::new(channel.clone()).delete(token.request(request.clone())).await
                });
                call.await.map(drop)
            };
            if self.ask_node(send).await? {
                return Ok(());
            }
            let client = &self.keyspace.client;
            client.await_resolved(&[&record.keyspace_name()]).await;
            client.change_stream(record, |it| plan::delete(it, record)).await
        })
    }

    /// Has a node make a change. Returns false if this client is to make it.
    pub(super) async fn ask_node<F: Future<Output = Result<(), Failure>>>(
        &self,
        send: impl Fn(Channel) -> F,
    ) -> Result<bool, Failure> {
        let (client, deadline) = (&self.keyspace.client, self.keyspace.deadline());
        loop {
            let Some(channel) = client.planning_node(deadline).await? else { return Ok(false) };
            let late = |_| Failure::new(Code::DeadlineExceeded, "the node did not respond in time");
            match timeout_at(deadline, send(channel)).await.map_err(late)? {
                Ok(()) => break,
                Err(failure)
                    if failure.happened == Happened::No
                        && failure.retry != Retry::Never
                        && Instant::now() + 2 * RETRY_PAUSE < deadline =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(failure) => return Err(failure),
            }
        }
        self.confirmed().await;
        Ok(true)
    }
}

impl Client {
    /// Completes a pending stream, or removes one that has lost a keyspace. Nodes call this.
    /// Idempotent.
    #[doc(hidden)]
    pub async fn finish_stream(&self, record: &Partitions) -> Result<(), Failure> {
        let catalog = self.newest_catalog().await?;
        let parent = catalog.keyspace_name(record.parent);
        match (parent.filter(|_| !plan::is_orphan(&catalog, record)), record.pending) {
            (None, _) => self.change_stream(record, |it| plan::delete(it, record)).await,
            (Some(parent), Some(options)) => {
                self.keyspace(parent).stream(record.stream.clone()).complete(record, options).await
            }
            (Some(_), None) => Ok(()),
        }
    }

    /// Commits a plan, unless the record has changed.
    async fn change_stream(
        &self,
        record: &Partitions,
        plan: impl Fn(&Catalog) -> TxnOp,
    ) -> Result<(), Failure> {
        let is_current =
            |it: &Catalog| it.partitioned().in_keyspace(record.keyspace) == Some(record);
        let plan = |catalog: &Catalog| Ok(is_current(catalog).then(|| plan(catalog)));
        self.change_if_needed(plan, self.default_deadline()).await
    }
}
