//! Delivers the messages of one consumer to its receivers on this node.
//!
//! Each round reads a page, assigns its messages to receivers in turn, claims them and delivers
//! them. A claim names the consumer's version, so of several nodes that read the same page one
//! wins and the others read again. With nothing to deliver, a read waits at the shard's leader.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, Rng};
use atoll_client::Message;
use atoll_client::pull::{Scanned, Seen, Sent, TAKEN_MAX, Verdict};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::super::client::NatsClient;
use super::consumer::{Consumer, ConsumerState};
use super::consumer_config::{ConsumerConfig, WAITING_MAX};
use super::dispatchers::Dispatchers;
use super::inbox::Inbox;
use super::page::{Delivery, Page, Read};
use super::receiver::{Admission, Demand, Receiver, size};
use crate::backoff::Backoff;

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
    rng: Rng,
    backoff: Backoff,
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
            backoff: Backoff::up_to(RETRY_INTERVAL),
            node,
            consumer,
            inputs,
            receivers: Vec::new(),
            state: None,
            from: 0,
            must_bind: false,
            has_claimed: false,
            idle: None,
            read_at: Instant::now(),
            active_at: None,
            turn_began_at: None,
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
            let binds = std::mem::take(&mut self.must_bind);
            let read = Read {
                consumer: self.consumer.clone(),
                budget: self.node.page_bytes.clone(),
                known: self.state.as_ref().filter(|_| !self.has_claimed).map(|it| it.info.version),
                from: self.from,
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
                    return pull.close("409 Exceeded MaxWaiting");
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
                // On this status clients ask again.
                (false, _) if it.is_no_wait() => it.close("409 Leadership Change"),
                (false, _) => {}
            }
        }
        if !is_gone {
            tracing::debug!(%failure, "a JetStream consumer could not be served");
            let pause = self.backoff.wait();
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
        let is_outdated = page.state.is_some() && std::mem::take(&mut self.from) > 0;
        let Some(mut state) = page.state.take().or(self.state.take()) else { return Ok(()) };
        self.admit(&state.config);
        self.bind(&state.config);
        let result = if is_outdated || state.info.version != page.scanned.seen.version {
            Ok(true)
        } else if page.scanned.due.is_empty() && page.scanned.fresh.is_empty() {
            self.skip(&state, &page.scanned).await.map(|()| true)
        } else {
            self.deliver(&mut state, &page).await
        };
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
        let mut new = Inbox::bound_to(&self.node.ctx.subjects, self.consumer.stream.name(), config);
        self.receivers.retain(|it| {
            let at = new.iter().position(|inbox| inbox.is_same(&it.inbox));
            it.is_pull() || at.map(|at| new.swap_remove(at)).is_some()
        });
        self.receivers.extend(new.into_iter().map(|inbox| Receiver::push(inbox, config)));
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
        self.receivers.iter_mut().for_each(Receiver::on_drained);
        if resume >= state.info.cursor.saturating_add(SKIPPED_MAX) {
            self.from = 0;
            return self.consumer.take(seen.version, Vec::new(), resume).await.map(drop);
        }
        let due = seen.next_due.map(|it| Duration::from_millis(it.0.saturating_sub(now.0)));
        let wait = due.unwrap_or(ROUND_INTERVAL).clamp(POLL_INTERVAL, ROUND_INTERVAL);
        self.idle = Some((seen, self.read_at + wait));
        self.keep_alive(state).await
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
        let Scanned { seen, due, fresh, resume, .. } = &page.scanned;
        let plan = self.plan(state, page);
        if plan.is_empty() {
            return self.keep_alive(state).await.map(|()| false);
        }
        let offsets: Vec<_> =
            due.iter().chain(fresh).take(plan.len()).map(|it| it.offset).collect();
        let cursor = match offsets.get(due.len()..) {
            Some(taken) if taken.len() == fresh.len() => *resume,
            Some([.., last]) => last + 1,
            _ => 0,
        };
        let reserve = |((message, _), at): ((&Message, u64), &usize)| {
            self.receivers[*at].inbox.reserve(message.cost() as usize)
        };
        let _reserved: Vec<_> = page.messages().zip(&plan).map(reserve).collect();
        (self.from, self.has_claimed) = (0, true);
        let taken = self.consumer.take(seen.version, offsets, cursor).await?;
        self.active_at = Some(Instant::now());
        self.turn_began_at = self.turn_began_at.or(self.active_at);
        // New messages that were removed since the read are not pending (JETSTREAM-3).
        let mut removed = taken.iter().skip(due.len()).filter(|it| it.is_none()).count() as u64;
        let (mut served, mut returned) = (Vec::new(), Vec::new());
        for (index, ((message, pending), (sent, at))) in
            page.messages().zip(taken.into_iter().zip(&plan)).enumerate()
        {
            let Some(sent) = sent else {
                removed -= u64::from(index >= due.len());
                continue;
            };
            let pending = pending.saturating_sub(removed);
            let delivery = Delivery::new(&self.consumer, &state.config, message, sent, pending);
            if !self.receivers[*at].deliver(&delivery.message()) {
                returned.push((message.offset, Verdict::Nak { delay_ms: 0 }));
            }
            state.info.sequence = sent.sequence;
            served.push(*at);
        }
        served.sort_unstable();
        served.dedup();
        served.iter().for_each(|at| self.receivers[*at].end_batch(&self.consumer));
        self.receivers.rotate_left(plan.last().map_or(0, |at| at + 1));
        if !returned.is_empty() {
            self.consumer.settle(returned).await?;
        }
        Ok(!served.is_empty())
    }

    /// Returns the index of the receiver of each of the page's first messages.
    fn plan(&mut self, state: &ConsumerState, page: &Page) -> Vec<usize> {
        let demands: Vec<_> = self.demands().collect();
        let is_ready = |(at, it): &(usize, Demand)| {
            it.messages > 0 && self.receivers[*at].admission == Admission::Admitted
        };
        let mut ready: VecDeque<_> = demands.into_iter().enumerate().filter(is_ready).collect();
        let mut plan = Vec::new();
        for (message, pending) in page.messages().take(TAKEN_MAX) {
            // The number of deliveries is not known yet; its digits hardly matter.
            let sent =
                Sent { sequence: state.info.sequence + plan.len() as u64 + 1, deliveries: 1 };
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
                    plan.push(at);
                    break;
                }
                // One that gets messages in this round is told in the next, after them.
                if !plan.contains(&at) {
                    self.receivers[at].close_with_rest("409 Message Size Exceeds MaxBytes");
                }
            }
        }
        plan
    }
}

/// Whether a failure means that there is no such consumer.
fn is_gone(failure: &Failure) -> bool {
    matches!(failure.code, Code::NotFound | Code::InvalidArgument | Code::Unsupported)
}
