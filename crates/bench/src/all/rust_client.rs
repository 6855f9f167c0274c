//! The loads through the Rust library, in this process.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use atoll_base::Rng;
use atoll_client::{
    Client, Keys, Keyspace, NamedJob, NewMessage, Received, Retention, Runner, Stream,
    StreamOptions,
};
use bytes::Bytes;
use tokio::task::JoinSet;

use super::load::{Load, Operation};
use super::sample::{self, Sample};
use crate::process::Server;
use crate::workload::{RANGE_KEYS, Workload};

const ECHO: &str = "echo.rust";
const HANDLERS: u64 = 32;
const JOIN_JOBS: usize = 10;
/// Of leases and outcomes.
const TTL: Duration = Duration::from_secs(600);

pub(super) struct RustClient {
    client: Client,
    keyspace: Keyspace,
    events: Stream,
    jobs: Stream,
    /// Makes names and seeds unique.
    counter: Cell<u64>,
    _runner: Runner,
    _responder: JoinSet<Result<()>>,
}

impl RustClient {
    /// Starts the runner and the subscriber that serve this client's jobs and requests.
    pub(super) async fn start(client: &Client) -> Result<Rc<Self>> {
        let keyspace = client.keyspace("default");
        let jobs = keyspace.stream("jobs-rust");
        jobs.create(StreamOptions { retention: Retention::Work, ..Default::default() }).await?;
        let runner = jobs.work(async |_| Ok(())).concurrency(HANDLERS).start().await?;
        let mut requests = client.subscribe(ECHO).start().await?;
        let replier = client.clone();
        let mut responder = JoinSet::new();
        responder.spawn_local(async move {
            while let Received::Message(request) = requests.next().await? {
                replier.publish(request.reply, "").await?;
            }
            bail!("requests were lost")
        });
        Ok(Rc::new(Self {
            client: client.clone(),
            events: keyspace.stream("events"),
            keyspace,
            jobs,
            counter: Cell::new(0),
            _runner: runner,
            _responder: responder,
        }))
    }

    pub(super) async fn run(
        self: &Rc<Self>,
        load: Load,
        length: Duration,
        servers: &[Server],
    ) -> Result<Sample> {
        let workload = Workload::new(load.keys, load.value_bytes);
        let caller = |_| {
            let (this, workload) = (Rc::clone(self), workload.clone());
            let mut rng = Rng::new(self.next_number());
            async move || this.call(load.operation, &workload, &mut rng).await
        };
        sample::repeat((0..load.callers).map(caller), length, servers).await
    }

    async fn call(&self, operation: Operation, workload: &Workload, rng: &mut Rng) -> Result<()> {
        let Self { client, keyspace, jobs, .. } = self;
        let key = workload.any_key(rng);
        let value = workload.any_value(rng);
        let message = || NewMessage { body: value.clone(), ..NewMessage::default() };
        let new_name = || format!("rust/{}", self.next_number());
        match operation {
            Operation::Put => drop(keyspace.put(key, value).await?),
            Operation::Get => ensure!(keyspace.get(key).await?.is_some(), "a key is missing"),
            Operation::Scan => {
                let found = keyspace.scan(Keys::prefix(workload.any_prefix(rng))).collect().await?;
                ensure!(found.len() as u64 == RANGE_KEYS, "a scan found {} keys", found.len());
            }
            Operation::Watch => {
                let name = new_name();
                let mut watch = keyspace.watch(Keys::one(name.clone())).start().await?;
                keyspace.put(name, value).await?;
                watch.next().await.context("a watch ended")??;
            }
            Operation::Lease => {
                let lease = keyspace.leases().grant(TTL).await?;
                let id = lease.id();
                // A drop would revoke it too, but would not wait for that.
                lease.let_expire();
                keyspace.leases().revoke(id).await?;
            }
            Operation::Lock => keyspace.lock(new_name()).acquire().await?.release().await?,
            Operation::Update => self.update("default", &[key], &value).await?,
            Operation::UpdateTwoShards => {
                let keys = [b"a", b"z"].map(|first| Bytes::from([first, &key[..]].concat()));
                self.update("split", &keys, &value).await?;
            }
            Operation::Request => drop(client.request(ECHO, value).await?),
            Operation::Publish => drop(self.events.publish(message()).await?),
            Operation::Outcome => {
                let name = new_name();
                jobs.publish_named_job(NamedJob::new(name.clone(), message()).keep(TTL)).await?;
                jobs.job_result(name).await?;
            }
            Operation::Join => {
                let name = new_name();
                let last = NamedJob::new(name.clone(), message()).keep(TTL);
                jobs.publish_join(name.clone(), vec![message(); JOIN_JOBS], jobs, last).await?;
                jobs.job_result(name).await?;
            }
            Operation::AddJob | Operation::FinishJob | Operation::UpdateAccount => {
                bail!("only Node has the loads of the queue")
            }
        }
        Ok(())
    }

    async fn update(&self, keyspace: &str, keys: &[Bytes], value: &Bytes) -> Result<()> {
        let committed = self.client.transaction(async |transaction| {
            for key in keys {
                transaction.get(keyspace, key.clone()).await?;
                transaction.put(keyspace, key.clone(), value.clone());
            }
            Ok(())
        });
        Ok(committed.await?)
    }

    fn next_number(&self) -> u64 {
        self.counter.replace(self.counter.get() + 1)
    }
}
