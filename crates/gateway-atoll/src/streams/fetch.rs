//! `Streams.Fetch` and `Streams.Leave`, for workers that belong to no node. Each call rebuilds its
//! worker from the field `worker`; [`atoll_client::fetch`] has the rules.

use std::time::Duration;

use atoll_api::{Token, stream_home};
use atoll_base::{Code, Failure};
use atoll_client::fetch::{FetchOptions, FetchRequest, Fetched, FetchedJob, Fetcher};
use atoll_client::{Backoff, Bytes};
use atoll_gateway::access::Login;
use atoll_gateway::access::grpc::login_of;
use atoll_transport::call::encode_delivery;
use atoll_wire::v1 as pb;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::try_join_all;
use tonic::{Request, Status};

use super::{check_join, position, ttl_of};
use crate::Services;
use crate::request::{TIMEOUT_MAX, invalid, keyspace_of, refused, time_to_serve};

const FETCH: &str = "/atoll.v1.Streams/Fetch";
const LEAVE: &str = "/atoll.v1.Streams/Leave";

pub(super) async fn run(
    services: &Services,
    mut request: Request<pb::StreamFetchRequest>,
) -> Result<pb::StreamFetchResponse, Status> {
    let login = login_of(&request)?;
    let wire = std::mem::take(request.get_mut());
    let join = wire.join.ok_or_else(|| invalid("fetch refused: it has no field join"))?;
    if join.confirm || join.heartbeat_ms != 0 {
        return Err(invalid("fetch refused: confirm and heartbeat_ms are for Consume"));
    }
    let options = FetchOptions {
        isolate_from_failures: wire.isolate_from_failures,
        ..options_of(&join).map_err(refused)?
    };
    let queues = queues_of(join.keyspace, join.stream, wire.queues).map_err(refused)?;
    let mut fetcher = resume(services, &request, queues, options, &wire.worker)?;
    let wait = if wire.wait_ms == 0 { TIMEOUT_MAX } else { Duration::from_millis(wire.wait_ms) };
    let running =
        Vec::from_iter(wire.running.iter().map(|it| (it.queue as usize, Token(it.token))));
    let call = FetchRequest {
        in_progress: &|| wire.in_progress.into(),
        wait: wait.min(time_to_serve(&request).unwrap_or(TIMEOUT_MAX)),
        may_report_later: wire.report_later,
        running: &running,
    };
    let fetched = if fetcher.is_new() {
        // If this response is lost, the repeat makes another worker. So it has no deliveries.
        fetcher.join().await.map(|()| Fetched::default())
    } else {
        check_leases(&login, FETCH, &fetcher).await.map_err(refused)?;
        fetcher.fetch(&call).await
    };
    Ok(respond(services, &fetcher, fetched.map_err(refused)?))
}

/// Removes a worker from its consumers, and revokes its leases.
pub(super) async fn leave(
    services: &Services,
    mut request: Request<pb::StreamLeaveRequest>,
) -> Result<(), Status> {
    let login = login_of(&request)?;
    let pb::StreamLeaveRequest { keyspace, stream, consumer, worker, queues } =
        std::mem::take(request.get_mut());
    let options =
        options_of(&pb::StreamJoin { consumer, ..pb::StreamJoin::default() }).map_err(refused)?;
    let queues = queues_of(keyspace, stream, queues).map_err(refused)?;
    let mut fetcher = resume(services, &request, queues, options, &worker)?;
    check_leases(&login, LEAVE, &fetcher).await.map_err(refused)?;
    fetcher.leave().await.map_err(refused)
}

fn options_of(join: &pb::StreamJoin) -> Result<FetchOptions, Failure> {
    check_join(join)?;
    let backoff = join.backoff.map_or_else(Backoff::default, |it| Backoff {
        first: Duration::from_millis(it.first_ms),
        max: Duration::from_millis(it.max_ms),
        jitter: it.jitter,
    });
    if join.backoff.is_some() && !join.runner {
        return Err(Failure::new(
            Code::InvalidArgument,
            "join refused: only a runner has a backoff",
        ));
    }
    Ok(FetchOptions {
        consumer: join.consumer.clone(),
        concurrency: join.prefetch.max(1).into(),
        from: join.from,
        position: position(&join.position)?,
        by_key: join.by_key,
        tries: join.tries,
        hold_ms: join.hold_ms,
        ttl: ttl_of(join),
        runner: join.runner.then_some(backoff),
        isolate_from_failures: 0,
    })
}

fn queues_of(
    keyspace: String,
    stream: Bytes,
    queues: Vec<pb::StreamQueue>,
) -> Result<Vec<pb::StreamQueue>, Failure> {
    if queues.is_empty() {
        return Ok(vec![pb::StreamQueue { keyspace, stream, weight: 0.0 }]);
    }
    if !stream.is_empty() {
        return Err(Failure::new(
            Code::InvalidArgument,
            "request refused: give either a stream or queues",
        ));
    }
    Ok(queues)
}

fn resume<T>(
    services: &Services,
    request: &Request<T>,
    queues: Vec<pb::StreamQueue>,
    options: FetchOptions,
    worker: &str,
) -> Result<Fetcher, Status> {
    let owner = login_of(request)?.owner().map_err(refused)?;
    let streams = queues.into_iter().map(|it| {
        let keyspace = keyspace_of(&services.client, request, &it.keyspace).owned_by(owner.clone());
        (keyspace.stream(it.stream), (it.weight != 0.0).then_some(it.weight))
    });
    let mut fetcher = Fetcher::new(streams.collect(), options).map_err(refused)?;
    fetcher.resume(URL_SAFE_NO_PAD.decode(worker).ok().map(Bytes::from)).map_err(refused)?;
    Ok(fetcher)
}

/// Checks that the caller may write all that the worker's leases hold, since it could have forged them.
async fn check_leases(login: &Login, call: &str, fetcher: &Fetcher) -> Result<(), Failure> {
    let checks = fetcher.leases().map(async |(stream, lease)| {
        let (keyspace, home) = (stream.keyspace().name(), stream_home(stream.name()));
        login.check_renewal(call, (keyspace, &home), &[lease]).await
    });
    try_join_all(checks).await.map(drop)
}

fn respond(services: &Services, fetcher: &Fetcher, fetched: Fetched) -> pb::StreamFetchResponse {
    let Fetched { jobs, pause, has_rejoined, lost, problems, reports } = fetched;
    let unreported = !reports.is_empty() && !jobs.is_empty();
    // The node sends them, so they also arrive if the program crashes at once. A shutdown waits for that.
    reports.into_iter().for_each(|it| services.late_reports.add(it, services.flight.begin()));
    let lost = lost
        .into_iter()
        .map(|(queue, token)| pb::RunningDelivery { queue: queue as u32, token: token.0 });
    let problems = problems.into_iter().map(|(queue, failure)| pb::QueueProblem {
        queue: queue as u32,
        code: failure.code.name().to_owned(),
        message: failure.message,
    });
    pb::StreamFetchResponse {
        deliveries: jobs.into_iter().map(|it| encode(fetcher, it)).collect(),
        worker: URL_SAFE_NO_PAD.encode(fetcher.token()),
        pause_ms: pause.as_millis() as u64,
        rejoined: has_rejoined,
        unreported,
        lost: lost.collect(),
        problems: problems.collect(),
    }
}

fn encode(fetcher: &Fetcher, job: FetchedJob) -> pb::StreamDelivery {
    let retries = fetcher.retries(&job).map(|it| pb::Retries {
        is_spent: it.is_spent,
        is_last_try: it.is_last_try,
        backoff_ms: it.backoff.as_millis() as u64,
    });
    let (queue, token) = job.running();
    pb::StreamDelivery {
        token: token.0,
        queue: queue as u32,
        partition: job.id.partition,
        job: job.id.to_string(),
        retries,
        stream_checksum: 0,
        suspect: false,
        rate_limited: false,
        ..encode_delivery(job.delivery)
    }
}
