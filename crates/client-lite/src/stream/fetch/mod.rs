//! Chooses the next jobs of a worker among several streams and their partitions. Runners use it
//! directly, and all other programs through `Streams.Fetch`.
//!
//! The worker has a lease in each *part*, which is an ordinary stream or one partition, and each
//! shard assigns it as many messages as the program could take from that part alone. A call asks all
//! parts how many wait, and takes only as many as the program can begin. Those that it leaves waiting
//! for long are *offered*, so that other workers may take them over.
//!
//! No task runs between calls, and the whole state fits into a short text (`token`). So any node can
//! serve a program's next call, and a repeated call gets the same deliveries.
//!
//! - FETCH-1 A job is taken only if no job that comes first by order or weight waits for the worker.
//! - FETCH-2 A call ends without a job only if none waits in any part that responds.
//! - FETCH-3 A part that does not respond holds up the others for at most `PATIENCE` at a time.

mod call;
mod late_reports;
mod membership;
mod part;
mod priorities;
mod token;

use std::time::{Duration, UNIX_EPOCH};

use atoll_api::job_headers::Backoff;
use atoll_api::queued_job::QueuedJobId;
use atoll_api::stream_op::TRIES_DEFAULT;
use atoll_api::{Delivery, DeliveryId, Token, WorkerReport, is_dead_letters};
use atoll_base::{Code, Failure, Feature};
use atoll_client_connection::clock::millis;
use atoll_client_connection::ids::random;
use atoll_cluster::catalog::partitions::{Partitions, token_with_partition};
use bytes::Bytes;

pub use self::late_reports::LateReports;
use self::part::Member;
use super::consumer::PREFETCH_MAX;
use super::{Stream, StreamPosition};

/// How long a call waits for the other parts after the first one has responded.
const PATIENCE: Duration = Duration::from_millis(500);
/// A call and the pause after it each last at most the TTL divided by this. That leaves about half of
/// the TTL for finding another node.
const CALLS_PER_TTL: u32 = 4;
/// The most streams of one worker.
const QUEUES_MAX: usize = 1024;

/// What stays the same in all calls of a worker.
#[derive(Clone)]
pub struct FetchOptions {
    /// The name of the consumer in each stream.
    pub consumer: Bytes,
    /// The most messages that the program works on at once.
    pub concurrency: u64,
    /// Where a new consumer begins, unless `position` says so.
    pub from: Option<u64>,
    /// Where a new consumer begins.
    pub position: StreamPosition,
    /// As [`ConsumerBuilder::by_key`](crate::ConsumerBuilder::by_key).
    pub by_key: bool,
    /// As [`ConsumerBuilder::tries`](crate::ConsumerBuilder::tries).
    pub tries: Option<u64>,
    /// As [`ConsumerBuilder::hold`](crate::ConsumerBuilder::hold).
    pub hold_ms: Option<u64>,
    /// The time to live of its leases.
    pub ttl: Duration,
    /// Set for a runner, which applies its tries, its hold and this backoff itself.
    pub runner: Option<Backoff>,
    /// Unless it is a runner: a suspect with fewer failures is not isolated.
    pub isolate_from_failures: u64,
}

/// A worker of one or more streams.
pub struct Fetcher {
    options: FetchOptions,
    queues: Vec<Queue>,
    /// The calls that have ended. The numbers of reports come from it.
    calls: u32,
    /// Until when a suspect must be the program's only message, in seconds since 1970; or 0.
    isolated_until: u32,
    /// The token must be one that a node of 0.5.0 can read, so it loses most of the state.
    has_short_token: bool,
}

struct Queue {
    /// The handle that the program has given.
    stream: Stream,
    weight: Option<f64>,
    /// Its claim to the next turn (`priorities`).
    credit: f64,
    record: Option<Partitions>,
    /// The partitions, or the stream itself.
    parts: Vec<Stream>,
    /// One for each part, unless the stream has been replaced or the worker has never joined.
    members: Vec<Member>,
}

/// What a program asks for in one call.
pub struct FetchRequest<'a> {
    /// How many messages the program works on. An answer may be lower than an earlier one.
    pub in_progress: &'a (dyn Fn() -> u64 + Sync),
    /// How long to wait for a message.
    pub wait: Duration,
    /// Lets the call end before the shard has stored that the program has the messages.
    pub may_report_later: bool,
    /// The deliveries of which the program wants to know whether they are lost.
    pub running: &'a [RunningDelivery],
}

/// The position of a stream among those of the worker, and a token that includes its partition.
pub type RunningDelivery = (usize, Token);

/// The result of a call.
#[derive(Default)]
pub struct Fetched {
    /// The program counts as working on all of them.
    pub jobs: Vec<FetchedJob>,
    /// Call again after this time, or as soon as the program has settled a message.
    pub pause: Duration,
    /// The worker had expired in some part, and has joined again.
    pub has_rejoined: bool,
    /// Those of [`FetchRequest::running`] that are lost, or whose lease may have ended.
    pub lost: Vec<RunningDelivery>,
    /// The streams that have failed while others have not.
    pub problems: Vec<(usize, Failure)>,
    /// For [`LateReports`].
    pub reports: Vec<(Stream, WorkerReport)>,
}

/// A delivery with its origin.
pub struct FetchedJob {
    /// The position of its stream among those of the worker.
    pub queue: usize,
    /// Its partition, or its stream.
    pub part: Stream,
    /// Its id as a job.
    pub id: QueuedJobId,
    /// The delivery as the shard has it.
    pub delivery: Delivery,
}

/// What a runner's options and a job's headers mean for one delivery.
#[derive(Clone, Copy)]
pub struct Retries {
    /// The limit of failures; 0: none.
    pub tries: u64,
    /// Its worker has crashed in its last try, so it must die without running.
    pub is_spent: bool,
    /// If it fails, it must die.
    pub is_last_try: bool,
    /// Otherwise it comes again after this time.
    pub backoff: Duration,
}

impl FetchedJob {
    /// Names the delivery in its part.
    #[must_use]
    pub fn delivery_id(&self, consumer: Bytes) -> DeliveryId {
        let (stream, offset) = (self.part.name.clone(), self.delivery.message.offset);
        DeliveryId { stream, consumer, offset, token: self.delivery.token }
    }

    /// Names the delivery among all of its worker.
    #[must_use]
    pub fn running(&self) -> RunningDelivery {
        (self.queue, token_with_partition(self.delivery.token, self.id.partition.unwrap_or(0)))
    }
}

impl Fetcher {
    /// Makes a worker that has not joined. Each stream comes with its weight, or none does.
    ///
    /// # Errors
    /// `InvalidArgument` for an option outside its range.
    pub fn new(
        streams: Vec<(Stream, Option<f64>)>,
        options: FetchOptions,
    ) -> Result<Self, Failure> {
        check(&streams, &options)?;
        let queue = |(stream, weight): (Stream, _)| {
            let record = stream.known();
            let parts = stream.parts(record.as_ref());
            Queue { stream, weight, credit: 0.0, record, parts, members: Vec::new() }
        };
        let queues = streams.into_iter().map(queue).collect();
        Ok(Self { options, queues, calls: 0, isolated_until: 0, has_short_token: false })
    }

    /// The longest wait of a call, and the longest pause after it.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.options.interval()
    }

    /// What a runner does if this job fails; `None` for other workers.
    #[must_use]
    pub fn retries(&self, job: &FetchedJob) -> Option<Retries> {
        self.options.retries(&job.part, &job.delivery)
    }
}

impl FetchOptions {
    fn interval(&self) -> Duration {
        self.ttl / CALLS_PER_TTL
    }

    fn retries(&self, part: &Stream, delivery: &Delivery) -> Option<Retries> {
        let Delivery { message, failures, is_suspect, .. } = delivery;
        let backoff = self.runner.map(|runners| message.own_backoff().unwrap_or(runners))?;
        // Until the cluster is upgraded, the default is the consumer's limit, which its shard applies.
        let default = || if part.has_feature(Feature::WorkerOptions) { TRIES_DEFAULT } else { 0 };
        let tries = message.own_tries().or(self.tries).unwrap_or_else(default);
        // A dead-letter stream has no dead letters of its own.
        let tries = if is_dead_letters(&part.name) { 0 } else { tries };
        Some(Retries {
            tries,
            // Otherwise its worker has allowed more tries, and it gets one here too.
            is_spent: *is_suspect && tries > 0 && *failures >= tries,
            is_last_try: tries > 0 && failures.saturating_add(1) >= tries,
            backoff: backoff.pause(*failures, random() as u32),
        })
    }

    /// Whether the program must work on this message alone.
    fn isolates(&self, part: &Stream, delivery: &Delivery) -> bool {
        delivery.is_suspect
            && match self.retries(part, delivery) {
                // Most crashes are not due to a job, and running all of a runner's jobs alone takes long.
                Some(it) => !it.is_spent && (it.is_last_try || delivery.failures >= 2),
                None => delivery.failures >= self.isolate_from_failures,
            }
    }
}

fn check(streams: &[(Stream, Option<f64>)], options: &FetchOptions) -> Result<(), Failure> {
    let (count, concurrency) = (streams.len(), options.concurrency);
    let weights = Vec::from_iter(streams.iter().filter_map(|(_, weight)| *weight));
    let is_valid = |it: &f64| *it > 0.0 && *it <= f64::from(u32::MAX);
    let text = if !(1..=QUEUES_MAX).contains(&count) {
        format!("a worker needs at least one stream and at most {QUEUES_MAX}, but has {count}")
    } else if !(1..=PREFETCH_MAX).contains(&concurrency) {
        let name = if options.runner.is_some() { "concurrency" } else { "prefetch" };
        format!("{name} is {concurrency}, 1 to {PREFETCH_MAX} are allowed")
    } else if ![0, count].contains(&weights.len()) || !weights.iter().all(is_valid) {
        format!("weights are {weights:?}, each of the {count} streams needs one above 0")
    } else {
        return options.runner.map_or(Ok(()), |it| it.check());
    };
    Err(Failure::new(Code::InvalidArgument, text))
}

/// The times in the state may come from another node's clock. They only decide when a call renews,
/// offers or waits, and never whether a message is delivered.
fn now_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// The time since `earlier_ms`. A time that is ahead counts as just as old, so that no wait lasts
/// until a slower clock has caught up.
fn age(earlier_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.abs_diff(earlier_ms))
}
