//! Delivers the messages of one consumer to its receivers on this node.
//!
//! Each round reads a page, assigns its messages to receivers in turn, claims them and delivers
//! them. A claim names the consumer's version, so of several nodes that read the same page one
//! wins and the others read again. With nothing to deliver, a read waits at the shard's leader.
//!
//! The node that wins sends copies to the other plain subscribers of a push consumer. So that they
//! arrive in order, a node takes over from another one only after a pause.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Backoff, Code, Failure, KeyspaceId, Rng};
use atoll_client::pull::{Acks, Scanned, Seen, Sent, TAKEN_MAX, Verdict};
use atoll_runtime::backoff;
use atoll_runtime::driver::Copies;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::super::client::NatsClient;
use super::consumer::{Consumer, ConsumerState};
use super::consumer_config::{ConsumerConfig, WAITING_MAX};
use super::dispatchers::Dispatchers;
use super::error::is_gone;
use super::inbox::Inbox;
use super::page::{Delivery, Page, Read};
use super::receiver::{Admission, Demand, LEADERSHIP_CHANGE, Receiver, size};

/// The longest time between two reads. A dispatcher without receivers ends after it.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a round that achieved nothing, and the first one while no receiver has space.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A group's claim is delayed by fewer milliseconds than this. Otherwise the node that is nearest
/// to the leader would win every message.
const GROUP_JITTER_MS: u64 = 4;
/// After claiming messages for so long, a dispatcher pauses, so that other nodes get a turn.
const TURN_MAX: Duration = Duration::from_millis(200);
/// So many skipped messages are worth a command that moves the cursor.
const SKIPPED_MAX: u64 = 1000;
/// The time that the copies of another node's deliveries have to arrive before this node's own.
const TAKEOVER_PAUSE: Duration = Duration::from_millis(500);
const EXCEEDS_MAX_BYTES: &str = "409 Message Size Exceeds MaxBytes";

pub(super) enum Input {
    Pull(Box<Receiver>),
    /// The consumer may have new subscriptions on this node.
    Bind,
    /// A client's response to the flow control request for a position.
    Flow(Arc<NatsClient>, u64),
    /// Asks for the number of pull requests.
    Count(oneshot::Sender<usize>),
}

pub(super) struct Dispatcher {
    node: Arc<Dispatchers>,
    consumer: Consumer,
    inputs: mpsc::Receiver<Input>,
    /// The first one is served next.
    receivers: Vec<Receiver>,
    /// As of the last read; `None` if that failed.
    state: Option<ConsumerState>,
    /// The keyspace of the last read. Versions and offsets mean nothing in another one.
    keyspace: Option<KeyspaceId>,
    /// This version of the consumer has no match between its cursor and here.
    from: u64,
    must_bind: bool,
    /// The last round made a claim, so the version in `state` is outdated.
    has_claimed: bool,
    /// There is nothing to deliver while the state is this, until that time.
    idle: Option<(Seen, Instant)>,
    read_at: Instant,
    /// When a command last kept the consumer from expiring.
    active_at: Option<Instant>,
    /// The first claim since it last had nothing to deliver, or paused.
    turn_began_at: Option<Instant>,
    /// The consumer's last delivery that it knows of.
    sequence: u64,
    /// It claims nothing before this time, because another node delivers.
    takeover_at: Instant,
    /// When it last asked for a check for used-up deliveries; `None` if one is due.
    checked_at: Option<Instant>,
    rng: Rng,
    backoff: Backoff,
}

/// Who gets the first messages of a page. Receivers are given by their index.
#[derive(Default)]
struct Plan {
    /// The receiver of each message.
    receivers: Vec<usize>,
    /// Those among them that have no bytes left for the message after theirs.
    full: Vec<usize>,
}

/// What a dispatcher waits for.
#[derive(Clone, Copy, PartialEq)]
enum Wait {
    /// Something that must finish.
    Work,
    /// A change; an input that needs a read ends the wait.
    Change,
}

impl Dispatcher {
    pub(super) fn new(
        node: Arc<Dispatchers>,
        consumer: Consumer,
        inputs: mpsc::Receiver<Input>,
    ) -> Self {
        Self {
            rng: Rng::new(node.ctx.node.0),
            backoff: backoff::up_to(RETRY_INTERVAL),
            node,
            consumer,
            inputs,
            receivers: Vec::new(),
            state: None,
            keyspace: None,
            from: 0,
            must_bind: false,
            has_claimed: false,
            idle: None,
            read_at: Instant::now(),
            active_at: None,
            turn_began_at: None,
            sequence: 0,
            takeover_at: Instant::now(),
            checked_at: None,
        }
    }

    /// Runs until there have been no receivers for a while.
    pub(super) async fn run(mut self) {
        loop {
            self.receivers.retain(Receiver::is_open);
            if self.receivers.is_empty() && !self.must_bind {
                self.idle = None;
                // A consumer that may not exist keeps no place among the node's dispatchers.
                let linger = if self.state.is_some() { ROUND_INTERVAL } else { POLL_INTERVAL };
                match timeout(linger, self.inputs.recv()).await {
                    Ok(Some(input)) => self.on_input(input, Wait::Work),
                    Err(_) if !self.node.remove(&self.consumer, &self.inputs) => {}
                    _ => return,
                }
                continue;
            }
            let mut expects_messages = self.state.is_some();
            if let Some((seen, until)) = self.idle.take() {
                let changed = self.consumer.clone().changed(seen, until);
                expects_messages = self.wait(Wait::Change, changed).await == Some(true);
            }
            let demand = self.demands().fold(0, |sum, it| it.messages.saturating_add(sum));
            if demand == 0 && !self.needs_read() && self.read_at.elapsed() < ROUND_INTERVAL {
                let pause = (self.read_at.elapsed() / 4).clamp(POLL_INTERVAL, RETRY_INTERVAL);
                self.wait(Wait::Change, sleep(pause)).await;
                continue;
            }
            let keyspace = self.consumer.stream.keyspace().known_id();
            if std::mem::replace(&mut self.keyspace, keyspace) != keyspace {
                (self.state, self.from) = (None, 0);
            }
            let binds = std::mem::take(&mut self.must_bind);
            let read = Read {
                consumer: self.consumer.clone(),
                budget: self.node.page_bytes.clone(),
                known: self.state.as_ref().filter(|_| !self.has_claimed).map(|it| it.info.version),
                from: self.from.max(self.later_start()),
                limit: (if binds { u64::MAX } else { demand }).clamp(1, TAKEN_MAX as u64),
                expects_messages,
            };
            if let Err(failure) = self.round(read).await {
                self.must_bind |= binds && !is_gone(&failure);
                self.on_failure(&failure).await;
            } else {
                self.backoff.reset();
            }
        }
    }

    fn later_start(&self) -> u64 {
        self.state.as_ref().map_or(0, ConsumerState::later_start)
    }

    fn demands(&mut self) -> impl Iterator<Item = Demand> {
        self.receivers.iter_mut().map(|it| it.demand(&self.consumer))
    }

    fn needs_read(&self) -> bool {
        self.must_bind || self.receivers.iter().any(|it| it.admission != Admission::Admitted)
    }

    /// Serves inputs and timers until `future` completes.
    async fn wait<T>(&mut self, kind: Wait, future: impl Future<Output = T>) -> Option<T> {
        let mut future = std::pin::pin!(future);
        loop {
            self.receivers.retain(Receiver::is_open);
            if kind == Wait::Change && (self.receivers.is_empty() || self.needs_read()) {
                return None;
            }
            let deadline = self.receivers.iter().filter_map(Receiver::next_deadline).min();
            tokio::select! {
                output = &mut future => return Some(output),
                Some(input) = self.inputs.recv() => self.on_input(input, kind),
                () = sleep_until(deadline.unwrap_or(self.read_at)), if deadline.is_some() => {
                    let (now, info) = (Instant::now(), self.state.as_ref().map(|it| &it.info));
                    self.receivers.iter_mut().for_each(|it| it.on_time(now, info));
                }
            }
        }
    }

    fn on_input(&mut self, input: Input, wait: Wait) {
        match input {
            Input::Pull(mut pull) => {
                if self.receivers.len() >= WAITING_MAX {
                    return pull.refuse_as_one_too_many();
                }
                // A change of the configuration would end the wait, so the known one is current.
                if let Some(state) = self.state.as_ref().filter(|_| wait == Wait::Change)
                    && !pull.is_no_wait()
                {
                    pull.admit(&state.config, self.receivers.len());
                }
                self.receivers.push(*pull);
            }
            Input::Bind => self.must_bind = true,
            Input::Flow(client, position) => {
                let is_own = |it: &&mut Receiver| Arc::ptr_eq(&it.inbox.client, &client);
                for receiver in self.receivers.iter_mut().filter(is_own) {
                    receiver.on_flow(&self.consumer, position);
                }
            }
            Input::Count(sender) => {
                let pulls = self.receivers.iter().filter(|it| it.is_pull() && it.is_open());
                let _ = sender.send(pulls.count());
            }
        }
    }

    async fn on_failure(&mut self, failure: &Failure) {
        (self.state, self.from) = (None, 0);
        let is_gone = is_gone(failure);
        for it in self.receivers.iter_mut().filter(|it| it.admission != Admission::New) {
            match (is_gone, it.admission) {
                (true, Admission::Reading) => it.close("503"),
                (true, _) => it.close("409 Consumer Deleted"),
                (false, _) if it.is_no_wait() => it.close(LEADERSHIP_CHANGE),
                (false, _) => {}
            }
        }
        if !is_gone {
            tracing::debug!(%failure, "a JetStream consumer could not be served");
            let pause = sleep(self.backoff.pause());
            self.wait(Wait::Work, pause).await;
        }
    }

    /// Reads messages, and delivers those for which there are receivers.
    async fn round(&mut self, read: Read) -> Result<(), Failure> {
        for it in self.receivers.iter_mut().filter(|it| it.admission == Admission::New) {
            it.admission = Admission::Reading;
        }
        let Some(page) = self.wait(Wait::Work, read.run()).await else { return Ok(()) };
        let mut page = page?;
        self.has_claimed = false;
        self.read_at = Instant::now();
        let is_outdated = page.state.as_ref().is_some_and(|new| {
            std::mem::take(&mut self.from) > 0 || new.later_start() != self.later_start()
        });
        let Some(mut state) = page.state.take().or(self.state.take()) else { return Ok(()) };
        self.admit(&state.config);
        self.bind(&state.config);
        self.note_deliveries(&state);
        let result = if is_outdated || state.info.version != page.scanned.seen.version {
            Ok(true)
        } else if page.scanned.due.is_empty() && page.scanned.fresh.is_empty() {
            self.skip(&state, &page.scanned).await.map(|()| true)
        } else if self.read_at < self.takeover_at {
            self.idle = Some((page.scanned.seen, self.takeover_at));
            Ok(true)
        } else {
            self.deliver(&mut state, &page).await
        };
        self.check_used_up(&state);
        self.state = Some(state);
        drop(page);
        let is_turn_over = self.turn_began_at.take_if(|it| it.elapsed() > TURN_MAX).is_some();
        match result {
            Ok(true) if !is_turn_over => {}
            Ok(_) => _ = self.wait(Wait::Work, sleep(POLL_INTERVAL)).await,
            // Another node was first.
            Err(failure) if failure.code == Code::PreconditionFailed => self.turn_began_at = None,
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Checks the pull requests that arrived before the last read.
    fn admit(&mut self, config: &ConsumerConfig) {
        let is_waiting = |it: &&Receiver| it.admission == Admission::Admitted && it.is_open();
        let mut waiting = self.receivers.iter().filter(is_waiting).count();
        for it in self.receivers.iter_mut().filter(|it| it.is_pull()) {
            if it.admission == Admission::Reading {
                it.admit(config, waiting);
                waiting += usize::from(it.is_open());
            } else if it.admission == Admission::Admitted && config.is_push() {
                it.close("409 Consumer Deleted");
            }
        }
    }

    /// Makes the bound receivers those that the configuration names now.
    fn bind(&mut self, config: &ConsumerConfig) {
        let mut new = Inbox::bound_to(&self.node.ctx.subjects, &self.consumer.stream, config);
        self.receivers.retain(|it| {
            let at = new.iter().position(|inbox| inbox.is_same(&it.inbox));
            it.is_pull() || at.map(|at| new.swap_remove(at)).is_some()
        });
        self.receivers.extend(new.into_iter().map(|inbox| Receiver::push(inbox, config)));
    }

    /// Leaves the deliveries to another node that has made the last one and sends copies here.
    fn note_deliveries(&mut self, state: &ConsumerState) {
        if std::mem::replace(&mut self.sequence, state.info.sequence) != state.info.sequence
            && state.config.is_broadcast()
            && (self.read_at < self.takeover_at || self.copies(&state.config).has_peers())
        {
            self.takeover_at = self.read_at + TAKEOVER_PAUSE;
            self.receivers.iter_mut().for_each(|it| it.end_batch(&self.consumer));
        }
    }

    /// Asks for a check after a last delivery, and at intervals for those of a failed node.
    fn check_used_up(&mut self, state: &ConsumerState) {
        let options = &state.info.options;
        if options.deliveries_max > 0
            && options.acks != Acks::None
            && self.checked_at.is_none_or(|it| it.elapsed() >= ROUND_INTERVAL)
        {
            self.checked_at = Some(Instant::now());
            self.node.check_used_up(&self.consumer);
        }
    }

    /// Goes past the messages of an empty page, and records that the consumer is in use.
    async fn skip(&mut self, state: &ConsumerState, scanned: &Scanned) -> Result<(), Failure> {
        let Scanned { seen, now, resume, more, .. } = *scanned;
        let start = self.from.max(state.info.cursor);
        self.from = resume;
        if more == 0 && start < resume && resume < seen.next {
            return self.keep_alive(state).await;
        }
        self.turn_began_at = None;
        if more == 0 || self.refuses_by_pause().await? {
            self.receivers.iter_mut().for_each(Receiver::on_drained);
        } else {
            let add =
                |ahead: u64, it: &mut Receiver| ahead.saturating_add(it.on_held_back(more, ahead));
            self.receivers.iter_mut().fold(0, add);
        }
        if resume >= state.info.cursor.saturating_add(SKIPPED_MAX) {
            self.from = 0;
            return self.consumer.take(seen.version, Vec::new(), resume).await.map(drop);
        }
        let due = seen.next_due.map(|it| Duration::from_millis(it.0.saturating_sub(now.0)));
        let wait = due.unwrap_or(ROUND_INTERVAL).clamp(POLL_INTERVAL, ROUND_INTERVAL);
        self.idle = Some((seen, self.read_at + wait));
        self.keep_alive(state).await
    }

    /// Whether a request that does not wait gets no messages because the consumer is paused.
    async fn refuses_by_pause(&mut self) -> Result<bool, Failure> {
        let is_asked = self.receivers.iter().any(|it| it.is_open() && it.is_no_wait());
        Ok(is_asked && self.consumer.is_paused().await?)
    }

    async fn keep_alive(&mut self, state: &ConsumerState) -> Result<(), Failure> {
        let idle = Duration::from_millis(state.info.options.idle_ms);
        // `ConsumerConfig::options` has added this part to the threshold.
        if !idle.is_zero() && self.active_at.is_none_or(|it| it.elapsed() >= idle / 5) {
            self.active_at = Some(Instant::now());
            self.consumer.take(0, Vec::new(), 0).await?;
        }
        Ok(())
    }

    /// Claims and delivers messages of the page. Returns whether it delivered any. Inputs wait
    /// meanwhile (JETSTREAM-4).
    async fn deliver(&mut self, state: &mut ConsumerState, page: &Page) -> Result<bool, Failure> {
        if !state.config.deliver_group.is_empty()
            && let jitter @ 1.. = self.rng.below(GROUP_JITTER_MS)
        {
            sleep(Duration::from_millis(jitter)).await;
        }
        let Plan { receivers: plan, full } = self.plan(state, page);
        if plan.is_empty() {
            return self.keep_alive(state).await.map(|()| false);
        }
        let _reserved: Vec<_> = {
            let mut costs = page.messages().map(|(message, _)| message.cost() as usize);
            let reserve = |run: &[usize]| {
                self.receivers[run[0]].inbox.reserve(costs.by_ref().take(run.len()).sum())
            };
            plan.chunk_by(usize::eq).map(reserve).collect()
        };
        let claimed = self.claim(page, plan.len()).await?;
        let copies = self.copies(&state.config);
        let (mut served, mut returned) = (Vec::new(), Vec::new());
        for (((message, _), claimed), at) in page.messages().zip(claimed).zip(&plan) {
            let Some((sent, pending)) = claimed else { continue };
            let delivery = Delivery::new(&self.consumer, &state.config, message, sent, pending);
            let receiver = &mut self.receivers[*at];
            let is_taken = receiver.deliver(&delivery.message());
            let is_copied = copies.send(&delivery.message(), &receiver.inbox.subscription);
            if !(is_taken || is_copied && state.config.is_broadcast()) {
                returned.push((message.offset, Verdict::Nak { delay_ms: 0 }));
            }
            if sent.deliveries == state.info.options.deliveries_max {
                self.checked_at = None;
            }
            (state.info.sequence, self.sequence) = (sent.sequence, sent.sequence);
            served.push(*at);
        }
        served.sort_unstable();
        for (at, receiver) in self.receivers.iter_mut().enumerate() {
            if served.binary_search(&at).is_ok()
                || state.config.is_broadcast() && !served.is_empty()
            {
                // In one write with the messages. Some clients miss a status that comes later.
                if full.contains(&at) {
                    receiver.close_with_rest(EXCEEDS_MAX_BYTES);
                }
                receiver.end_batch(&self.consumer);
            }
        }
        copies.end_batch().await;
        self.receivers.rotate_left(plan.last().map_or(0, |at| at + 1));
        if !returned.is_empty() {
            self.consumer.settle(returned).await?;
        }
        Ok(!served.is_empty())
    }

    /// Claims the first `count` messages of the page. Returns the delivery of each, with the number
    /// of new messages after it (JETSTREAM-3).
    async fn claim(
        &mut self,
        page: &Page,
        count: usize,
    ) -> Result<Vec<Option<(Sent, u64)>>, Failure> {
        let Scanned { seen, due, fresh, resume, .. } = &page.scanned;
        let messages: Vec<_> =
            due.iter().chain(fresh).take(count).map(|it| (it.offset, it.appended_at.0)).collect();
        let cursor = match messages.get(due.len()..) {
            Some(taken) if taken.len() == fresh.len() => *resume,
            Some([.., (last, _)]) => last + 1,
            _ => 0,
        };
        (self.from, self.has_claimed) = (0, true);
        let taken = self.consumer.take_dated(seen.version, messages, cursor).await?;
        self.active_at = Some(Instant::now());
        self.turn_began_at = self.turn_began_at.or(self.active_at);
        // New messages that were removed since the read are not pending, but their successors are.
        let mut removed = taken.iter().skip(due.len()).filter(|it| it.is_none()).count() as u64;
        let mut successors = 0;
        if removed > 0 && page.later == 0 && cursor == *resume {
            let count =
                async { self.consumer.count_after(&self.consumer.scan(0, 0).await?, 0).await };
            successors = count.await.unwrap_or(removed);
        }
        let with_pending = |(index, ((_, pending), sent)): (usize, ((_, u64), Option<Sent>))| {
            removed -= u64::from(sent.is_none() && index >= due.len());
            sent.map(|it| (it, pending.saturating_sub(removed) + successors))
        };
        Ok(page.messages().zip(taken).enumerate().map(with_pending).collect())
    }

    /// Finds those who get a copy of each delivery.
    fn copies(&self, config: &ConsumerConfig) -> Copies {
        let (ctx, (stream, _)) = (&self.node.ctx, self.consumer.names());
        let stream = (self.consumer.stream.keyspace().name(), stream);
        Copies::new(&ctx.subjects, &config.deliver_subject, stream)
    }

    /// Assigns the page's first messages to receivers.
    fn plan(&mut self, state: &ConsumerState, page: &Page) -> Plan {
        let demands: Vec<_> = self.demands().collect();
        let is_ready = |(at, it): &(usize, Demand)| {
            it.messages > 0 && self.receivers[*at].admission == Admission::Admitted
        };
        let mut ready: VecDeque<_> = demands.into_iter().enumerate().filter(is_ready).collect();
        let mut plan = Plan::default();
        for (message, pending) in page.messages().take(TAKEN_MAX) {
            // The number of deliveries is not known yet; its digits hardly matter.
            let sequence = state.info.sequence + plan.receivers.len() as u64 + 1;
            let sent = Sent { sequence, deliveries: 1 };
            let measure = || {
                size(
                    &Delivery::new(&self.consumer, &state.config, message, sent, pending).message(),
                )
            };
            loop {
                let Some((at, mut left)) = ready.pop_front() else { return plan };
                let bytes = if left.bytes == u64::MAX { 0 } else { measure() };
                if bytes <= left.bytes {
                    (left.messages, left.bytes) = (left.messages - 1, left.bytes - bytes);
                    ready.extend((left.messages > 0).then_some((at, left)));
                    plan.receivers.push(at);
                    break;
                }
                match plan.receivers.contains(&at) {
                    true => plan.full.push(at),
                    false => self.receivers[at].close_with_rest(EXCEEDS_MAX_BYTES),
                }
            }
        }
        plan
    }
}
