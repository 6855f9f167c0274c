//! A client that fills a range of the leaderless shard with so many keys that their delete takes
//! several steps. Another replica gets puts into that range at the same time.
//!
//! The checker of the shard, `check::versions`, sees these requests as it sees all others.

use std::time::Duration;

use atoll_api::{KeyEnd, Replaces, Write};
use atoll_base::{Rng, VersionVector};
use atoll_cluster::{Copies, LeaderlessOp, LeaderlessRequest, RequestBody};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::shape::LEADERLESS;

/// The keys that one step deletes in the runs with this client. No other shard has so many.
pub(crate) const STEP_KEYS: u64 = 300;
/// The range is filled by so many requests, each with `BATCH_KEYS` keys.
const BATCHES: u64 = 7;
const BATCH_KEYS: u64 = 100;
/// The deletes of a run. The checker replays all their keys for each read.
const DELETES_MAX: u64 = 2;
/// The reads after each delete.
const READS: u64 = 6;
/// The calls of one round: the batches, the delete and the reads.
const ROUND: u64 = BATCHES + 1 + READS;
/// The first slot fills, deletes and reads. This one writes beside a delete.
const RIVAL: usize = 1;
const TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) struct LongDeleter {
    requests: RequestSlots<()>,
    rng: Rng,
    /// The calls of the first slot that have succeeded.
    calls: u64,
}

impl LongDeleter {
    pub(crate) fn new(number: u32, mut rng: Rng) -> Self {
        Self { requests: RequestSlots::new(number, RIVAL + 1, rng.fork()), rng, calls: 0 }
    }

    fn next(&mut self, ctx: &mut ClientContext<'_>) {
        if ctx.record.is_closing && !self.is_in_round() || self.calls == DELETES_MAX * ROUND {
            return;
        }
        let op = match self.calls % ROUND {
            batch @ ..BATCHES => puts(batch * BATCH_KEYS..(batch + 1) * BATCH_KEYS, ctx),
            BATCHES => {
                let rival = puts((0..BATCHES).map(|batch| batch * BATCH_KEYS), ctx);
                self.send(RIVAL, rival, ctx);
                let end = KeyEnd::Until(key_of(BATCHES * BATCH_KEYS));
                let delete = Write::Delete { key: key_of(0), end, replaces: Replaces::All };
                LeaderlessOp::Write(vec![delete])
            }
            _ => {
                let number = self.rng.below(BATCHES) * BATCH_KEYS + self.rng.below(2);
                LeaderlessOp::Versions { key: key_of(number) }
            }
        };
        if self.send(0, op, ctx).is_none() {
            self.start(ctx);
        }
    }

    fn is_in_round(&self) -> bool {
        !self.calls.is_multiple_of(ROUND)
    }

    /// Sends a request to any member, if the shard exists and the slot is free.
    fn send(&mut self, slot: usize, op: LeaderlessOp, ctx: &mut ClientContext<'_>) -> Option<()> {
        let catalog = &ctx.record.catalog;
        let shard = catalog.shard_of(catalog.keyspace(LEADERLESS)?.record.id, b"")?;
        let node = self.rng.pick(&shard.members).filter(|_| self.requests.is_free(slot))?.node;
        let request = LeaderlessRequest { op, copies: Copies::One, after: VersionVector::EMPTY };
        let call = RetryingCall::new(shard.shard, RequestBody::Leaderless(request), TIMEOUT);
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, (), call.to(node), ctx);
        Some(())
    }
}

impl Caller for LongDeleter {
    type Job = ();

    fn requests(&mut self) -> &mut RequestSlots<()> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        let most_ms = if ctx.record.is_closing { 10 } else { 300 };
        self.requests.set_timer(0, Duration::from_millis(self.rng.range(1, most_ms)), ctx);
    }

    fn pending_work(&self) -> Option<String> {
        let is_busy = self.is_in_round() || !self.requests.is_idle();
        is_busy.then(|| format!("a long delete does not end, after {} calls", self.calls))
    }

    fn settle(&mut self, outcome: SlotOutcome<()>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Free(0) => self.next(ctx),
            SlotOutcome::Open | SlotOutcome::Free(_) => {}
            SlotOutcome::Ended { slot, end, .. } => {
                let is_answered = matches!(end, End::Answered(_));
                ctx.record.others.1 += u64::from(is_answered);
                if slot != RIVAL {
                    self.calls += u64::from(is_answered);
                    self.start(ctx);
                }
            }
        }
    }
}

/// These keys precede those of the shard's other clients.
fn key_of(number: u64) -> Bytes {
    format!("{number:03}").into()
}

fn puts(keys: impl Iterator<Item = u64>, ctx: &mut ClientContext<'_>) -> LeaderlessOp {
    let value = Bytes::from(ctx.record.next_value().to_string());
    let put = |key| Write::Put { key: key_of(key), value: value.clone(), replaces: Replaces::All };
    LeaderlessOp::Write(keys.map(put).collect())
}
