//! `Streams.Fetch`: workers that belong to no node.
//!
//! A shard knows a worker by its lease, and returns its deliveries after a given token. The caller
//! keeps both ([`WorkerState`]), so any node can serve the next call, and a repeated call gets the
//! same deliveries. Each call renews the leases, waits for deliveries, and reports to the shard
//! which of them the program is about to get. If no other worker can take them meanwhile, the caller
//! may ask to get them before that report, which also saves renewals (`late_reports`).
//!
//! As in the client library, a program works on a suspect alone, and idle workers take over the
//! messages that wait for a busy program.

use std::time::Duration;

use atoll_api::{
    Delivery, JoinOp, LeaseOp, LeaseReply, StreamOp, Token, WorkerReport,
    WorkerState as ProgramState, stream_home,
};
use atoll_base::{Code, Failure, Happened, Retry};
use atoll_client::observer::{self, CallMemory, HeldBytes, inherited};
use atoll_client::{Bytes, Stream, StreamPosition};
use atoll_cluster::catalog::partitions::token_with_partition;
use atoll_gateway::access::Login;
use atoll_gateway::access::grpc::login_of;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_state_machine::stream::OPEN_MAX;
use atoll_transport::call::encode_delivery;
use atoll_wire::v1 as pb;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Request, Status};

use super::worker_state::{Member, WorkerState};
use super::{PAGE_BYTES, check_join, position, ttl_of};
use crate::Services;
use crate::request::{TIMEOUT_MAX, invalid, keyspace_of, refused, time_to_serve};
use crate::response_size::fitting;

const FETCH: &str = "/atoll.v1.Streams/Fetch";
const LEAVE: &str = "/atoll.v1.Streams/Leave";
/// A call and the pause after it each last at most the TTL divided by this. That leaves half of the
/// TTL for finding another node.
const CALLS_PER_TTL: u32 = 4;
/// The first pauses of a program that can get no message. The call after the last one reports the
/// worker as busy, or a message whose hold has ended could wait for the same program again.
const SHORT_PAUSE: Duration = Duration::from_millis(500);
const SHORT_PAUSES: u32 = 1;
/// How long deliveries wait for the other partitions, of which one may have no leader.
const PARTITION_WAIT: Duration = Duration::from_millis(100);
/// The partitions that are asked first, at least. Asking all would read a message of each.
const FIRST_PARTITIONS: usize = 16;

/// One call.
struct Fetch<'a> {
    services: &'a Services,
    stream: Stream,
    join: pb::StreamJoin,
    /// The partitions, or the stream itself.
    parts: Vec<Stream>,
    is_partitioned: bool,
    state: WorkerState,
    in_progress: u32,
    may_report_later: bool,
    /// A suspect with fewer failures is not isolated.
    isolate_from_failures: u64,
    /// The last response had deliveries whose report may have been lost.
    was_unreported: bool,
    /// When this call began a renewal that has succeeded in all partitions.
    renewed_at: Option<Instant>,
    /// The longest wait for a shard, and the longest pause.
    interval: Duration,
    wait_ends: Instant,
}

/// A delivery for the program, with its partition and its token there.
type Chosen = (usize, Token, pb::StreamDelivery);

/// What the partitions have answered.
#[derive(Default)]
struct Polled {
    deliveries: Vec<(usize, Vec<Delivery>)>,
    /// Counts the deliveries while the call waits for its reports.
    held: Vec<HeldBytes>,
    /// The partitions that no longer know the worker.
    lost: Vec<usize>,
    failure: Option<Failure>,
    /// The partitions in which the lease was renewed.
    renewed: usize,
}

pub(super) async fn run(
    services: &Services,
    mut request: Request<pb::StreamFetchRequest>,
) -> Result<pb::StreamFetchResponse, Status> {
    let client = &services.client;
    let login = login_of(&request)?;
    let pb::StreamFetchRequest {
        join,
        worker,
        in_progress,
        wait_ms,
        report_later,
        unreported,
        isolate_from_failures,
    } = std::mem::take(request.get_mut());
    let mut join = join.ok_or_else(|| invalid("fetch refused: it has no field join"))?;
    if join.confirm || join.heartbeat_ms != 0 {
        return Err(invalid("fetch refused: confirm and heartbeat_ms are for Consume"));
    }
    join.prefetch = join.prefetch.max(1);
    let interval = (ttl_of(&join) / CALLS_PER_TTL).min(TIMEOUT_MAX);
    let wait = if wait_ms == 0 { interval } else { interval.min(Duration::from_millis(wait_ms)) };
    let wait = wait.min(time_to_serve(&request).unwrap_or(wait));
    let keyspace = keyspace_of(client, &request, &join.keyspace);
    let stream = keyspace.owned_by(login.owner().map_err(refused)?).stream(join.stream.clone());
    let fetch = Fetch {
        services,
        parts: Vec::new(),
        is_partitioned: false,
        stream,
        join,
        state: WorkerState::decode(&worker).map_err(refused)?,
        in_progress,
        may_report_later: report_later,
        isolate_from_failures,
        was_unreported: unreported,
        renewed_at: None,
        interval,
        wait_ends: Instant::now() + wait,
    };
    fetch.run(&login).await.map_err(refused)
}

/// Removes a worker from its consumer, and revokes its leases.
pub(super) async fn leave(
    login: &Login,
    stream: &Stream,
    consumer: &Bytes,
    worker: &str,
) -> Result<(), Failure> {
    let members = WorkerState::decode(worker)?.members;
    let mut parts = stream.partitions().await;
    if parts.is_empty() {
        check_lease(login, LEAVE, stream, &members).await?;
        parts.push(stream.clone());
    }
    let leaves = parts.iter().zip(members).map(|(part, it)| leave_part(part, consumer, it));
    join_all(leaves).await.into_iter().collect()
}

async fn leave_part(part: &Stream, consumer: &Bytes, member: Member) -> Result<(), Failure> {
    let (stream, consumer) = (part.name().clone(), consumer.clone());
    match part.apply(StreamOp::Leave { stream, consumer, worker: member.worker() }).await {
        // Revoking the lease would count as a crash.
        Err(failure) if failure.code != Code::NotFound => return Err(failure),
        _ => {}
    }
    // If this fails, the lease expires.
    let revoke = LeaseOp::Revoke { id: member.lease };
    let _ = part.keyspace().lease_command(&stream_home(part.name()), revoke).await;
    Ok(())
}

/// Checks that the caller may write all that a worker's lease in an ordinary stream holds. The
/// keyspace of partitions needs no check, since it has only the leases of their workers.
async fn check_lease(
    login: &Login,
    call: &str,
    stream: &Stream,
    members: &[Member],
) -> Result<(), Failure> {
    let Some(member) = members.first() else { return Ok(()) };
    let (keyspace, home) = (stream.keyspace().name(), stream_home(stream.name()));
    login.check_renewal(call, (keyspace, &home), &[member.lease]).await.map(drop)
}

/// Whether a poll has failed only because its time is over, or the caller has no memory left.
fn is_empty_poll(failure: &Failure) -> bool {
    match failure.code {
        Code::DeadlineExceeded => true,
        Code::Overloaded => !CallMemory::current().has_room(PAGE_BYTES, observer::Fetch::Ahead),
        _ => false,
    }
}

impl Fetch<'_> {
    async fn run(mut self, login: &Login) -> Result<pb::StreamFetchResponse, Failure> {
        check_join(&self.join)?;
        self.set_partitions(self.stream.known_partitions());
        if self.parts.len() != self.state.members.len() {
            let is_new = self.state.members.is_empty();
            // If this response is lost, the repeat makes another worker. So it has no deliveries.
            let has_joined = self.join(&[]).await?;
            return Ok(self.respond(Vec::new(), has_joined && !is_new));
        }
        if !self.is_partitioned {
            check_lease(login, FETCH, &self.stream, &self.state.members).await?;
        }
        let is_paused = self.is_paused();
        // Idle workers take the deliveries of a busy one, so it must reserve them.
        let may_report_later = self.may_report_later && !self.state.may_be_busy;
        let mut polled = if is_paused { self.pause().await } else { self.poll().await };
        if !polled.lost.is_empty() {
            let has_joined = self.join(&polled.lost).await?;
            return Ok(self.respond(Vec::new(), has_joined));
        }
        let chosen = if is_paused { Vec::new() } else { self.choose(polled.deliveries) };
        let needs_reservation = |(_, it): &(usize, Delivery)| it.is_suspect || it.is_rate_limited;
        let unreported =
            may_report_later && !chosen.is_empty() && !chosen.iter().any(needs_reservation);
        let chosen = self.encode_fitting(chosen);
        let deliveries = match unreported {
            true => self.start_unreported(chosen),
            false => self.start(chosen, &mut polled.failure).await,
        };
        // The node of the last call may have crashed before its report. Now the next call sends one.
        let is_covered = !self.is_partitioned && !deliveries.is_empty();
        self.state.may_be_busy |= self.was_unreported && self.in_progress > 0 && !is_covered;
        // One partition without a leader does not stop the work on the others.
        let is_partial =
            |it: &Failure| self.is_partitioned && polled.renewed > 0 && it.retry != Retry::Never;
        match polled.failure.filter(|it| deliveries.is_empty() && !is_partial(it)) {
            // Whatever has happened, the same call can be repeated.
            Some(failure) => Err(failure.with_happened(Happened::No)),
            None => Ok(pb::StreamFetchResponse { unreported, ..self.respond(deliveries, false) }),
        }
    }

    fn respond(
        mut self,
        deliveries: Vec<pb::StreamDelivery>,
        rejoined: bool,
    ) -> pb::StreamFetchResponse {
        self.in_progress = self.in_progress.saturating_add(deliveries.len() as u32);
        let pause = match self.state.pauses {
            _ if !self.is_paused() => Duration::ZERO,
            ..=SHORT_PAUSES => SHORT_PAUSE,
            _ => self.interval,
        };
        self.state.calls = self.state.calls.saturating_add(1);
        let (worker, pause_ms) = (self.state.encode(), pause.as_millis() as u64);
        pb::StreamFetchResponse { deliveries, worker, pause_ms, rejoined, unreported: false }
    }

    fn set_partitions(&mut self, partitions: Vec<Stream>) {
        self.is_partitioned = !partitions.is_empty();
        self.parts = if self.is_partitioned { partitions } else { vec![self.stream.clone()] };
    }

    fn partition(&self, at: usize) -> Option<u32> {
        self.is_partitioned.then_some(at as u32)
    }

    /// How many further messages the program can take.
    fn room(&self) -> usize {
        self.join.prefetch.saturating_sub(self.in_progress) as usize
    }

    /// Whether the program can get no message now. The wait for a suspect's isolation has a limit,
    /// since a program may need several messages before it settles any.
    fn is_paused(&self) -> bool {
        self.room() == 0 || self.in_progress > 0 && self.state.pauses < self.state.isolation_pauses
    }

    /// A partition whose commands wait for at most one interval, so that renewals go on in time.
    fn part(&self, at: usize) -> Stream {
        let part = &self.parts[at];
        part.keyspace().clone().with_timeout(self.interval).stream(part.name().clone())
    }

    /// Joins the `lost` partitions again, or all if the worker is of another stream than today's.
    /// Returns whether it has joined any.
    async fn join(&mut self, lost: &[usize]) -> Result<bool, Failure> {
        self.set_partitions(self.stream.partitions().await);
        let is_other_stream = self.parts.len() != self.state.members.len();
        let places = if is_other_stream { (0..self.parts.len()).collect() } else { lost.to_vec() };
        let position = position(&self.join.position)?;
        let partitions = if self.is_partitioned { self.parts.len() as u32 } else { 0 };
        self.stream.check_position(&position).await?;
        position.check(partitions, self.join.from)?;
        if self.join.prefetch as usize > OPEN_MAX {
            let text = format!("prefetch is {}, 1 to {OPEN_MAX} are allowed", self.join.prefetch);
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let results = join_all(places.iter().map(|at| self.join_part(*at, &position))).await;
        if let Some(failure) = results.iter().find_map(|it| it.as_ref().err()) {
            let joined = places.iter().zip(&results).filter_map(|(at, it)| {
                Some(leave_part(&self.parts[*at], &self.join.consumer, *it.as_ref().ok()?))
            });
            // If that fails too, the leases expire.
            join_all(joined).await;
            return Err(failure.clone());
        }
        let members = results.into_iter().flatten();
        if is_other_stream {
            self.state = WorkerState { members: members.collect(), ..WorkerState::default() };
        } else {
            places.iter().zip(members).for_each(|(at, member)| self.state.members[*at] = member);
            // A new member has no report that the worker is busy.
            self.state.pauses = 0;
        }
        Ok(!places.is_empty())
    }

    async fn join_part(&self, at: usize, position: &StreamPosition) -> Result<Member, Failure> {
        let join = &self.join;
        let part =
            if self.state.members.is_empty() { self.parts[at].clone() } else { self.part(at) };
        let ttl_ms = ttl_of(join).as_millis() as u64;
        let grant = LeaseOp::Grant { id: None, ttl_ms, lock_delay_ms: 0 };
        let granted = part.keyspace().lease_command(&stream_home(part.name()), grant).await?;
        let LeaseReply::Granted { id: lease, .. } = granted else {
            return Err(Failure::new(Code::Internal, format!("a grant got the reply {granted:?}")));
        };
        let member = Member { lease, after: Token(0) };
        // Partitions share the prefetch evenly, but each gets at least one.
        let (prefetch, count) = (join.prefetch as usize, self.parts.len());
        let share = (prefetch / count + usize::from(at < prefetch % count)).max(1);
        let op = JoinOp {
            stream: part.name().clone(),
            consumer: join.consumer.clone(),
            worker: member.worker(),
            prefetch: share as u64,
            from: position.next_in(self.partition(at)).or(join.from),
            by_key: join.by_key,
            tries: join.tries,
            hold_ms: join.hold_ms,
            reports: true,
            may_lapse: true,
        };
        let joined = part.apply(StreamOp::Join(op)).await;
        if joined.as_ref().is_err_and(|failure| failure.happened == Happened::No) {
            // If that fails too, the lease expires.
            let _ = leave_part(&part, &join.consumer, member).await;
        }
        joined.map(|()| member)
    }

    fn report(&self, at: usize, started: Token, state: ProgramState) -> WorkerReport {
        // A repeat of a call that has reported the worker as busy must be able to take that back.
        let number =
            2 * u64::from(self.state.calls) + if state == ProgramState::Busy { 1 } else { 2 };
        WorkerReport {
            stream: self.parts[at].name().clone(),
            consumer: self.join.consumer.clone(),
            worker: self.state.members[at].worker(),
            number,
            started,
            state,
        }
    }

    /// Renews the leases and then sends `report`. A task does that, since the call may end first.
    fn renew(&self, report: Option<ProgramState>) -> impl Future<Output = Polled> + use<> {
        let renew = |(at, member): (usize, &Member)| {
            let report = report.map(|state| self.report(at, member.after, state));
            let (part, lease) = (self.part(at), member.lease);
            async move {
                let kept =
                    part.keyspace().keep_alive(&stream_home(part.name()), vec![lease]).await?;
                if kept.iter().any(|it| it.ttl.is_none()) {
                    return Err(Failure::new(Code::NotFound, "the worker's lease has ended"));
                }
                let Some(report) = report else { return Ok(()) };
                part.apply(StreamOp::Report(report)).await
            }
        };
        let renewals = join_all(self.state.members.iter().enumerate().map(renew));
        let task = spawn(Scope::Isolated, inherited(renewals));
        async {
            let mut polled = Polled::default();
            let panicked = |_| vec![Err(Failure::new(Code::Internal, "a renewal has panicked"))];
            for (at, result) in task.await.unwrap_or_else(panicked).into_iter().enumerate() {
                polled.renewed += usize::from(result.is_ok());
                polled.add(at, result.map(|()| Vec::new()));
            }
            polled
        }
    }

    /// Keeps the worker alive while its program can get no message.
    async fn pause(&mut self) -> Polled {
        // The caller has the state that says so before any shard takes the worker for busy.
        let is_busy = self.state.may_be_busy && self.state.pauses == SHORT_PAUSES;
        self.state.may_be_busy = true;
        self.state.pauses = self.state.pauses.saturating_add(1);
        let mut polled = self.renew(is_busy.then_some(ProgramState::Busy)).await;
        if self.may_report_later && self.state.pauses > SHORT_PAUSES + 1 && polled.lost.is_empty() {
            polled.lost.extend(self.deleted_part().await);
        }
        if is_busy && polled.failure.is_some() {
            // The next call repeats the report.
            self.state.pauses = SHORT_PAUSES;
        }
        polled
    }

    /// Asks one partition whether it still has the worker, whose lease outlasts its consumer.
    async fn deleted_part(&self) -> Option<usize> {
        let at = self.state.calls as usize % self.parts.len();
        let after_all = (self.state.members[at].worker(), Token(u64::MAX));
        let poll = self.parts[at].deliveries(self.join.consumer.clone(), after_all, self.interval);
        let failure = timeout(PARTITION_WAIT, poll).await.ok()?.err()?;
        (failure.code == Code::NotFound).then_some(at)
    }

    /// A busy worker of an ordinary stream calls far more often than its lease needs.
    fn needs_renewal(&self) -> bool {
        let (reports, lease) = (&self.services.late_reports, self.state.members[0].lease);
        self.is_partitioned
            || self.state.may_be_busy
            || !reports.is_renewed(&self.stream, &self.join.consumer, lease)
    }

    /// Renews the leases and waits for deliveries.
    async fn poll(&mut self) -> Polled {
        let began = Instant::now();
        let mut polled = self.ask_partitions(began).await;
        self.renewed_at = (polled.renewed == self.parts.len()).then_some(began);
        self.state.may_be_busy &= self.renewed_at.is_none();
        polled.lost.sort_unstable();
        polled.lost.dedup();
        polled
    }

    /// A shard without deliveries does not answer a poll, so only a renewal that is sent after the
    /// poll tells an empty partition from a slow one. No call ends empty before its renewals.
    async fn ask_partitions(&self, began: Instant) -> Polled {
        let needs_renewal = self.needs_renewal();
        let report = self.state.may_be_busy.then_some(ProgramState::Asking);
        let renewals = async {
            if !needs_renewal {
                // A busy worker gets its deliveries before this time, and saves the renewal.
                sleep_until(self.wait_ends.min(began + PARTITION_WAIT)).await;
            }
            self.renew(report).await
        };
        let mut renewals = std::pin::pin!(renewals);
        let (parts, members, interval) = (&self.parts, &self.state.members, self.interval);
        let poll = |at: usize| {
            let after = (members[at].worker(), members[at].after);
            let deliveries = parts[at].deliveries(self.join.consumer.clone(), after, interval);
            async move {
                match deliveries.await {
                    Err(failure) if is_empty_poll(&failure) => (at, Ok(Vec::new())),
                    result => (at, result),
                }
            }
        };
        let mut turns = (0..parts.len()).map(|at| (at + self.state.calls as usize) % parts.len());
        let first = turns.by_ref().take(self.room().max(FIRST_PARTITIONS));
        let mut polls: FuturesUnordered<_> = first.map(poll).collect();
        let (mut polled, mut is_renewed, mut found_at) = (Polled::default(), false, None);
        while !polled.has_result() || needs_renewal && !is_renewed {
            let ends = found_at.map_or(self.wait_ends, |at| at + PARTITION_WAIT);
            let may_ask_others = turns.len() > 0 && !polled.has_result();
            tokio::select! {
                biased;
                Some((at, result)) = polls.next() => {
                    polled.add(at, result);
                    found_at = found_at.or((!polled.deliveries.is_empty()).then(Instant::now));
                }
                renewals = &mut renewals, if !is_renewed => {
                    is_renewed = true;
                    polled.renewed = renewals.renewed;
                    polled.lost.extend(renewals.lost);
                    polled.failure = polled.failure.or(renewals.failure);
                    if may_ask_others {
                        polls.extend(turns.by_ref().map(poll));
                    }
                }
                () = sleep_until(began + PARTITION_WAIT), if may_ask_others => {
                    polls.extend(turns.by_ref().map(poll));
                }
                // Only the renewals tell whether this node reaches the shards.
                () = sleep_until(ends), if is_renewed || found_at.is_some() => break,
            }
        }
        polled
    }

    /// Selects the deliveries for the program. The partitions take turns.
    fn choose(&mut self, mut found: Vec<(usize, Vec<Delivery>)>) -> Vec<(usize, Delivery)> {
        let (count, first) = (self.parts.len(), self.state.calls as usize % self.parts.len());
        found.sort_by_key(|(at, _)| (at + count - first) % count);
        let all = found.into_iter().flat_map(|(at, all)| all.into_iter().map(move |it| (at, it)));
        let mut chosen: Vec<_> = all.take(self.room()).collect();
        // With messages in progress, this call has outlasted the wait for isolation.
        let is_overdue = self.in_progress > 0 && self.state.isolation_pauses > 0;
        (self.state.pauses, self.state.isolation_pauses) = (0, 0);
        let is_isolated =
            |it: &Delivery| it.is_suspect && it.failures >= self.isolate_from_failures;
        if let Some(place) =
            chosen.iter().position(|(_, it)| is_isolated(it)).filter(|_| !is_overdue)
        {
            // As long as the TTL, doubled for each failure.
            let pauses = CALLS_PER_TTL << chosen[place].1.failures.min(8);
            self.state.isolation_pauses = SHORT_PAUSES + pauses;
            chosen.truncate(if self.in_progress == 0 { place.max(1) } else { place });
        }
        chosen
    }

    /// Encodes as many deliveries as fit into a response.
    fn encode_fitting(&self, chosen: Vec<(usize, Delivery)>) -> Vec<Chosen> {
        let encode = |(at, it): (usize, Delivery)| (at, it.token, self.encode(at, it));
        let mut chosen: Vec<_> = chosen.into_iter().map(encode).collect();
        chosen.truncate(fitting(&chosen, |(_, _, it)| it.encoded_len()));
        chosen
    }

    /// Gives the program these deliveries, and reports that later.
    fn start_unreported(&mut self, chosen: Vec<Chosen>) -> Vec<pb::StreamDelivery> {
        for batch in chosen.chunk_by(|a, b| a.0 == b.0) {
            let (at, last, _) = batch[batch.len() - 1];
            self.state.members[at].after = last;
            let report = self.report(at, last, ProgramState::Asking);
            let Services { late_reports, flight, .. } = self.services;
            late_reports.add(self.part(at), report, self.renewed_at, flight);
        }
        chosen.into_iter().map(|(_, _, delivery)| delivery).collect()
    }

    /// Reports that the program gets these deliveries. Returns those that the shards have confirmed.
    async fn start(
        &mut self,
        chosen: Vec<Chosen>,
        failure: &mut Option<Failure>,
    ) -> Vec<pb::StreamDelivery> {
        let batches: Vec<_> = chosen.chunk_by(|a, b| a.0 == b.0).collect();
        let reports = batches.iter().map(|batch| {
            let ((at, first, _), (_, last, _)) = (&batch[0], &batch[batch.len() - 1]);
            // Idle workers take the oldest message first, so the others are still this worker's too.
            let (part, report) =
                (self.part(*at), self.report(*at, *last, ProgramState::Reserving(*first)));
            async move { part.apply(StreamOp::Report(report)).await }
        });
        let (results, mut started) = (join_all(reports).await, Vec::new());
        for (batch, result) in batches.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    for (at, token, delivery) in batch {
                        self.state.members[*at].after = *token;
                        started.push(delivery.clone());
                    }
                }
                // The worker has lost a message or its lease, which the next call finds.
                Err(it) if matches!(it.code, Code::PreconditionFailed | Code::NotFound) => {}
                Err(other) => *failure = Some(other),
            }
        }
        started
    }

    fn encode(&self, at: usize, delivery: Delivery) -> pb::StreamDelivery {
        pb::StreamDelivery {
            token: token_with_partition(delivery.token, at as u32).0,
            partition: self.partition(at),
            job: self.stream.job_id_of(self.partition(at), &delivery).to_string(),
            stream_checksum: 0,
            suspect: false,
            rate_limited: false,
            ..encode_delivery(delivery)
        }
    }
}

impl Polled {
    fn add(&mut self, at: usize, result: Result<Vec<Delivery>, Failure>) {
        match result {
            Ok(deliveries) if deliveries.is_empty() => {}
            Ok(deliveries) => {
                let bytes: u64 = deliveries.iter().map(|it| it.message.cost()).sum();
                self.held.push(CallMemory::current().hold(bytes as usize));
                self.deliveries.push((at, deliveries));
            }
            Err(failure) if failure.code == Code::NotFound => self.lost.push(at),
            Err(failure) => self.failure = Some(failure),
        }
    }

    /// Whether the call has a reason to end before its wait is over.
    fn has_result(&self) -> bool {
        !self.deliveries.is_empty() || !self.lost.is_empty()
    }
}
