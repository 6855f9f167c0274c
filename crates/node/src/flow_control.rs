//! Slows heavy writers down while the engine of a replica lags behind, so that no lane has to wait
//! for its engine.
//!
//! A *flow* is the writes of one caller to one shard. While a replica of the shard has a
//! [`Backlog`], a flow pays for the bytes that it writes. It earns them at a rate that falls with
//! the backlog, and that the lane's flows share equally. A light writer never uses up its share, so
//! it does not wait. A heavy writer waits before its request is admitted, and is refused if that
//! takes long. Reads, locks, leases and acknowledgements are never delayed.
//!
//! Admitted writes still have to be applied. While the engine's write buffer is full, a replica that
//! has lately written much leaves them in its log (`Replica::apply`), and snapshots pause.
//! They also slow down at a smaller backlog.

mod audit;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{Op, Space, Target, TxnStep};
use atoll_base::codec::Writer;
use atoll_base::{Failure, NodeId, ShardId, Time};
use atoll_cluster::{CallerId, LeaderlessOp, RequestBody, ShardRequest};
use atoll_storage::engine::Backlog;

/// The bytes per second of a lane at the smallest backlog, and how often that is halved on the way
/// to the largest one.
const RATE_MAX: u64 = 256 << 20;
const HALVINGS: u64 = 12;
/// The bytes per second that each flow gets in any case.
const RATE_MIN: u64 = 16 << 10;
/// What a flow may write at once.
const BURST_BYTES: i64 = 64 << 10;
/// How often waiting requests and paused replicas are looked at.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A request waits for at most this long, and for half of its time.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A flow keeps what it has earned for this long, so that a large request passes when it is retried.
const CREDIT_LIFE: Duration = Duration::from_secs(5);
/// A flow owes at most what it earns in this many seconds.
const DEBT_SECONDS_MAX: u64 = 4;
/// After this long with a full write buffer, the lane writes until it blocks. Its disk then counts
/// as hanging, and other nodes lead.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// From this backlog on, in percent, a snapshot waits this long after each megabyte.
const SNAPSHOTS_SLOWED_FROM: u8 = 25;
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(100);

/// The largest backlog among the replicas of a shard, in percent, and the node that has it.
pub(crate) type ShardBacklog = (u8, NodeId);

/// The flows of one lane.
#[derive(Default)]
pub(crate) struct FlowControl {
    /// The backlog of this node's engine at the start of the turn.
    backlog: Backlog,
    full_since: Option<Time>,
    /// The flows that have not earned their burst, or have lately waited.
    flows: BTreeMap<(ShardId, CallerId), Flow>,
    earned_at: Time,
}

struct Flow {
    /// The bytes that it may write; negative after a command that wrote more than its own size.
    credit: i64,
    waiting: VecDeque<Waiting>,
    used_at: Time,
}

struct Waiting {
    request: ShardRequest,
    bytes: i64,
    until: Time,
}

impl FlowControl {
    /// Takes the engine's backlog, at the start of a turn.
    pub(crate) fn observe(&mut self, backlog: Backlog, now: Time) {
        self.backlog = backlog;
        self.full_since = backlog.is_buffer_full().then(|| self.full_since.unwrap_or(now));
    }

    /// The backlog of this node's engine, in percent.
    pub(crate) fn backlog(&self) -> u8 {
        self.backlog.percent()
    }

    pub(crate) fn has_stalled_keyspace(&self) -> bool {
        self.backlog.has_stalled_keyspace
    }

    /// Whether large writes to the engine should wait for a later turn.
    pub(crate) fn is_paused(&self, now: Time) -> bool {
        self.paused_since(now).is_some()
    }

    pub(crate) fn paused_since(&self, now: Time) -> Option<Time> {
        self.full_since.filter(|since| now.since(*since) < PAUSE_MAX)
    }

    /// When an incoming snapshot may write again, if not at once.
    pub(crate) fn next_snapshot_step(&self, now: Time) -> Option<Time> {
        (self.backlog() >= SNAPSHOTS_SLOWED_FROM).then(|| now.after(SNAPSHOT_PAUSE))
    }

    /// Whether earlier requests of the same flow are waiting.
    pub(crate) fn is_behind_others(&self, request: &ShardRequest) -> bool {
        self.flows.get(&(request.shard, request.origin)).is_some_and(|it| !it.waiting.is_empty())
    }

    /// Returns the request unless it has to wait. Its shard has or has just had a backlog.
    pub(crate) fn admit(
        &mut self,
        request: ShardRequest,
        weight: usize,
        now: Time,
    ) -> Option<ShardRequest> {
        let Some(bytes) = written_bytes(&request.body) else { return Some(request) };
        let (flow, bytes) =
            (self.flow(request.shard, request.origin, now), (bytes * weight) as i64);
        if flow.waiting.is_empty() && flow.credit >= bytes {
            flow.credit -= bytes;
            return Some(request);
        }
        atoll_base::cov_mark!("a write waited for the backlog of an engine");
        let until = now.after(WAIT_MAX.min(request.deadline.since(now) / 2));
        flow.waiting.push_back(Waiting { request, bytes, until });
        None
    }

    /// Charges a flow for what its commands have written beyond their own size: a delete moves
    /// values to the history.
    pub(crate) fn charge(&mut self, shard: ShardId, caller: CallerId, bytes: u64, now: Time) {
        self.flow(shard, caller, now).credit -= bytes as i64;
    }

    fn flow(&mut self, shard: ShardId, caller: CallerId, now: Time) -> &mut Flow {
        if self.flows.is_empty() {
            self.earned_at = now;
        }
        let new = || Flow { credit: BURST_BYTES, waiting: VecDeque::new(), used_at: now };
        let flow = self.flows.entry((shard, caller)).or_insert_with(new);
        flow.used_at = now;
        flow
    }

    /// Returns the requests whose wait is over, in the order of each flow. Those that have waited
    /// too long come with their refusal.
    pub(crate) fn release(
        &mut self,
        now: Time,
        backlog_of: impl Fn(ShardId) -> Option<ShardBacklog>,
    ) -> Vec<(ShardRequest, Option<Failure>)> {
        let mut released = Vec::new();
        let elapsed = now.since(self.earned_at);
        let is_due = elapsed >= POLL_INTERVAL;
        let earning = self.flows.values().filter(|it| is_due && it.is_earning()).count() as u64;
        self.flows.retain(|(shard, _), flow| {
            let Some((percent, node)) = backlog_of(*shard) else {
                released.extend(flow.waiting.drain(..).map(|it| (it.request, None)));
                return false;
            };
            if !is_due {
                return true;
            }
            flow.earn((rate(percent) / earning.max(1)).max(RATE_MIN), elapsed);
            while let Some(it) = flow.waiting.pop_front_if(|it| it.bytes <= flow.credit) {
                flow.credit -= it.bytes;
                released.push((it.request, None));
            }
            while let Some(it) = flow.waiting.pop_front_if(|it| it.until <= now) {
                released.push((it.request, Some(Refusal::WritesSlowed { node: node.0 }.into())));
            }
            flow.is_earning() || flow.credit > BURST_BYTES && now.since(flow.used_at) < CREDIT_LIFE
        });
        if is_due {
            self.earned_at = now;
        }
        released
    }

    /// Whether [`Self::release`] has nothing to look at.
    pub(crate) fn is_idle(&self) -> bool {
        self.flows.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let waits = self.flows.values().any(|it| !it.waiting.is_empty());
        waits.then(|| self.earned_at.after(POLL_INTERVAL))
    }
}

impl Flow {
    fn is_earning(&self) -> bool {
        !self.waiting.is_empty() || self.credit < BURST_BYTES
    }

    fn earn(&mut self, rate: u64, elapsed: Duration) {
        let earned = u128::from(rate) * elapsed.min(CREDIT_LIFE).as_micros() / 1_000_000;
        let wanted = self.waiting.iter().map(|it| it.bytes).sum::<i64>().max(BURST_BYTES);
        let owed = self.credit.max(-((rate * DEBT_SECONDS_MAX) as i64));
        self.credit = (owed + earned as i64).min(wanted.max(owed));
    }
}

/// The bytes per second that a lane admits at a backlog.
fn rate(percent: u8) -> u64 {
    let hundredths = u64::from(percent.min(100)) * HALVINGS;
    let upper = RATE_MAX >> (hundredths / 100);
    upper - upper / 2 * (hundredths % 100) / 100
}

/// The size of a request that writes keys or messages.
fn written_bytes(body: &RequestBody) -> Option<usize> {
    match body {
        RequestBody::Command(command) => {
            let it = command.op.describe();
            let has_data = match it.target {
                Target::Put(_) | Target::Delete(_) => true,
                Target::Txn(txn) | Target::Part(txn) => {
                    txn.any_step(|step| !matches!(step, TxnStep::Range(_) | TxnStep::Txn(_)))
                }
                Target::Shard | Target::Name(_) | Target::Stream(_) => {
                    it.messages.len() + it.conditional_messages.len() > 0
                        || matches!(command.op.without_user(), Op::Load(_))
                }
            };
            (has_data && it.space != Space::Frees).then(|| {
                let mut bytes = Writer::default();
                command.encode(&mut bytes);
                // A series has its key only once, and writes it with each value.
                let key_bytes = if let Target::Put(put) = it.target { put.key.len() } else { 0 };
                bytes.len() + it.earlier_values.len() * key_bytes
            })
        }
        RequestBody::Leaderless(request) => match request.op.plain() {
            LeaderlessOp::Write(writes) | LeaderlessOp::ExpiringWrite(writes, _) => {
                Some(writes.iter().map(|write| write.cost()).sum())
            }
            _ => None,
        },
        _ => None,
    }
}
