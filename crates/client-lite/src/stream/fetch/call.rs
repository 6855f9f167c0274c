//! One call of a worker: it renews the leases, chooses the jobs, and offers those that are left.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::{Delivery, Token, WorkerState};
use atoll_base::{Failure, Happened};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::catalog::partitions::token_and_partition;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::part::{Offer, Part, Request, send_to};
use super::priorities::{Share, take_turn};
use super::{
    FetchOptions, FetchRequest, Fetched, FetchedJob, Fetcher, PATIENCE, Queue, RunningDelivery,
    age, now_ms,
};

/// Messages that the program leaves waiting for so long are offered to other workers.
const OFFER_AFTER: Duration = Duration::from_millis(400);
/// A program without room calls this often, so that what waits for it is offered. It is a quarter of
/// the least TTL.
const PAUSE: Duration = Duration::from_millis(500);
/// How long each request to join a part again may hold up the other parts.
const REJOIN_WAIT: Duration = Duration::from_secs(1);
/// The messages of a call must fit into the 4 MiB that gRPC's clients accept by default.
const RESPONSE_BYTES_MAX: u64 = 3 << 20;

struct Call<'a> {
    request: &'a FetchRequest<'a>,
    options: &'a FetchOptions,
    /// Those in which the worker is a member, by queue. Each call begins with another partition.
    parts: Vec<Part<'a>>,
    /// One for each queue.
    shares: Vec<Share>,
    isolated_until: &'a mut u32,
    has_short_token: bool,
    wait_ends: Instant,
    /// The messages that the program had when the parts were last asked.
    in_progress_at_check: u64,
    fetched: Fetched,
}

impl Fetcher {
    /// Keeps the worker alive, and returns the jobs that the program begins next.
    ///
    /// Cancel safe: yes, if the worker leaves or calls again.
    ///
    /// # Errors
    /// A failure of the first stream, if no stream or partition could be used. The call can be repeated.
    pub fn fetch<'a>(
        &'a mut self,
        request: &'a FetchRequest<'a>,
    ) -> BoxFuture<'a, Result<Fetched, Failure>> {
        Box::pin(async move {
            let wait_ends = Instant::now() + request.wait.min(self.interval());
            let mut problems = Vec::new();
            let mut has_rejoined = self.rejoin(&mut problems).await;
            // If this response is lost, the repeat makes other members. So it has no deliveries.
            let (mut fetched, mut is_served) = (Fetched::default(), true);
            if !has_rejoined {
                (fetched, is_served) = self.call(request, wait_ends).await;
            }
            // A short token does not tell the next call that a part has lost its member.
            if problems.is_empty() && (fetched.jobs.is_empty() || self.has_short_token) {
                has_rejoined |= self.rejoin(&mut problems).await;
            }
            problems.append(&mut fetched.problems);
            match problems.first() {
                Some((_, failure)) if !is_served && !has_rejoined => {
                    Err(failure.clone().with_happened(Happened::No))
                }
                _ => Ok(Fetched { has_rejoined, problems, ..fetched }),
            }
        })
    }

    /// Joins the parts that no longer know the worker, and returns whether it has joined any.
    async fn rejoin(&mut self, problems: &mut Vec<(usize, Failure)>) -> bool {
        let has_member = self.queues.iter().flat_map(|it| &it.members).any(|it| it.is_joined);
        // A stream that is gone must not slow down each call on the others.
        let is_due =
            |it: &Queue| !has_member || !it.members.iter().any(|it| !it.is_joined && it.is_late());
        let options = &self.options;
        let timeout =
            if has_member { REJOIN_WAIT.min(options.interval()) } else { options.interval() };
        let queues =
            self.queues.iter_mut().enumerate().filter(|(_, it)| !it.is_joined() && is_due(it));
        let joins = queues.map(async |(at, queue)| {
            let before = Vec::from_iter(queue.members.iter().map(|it| it.lease));
            let failure = queue.join(options, Some(timeout)).await.err();
            queue
                .members
                .iter_mut()
                .filter(|it| !it.is_joined)
                .for_each(|it| it.late_at = now_ms());
            let has_joined =
                queue.members.iter().any(|it| it.is_joined && !before.contains(&it.lease));
            (has_joined, failure.map(|it| (at, it)))
        });
        let (joined, failures): (Vec<_>, Vec<_>) = join_all(joins).await.into_iter().unzip();
        problems.extend(failures.into_iter().flatten());
        joined.contains(&true)
    }

    /// Also returns whether any part has responded.
    async fn call(&mut self, request: &FetchRequest<'_>, wait_ends: Instant) -> (Fetched, bool) {
        let (options, calls) = (&self.options, self.calls);
        // A call that is cancelled may have sent reports, so its number is used up.
        self.calls = calls.saturating_add(1);
        let share = |it: &Queue| Share { jobs: 0, weight: it.weight, credit: it.credit };
        let shares = self.queues.iter().map(share).collect();
        let mut parts = Vec::new();
        for (queue, Queue { record, parts: streams, members, .. }) in
            self.queues.iter_mut().enumerate()
        {
            if streams.len() != members.len() {
                continue;
            }
            let first = parts.len();
            let own = (0..).zip(streams.iter().zip(members)).filter(|(_, (_, it))| it.is_joined);
            parts.extend(own.map(|(at, (stream, member))| Part {
                queue,
                partition: record.is_some().then_some(at),
                stream,
                member,
                options,
                calls,
                held: None,
                read: VecDeque::new(),
                read_bytes: None,
                failure: None,
            }));
            let count = parts.len() - first;
            parts[first..].rotate_left(calls as usize % count.max(1));
        }
        let mut call = Call {
            request,
            options,
            parts,
            shares,
            isolated_until: &mut self.isolated_until,
            has_short_token: self.has_short_token,
            wait_ends,
            in_progress_at_check: (request.in_progress)(),
            fetched: Fetched::default(),
        };
        call.run().await;
        let is_served = call.parts.iter().any(|it| it.failure.is_none());
        let Call { shares, fetched, .. } = call;
        self.queues.iter_mut().zip(shares).for_each(|(queue, share)| queue.credit = share.credit);
        (fetched, is_served)
    }
}

impl Call<'_> {
    async fn run(&mut self) {
        let is_paused = self.room(0) == 0;
        let needs_tokens = is_paused || self.needs_tokens();
        let all = self.select(|_, _| true);
        send_to(&mut self.parts, Request::Check(needs_tokens), all).await;
        let running = self.request.running.iter().copied();
        self.fetched.lost = running.filter(|it| self.is_lost(*it)).collect();
        self.repeat_lost_reports();
        // The program must learn of a loss at once.
        if !is_paused && self.fetched.lost.is_empty() && self.find_jobs().await {
            self.take_jobs().await;
        }
        self.offer(is_paused).await;
        if self.room(self.fetched.jobs.len()) == 0 {
            self.fetched.pause = PAUSE;
        }
        // Where the worker is no member, the attempt to join again finds the cause.
        let failed = self.parts.iter().filter(|it| it.member.is_joined);
        self.fetched.problems.extend(failed.filter_map(|it| Some((it.queue, it.failure.clone()?))));
        self.fetched.problems.dedup_by_key(|(queue, _)| *queue);
    }

    /// The messages that the program has. If it has settled one since the check, the next message of
    /// that part is not known yet. So with several parts that room waits for the next call (FETCH-1).
    fn in_progress(&self) -> u64 {
        if self.parts.len() > 1 { self.in_progress_at_check } else { (self.request.in_progress)() }
    }

    /// How many further messages the program can begin after `taken` of this call. The wait for a
    /// suspect's isolation has a limit, since a program may need several messages before it settles any.
    fn room(&self, taken: usize) -> usize {
        let in_progress = self.in_progress() + taken as u64;
        let is_isolating = in_progress > 0 && now_ms() / 1000 < u64::from(*self.isolated_until);
        if is_isolating { 0 } else { self.options.concurrency.saturating_sub(in_progress) as usize }
    }

    /// With a single part there is nothing to choose, so a call can mostly just wait for its messages.
    fn needs_tokens(&self) -> bool {
        let [only] = &self.parts[..] else { return true };
        let may_lack_report = only.is_renewal_due() && only.is_upgraded() && self.in_progress() > 0;
        // A short wait could end before the shard has answered.
        self.request.wait < PATIENCE || !self.request.running.is_empty() || may_lack_report
    }

    fn is_lost(&self, (queue, token): RunningDelivery) -> bool {
        let (token, partition) = token_and_partition(token);
        let is_own = |it: &&Part<'_>| it.queue == queue && it.partition.unwrap_or(0) == partition;
        let Some(part) = self.parts.iter().find(is_own).filter(|it| it.member.is_joined) else {
            return true;
        };
        match &part.held {
            Some(held) => {
                held.started < Token(u64::MAX) && held.tokens.binary_search(&token).is_err()
            }
            None => {
                !self.has_short_token && age(part.member.renewed_at, now_ms()) > self.options.ttl
            }
        }
    }

    /// The process or node of an earlier call may have failed to send its late report.
    fn repeat_lost_reports(&mut self) {
        for part in self.parts.iter().filter(|it| !it.member.offer.may_be_busy()) {
            if let Some(held) = &part.held
                && held.tokens.iter().any(|it| held.started < *it && *it <= part.member.after)
            {
                self.fetched.reports.push((part.stream.clone(), part.report(WorkerState::Asking)));
            }
        }
    }

    /// The jobs that a part may give. One that may be busy gets no new messages, so it can have any
    /// number until its offer is withdrawn.
    fn jobs_of(&self, part: &Part<'_>) -> usize {
        if part.failure.is_some() || self.is_over_limit(part) {
            0
        } else if part.member.offer.may_be_busy() && !part.member.is_late() {
            self.options.concurrency as usize
        } else {
            part.waiting()
        }
    }

    /// Whether a pause or a limit takes back messages that wait. A short token can't track that offer.
    fn is_over_limit(&self, part: &Part<'_>) -> bool {
        !self.has_short_token
            && part.waiting() > 0
            && part.held.as_ref().is_some_and(|it| it.is_over_limit)
    }

    /// The parts of the next jobs in their order, and the shares after those jobs (FETCH-1).
    fn plan(&self, count: usize) -> (Vec<usize>, Vec<Share>) {
        let mut left = Vec::from_iter(self.parts.iter().map(|it| self.jobs_of(it)));
        let mut shares = Vec::from_iter(self.shares.iter().map(|it| Share { jobs: 0, ..*it }));
        self.parts.iter().zip(&left).for_each(|(part, jobs)| shares[part.queue].jobs += jobs);
        let turns = std::iter::from_fn(|| {
            let queue = take_turn(&mut shares)?;
            let first = self.parts.partition_point(|it| it.queue < queue);
            let at = (first..left.len()).find(|at| left[*at] > 0)?;
            left[at] -= 1;
            Some(at)
        });
        (turns.take(count).collect(), shares)
    }

    /// Reads the messages of the parts whose turn it is. Returns false if there are none (FETCH-2).
    async fn find_jobs(&mut self) -> bool {
        loop {
            let (plan, _) = self.plan(self.room(0));
            // A short token has one flag for all offers, so they end together.
            let withdraws = |at: usize, it: &Part<'_>| {
                it.member.offer.may_be_busy() && (self.has_short_token || plan.contains(&at))
            };
            let offered = self.select(withdraws);
            let unread = self.select(|at, it| plan.contains(&at) && it.read.is_empty());
            if offered.contains(&true) {
                send_to(&mut self.parts, Request::Withdraw, offered).await;
            } else if unread.contains(&true) {
                send_to(&mut self.parts, Request::Read, unread).await;
            } else if !plan.is_empty() {
                return true;
            } else if !self.wait_for_any().await {
                return false;
            }
        }
    }

    /// Selects among the parts that have not failed.
    fn select(&self, is_selected: impl Fn(usize, &Part<'_>) -> bool) -> Vec<bool> {
        let parts = self.parts.iter().enumerate();
        parts.map(|(at, it)| it.failure.is_none() && is_selected(at, it)).collect()
    }

    /// Returns whether a part has got messages before the wait is over.
    async fn wait_for_any(&mut self) -> bool {
        let (end, mut polls) = (self.wait_ends, FuturesUnordered::new());
        // A worker that has expired somewhere must join again first. Messages that still wait are held
        // back by a limit, and must be offered first.
        let comes_first = |it: &Part<'_>| {
            !it.member.is_joined || it.waiting() > 0 && it.member.offer != Offer::Made
        };
        if Instant::now() >= end
            || self.parts.iter().any(comes_first)
            || self.parts.iter().all(|it| it.failure.is_some())
        {
            return false;
        }
        for part in self.parts.iter_mut().filter(|it| it.failure.is_none() && it.waiting() == 0) {
            polls.push(async move {
                let result = part.poll(end).await;
                if part.note(result) && !part.read.is_empty() {
                    // It responds, so the next check must wait for it.
                    part.member.late_at = 0;
                }
                !part.read.is_empty()
            });
        }
        if polls.is_empty() {
            tokio::time::sleep_until(end).await;
        }
        let has_messages = polls.next().await == Some(true);
        drop(polls);
        if has_messages && self.parts.len() > 1 {
            // Other queues may have been filled too, and the program may have more room by now.
            self.in_progress_at_check = (self.request.in_progress)();
            let all = self.select(|_, _| true);
            send_to(&mut self.parts, Request::Check(true), all).await;
        }
        has_messages
    }

    /// Hands out the messages that were read, as far as the plan and the response allow.
    async fn take_jobs(&mut self) {
        let mut order = self.turns_that_were_read();
        self.isolate(&mut order);
        let (_, shares) = self.plan(order.len());
        self.shares = shares;
        let mut counts = vec![0; self.parts.len()];
        order.iter().for_each(|(at, _)| counts[*at] += 1);
        self.parts.iter_mut().zip(counts).for_each(|(part, count)| part.read.truncate(count));
        // The shard may refuse these, or must know of them before a crash.
        let needs_reservation =
            |it: &Delivery| it.is_suspect || it.is_rate_limited || !self.request.may_report_later;
        let reserved = self.select(|_, it| it.read.iter().any(needs_reservation));
        send_to(&mut self.parts, Request::Reserve, reserved.clone()).await;
        for (at, _) in order {
            let part = &mut self.parts[at];
            let Some(delivery) = part.read.pop_front() else { continue };
            (part.member.after, part.member.offer) = (delivery.token, Offer::None);
            if part.read.is_empty() && !reserved[at] {
                self.fetched.reports.push((part.stream.clone(), part.report(WorkerState::Asking)));
            }
            let id = part.stream.job_id_of(part.partition, &delivery);
            self.fetched.jobs.push(FetchedJob {
                queue: part.queue,
                part: part.stream.clone(),
                id,
                delivery,
            });
        }
    }

    /// The part of each job, and its place among those that were read there. The list ends before the
    /// first job that a read has left out, because no later one may overtake that.
    fn turns_that_were_read(&self) -> Vec<(usize, usize)> {
        let (mut taken, mut bytes) = (vec![0; self.parts.len()], 0);
        let turns = self.plan(self.room(0)).0.into_iter().map_while(|at| {
            let message = &self.parts[at].read.get(taken[at])?.message;
            let is_first = bytes == 0;
            bytes += message.cost() + 8 * message.headers.len() as u64 + 256;
            taken[at] += 1;
            (is_first || bytes <= RESPONSE_BYTES_MAX).then_some((at, taken[at] - 1))
        });
        turns.collect()
    }

    /// Lets the program work on a suspect alone, so that a job which kills it takes no others along.
    fn isolate(&mut self, order: &mut Vec<(usize, usize)>) {
        let is_idle = self.in_progress() == 0;
        // With messages in progress, this call has outlasted the wait for isolation.
        let is_overdue = std::mem::take(self.isolated_until) > 0 && !is_idle;
        let suspect = order.iter().enumerate().find_map(|(place, (at, index))| {
            let (part, delivery) = (self.parts[*at].stream, &self.parts[*at].read[*index]);
            self.options.isolates(part, delivery).then_some((place, delivery.failures))
        });
        if let Some((place, failures)) = suspect.filter(|_| !is_overdue) {
            let wait = self.options.ttl.as_secs().saturating_mul(1 << failures.min(8));
            *self.isolated_until =
                (now_ms() / 1000 + 1).saturating_add(wait).try_into().unwrap_or(u32::MAX);
            order.truncate(if is_idle { place.max(1) } else { place });
        }
    }

    /// Offers what has waited for long.
    async fn offer(&mut self, is_paused: bool) {
        let due = self.select(|_, it| {
            it.member.offer == Offer::Due && it.waiting() > 0 && !it.member.is_late()
        });
        send_to(&mut self.parts, Request::Offer, due).await;
        let (at_once, now) = (self.select(|_, it| is_paused || self.is_over_limit(it)), now_ms());

        for (part, at_once) in
            self.parts.iter_mut().zip(at_once).filter(|(it, _)| it.held.is_some())
        {
            part.member.offer = match part.member.offer {
                offer @ (Offer::Due | Offer::Made) => offer,
                _ if part.waiting() == 0 => Offer::None,
                _ if at_once => Offer::Due,
                Offer::None => Offer::WaitingSince(now),
                Offer::WaitingSince(time) if age(time, now) >= OFFER_AFTER => Offer::Due,
                waiting @ Offer::WaitingSince(_) => waiting,
            };
        }
    }
}
