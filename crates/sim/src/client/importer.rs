//! A simulated import that is killed at random and resumes from its checkpoint.
//!
//! It follows `atoll import`: every record before the checkpoint's `done` is acknowledged
//! (IMPORT-1), and none after `claimed` was sent (IMPORT-2). Records in between are put only if the
//! key has another value. Records of one key are sent one at a time. At the end it reads all keys
//! back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{KeyEnd, RangeQuery, Reply};
use atoll_base::{Revision, Rng, ShardId};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use bytes::Bytes;

use super::agent::Caller;
use super::record::Pair;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use super::{ClientContext, jobs};
use crate::check::importing::{self, Found, Imported};
use crate::history::{KeyNumber, Value};
use crate::shell_bug::ShellBug;
use crate::value::{IMPORTED_FROM, LISTED, encode_key};

/// Records in progress at once.
const PARALLEL: usize = 4;
/// Records that one claim covers.
const CLAIM: usize = 8;
/// The timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Records read in a page.
const PAGE: u64 = 16;

/// The operation that occupies a slot.
#[derive(Debug)]
pub(crate) enum Job {
    /// Stores the record with this index.
    Store(usize),
    /// Reads back the records of one shard, after these.
    Audit(Vec<Found>),
}

struct Item {
    shard: ShardId,
    key: KeyNumber,
    value: Value,
    /// The number of possible duplicate writes.
    again: u64,
}

/// The record counts that survive a restart.
#[derive(Clone, Copy, Default)]
struct Checkpoint {
    done: usize,
    claimed: usize,
}

/// An import of one input.
pub(crate) struct Importer {
    requests: RequestSlots<Job>,
    rng: Rng,
    records: u32,
    input: Vec<Item>,
    note: Checkpoint,
    /// Records that this process has read.
    read: usize,
    /// Records below this one may have been sent by an earlier process.
    doubtful: usize,
    open: BTreeSet<usize>,
    /// A record could not be stored: the process ends.
    has_failed: bool,
    /// Shards not yet read back.
    unseen: Vec<ShardId>,
}

impl Importer {
    pub(crate) fn new(number: u32, records: u32, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, PARALLEL, rng.fork()),
            rng,
            records,
            input: Vec::new(),
            note: Checkpoint::default(),
            read: 0,
            doubtful: 0,
            open: BTreeSet::new(),
            has_failed: false,
            unseen: Vec::new(),
        }
    }

    /// Starts a process within `within_ms`.
    fn begin(&mut self, within_ms: u64, ctx: &mut ClientContext<'_>) {
        (self.read, self.doubtful) = (self.note.done, self.note.claimed);
        self.open.clear();
        self.has_failed = false;
        for slot in 0..PARALLEL {
            let delay = Duration::from_micros(self.rng.below(within_ms * 1_000));
            self.requests.set_timer(slot, delay, ctx);
        }
    }

    fn kill(&mut self, ctx: &mut ClientContext<'_>) {
        atoll_base::cov_mark!("an import was killed");
        for at in &self.open {
            self.input[*at].again += 1;
        }
        self.requests.abandon(ctx);
        self.begin(1_000, ctx);
    }

    /// Sends the next record, or reads back when all are stored.
    fn next(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if self.has_failed {
            return;
        }
        let Some(item) = self.input.get(self.read) else {
            if self.open.is_empty() && self.requests.is_idle() {
                self.note.done = self.read;
                self.look(slot, None, Vec::new(), ctx);
            }
            return;
        };
        let (shard, key, value) = (item.shard, item.key, item.value);
        if self.open.iter().any(|at| (self.input[*at].shard, self.input[*at].key) == (shard, key)) {
            return self.requests.set_timer(slot, Duration::from_millis(5), ctx);
        }
        if self.read >= self.note.claimed {
            self.note.claimed = self.read + CLAIM;
            self.save(ctx);
        }
        let is_doubtful = self.read < self.doubtful;
        let of_key = |it: &&Item| (it.shard, it.key) == (shard, key);
        if is_doubtful && self.input.iter().filter(of_key).count() > 1 {
            self.input[self.read].again += 1;
        }
        let body = jobs::store(shard, key, value, is_doubtful, ctx.shell.shape.padding_max);
        ctx.record.others.0 += 1;
        self.open.insert(self.read);
        let job = Job::Store(self.read);
        self.read += 1;
        self.requests.start_call(slot, job, RetryingCall::new(shard, body, TIMEOUT), ctx);
    }

    fn stored(&mut self, at: usize, end: End, ctx: &mut ClientContext<'_>) {
        match end {
            End::Answered(body) => {
                if let ResponseBody::Command(Reply::Txn { succeeded: true, .. }) = *body {
                    atoll_base::cov_mark!("an import found a record where it belongs");
                }
                ctx.record.others.1 += 1;
                self.open.remove(&at);
                if self.rng.chance(1, 4) {
                    self.save(ctx);
                }
            }
            // It stays open, so that `done` never passes it.
            End::Refused(_) => self.has_failed = true,
            End::Unknown(_) => {
                self.has_failed = true;
                self.input[at].again += 1;
            }
        }
    }

    fn save(&mut self, ctx: &ClientContext<'_>) {
        let is_careless = ctx.shell.injects(ShellBug::NoteAhead);
        let first = self.open.first().copied().filter(|_| !is_careless);
        self.note.done = first.unwrap_or(self.read);
    }

    /// Reads a page of the records in the next shard: the first, or the one at a key and revision.
    fn look(
        &mut self,
        slot: usize,
        next: Option<(Bytes, Revision)>,
        found: Vec<Found>,
        ctx: &mut ClientContext<'_>,
    ) {
        let Some(shard) = self.unseen.last().copied() else { return };
        let (from, revision) = next.unzip();
        let start = from.unwrap_or_else(|| encode_key(shard, KeyNumber(IMPORTED_FROM)));
        let end = KeyEnd::Until(encode_key(shard, KeyNumber(LISTED)));
        let mut query = RangeQuery::new(start, end);
        (query.at, query.limit) = (revision, Some(PAGE));
        let body = RequestBody::Range { query, consistency: Consistency::Linearizable, user: None };
        self.requests.start_call(
            slot,
            Job::Audit(found),
            RetryingCall::new(shard, body, TIMEOUT),
            ctx,
        );
    }

    fn on_audit(
        &mut self,
        (slot, shard): (usize, ShardId),
        mut found: Vec<Found>,
        end: End,
        ctx: &mut ClientContext<'_>,
    ) {
        // Without a response the scan restarts.
        let Ok(ResponseBody::Range { page, .. }) = end.into_result() else { return };
        let pairs = page.kvs.iter().filter_map(|kv| ctx.record.pair(shard, kv));
        found.extend(pairs.map(|Pair { key, value, version, .. }| Found { key, value, version }));
        if let Some(from) = page.more {
            return self.look(slot, Some((from, page.revision)), found, ctx);
        }
        ctx.record.note(importing::check(&self.expected(shard), &found));
        self.unseen.pop();
    }

    fn expected(&self, shard: ShardId) -> Vec<Imported> {
        let mut keys: BTreeMap<KeyNumber, Imported> = BTreeMap::new();
        for item in self.input.iter().filter(|it| it.shard == shard) {
            let fresh = || Imported { key: item.key, values: Vec::new(), again: 0 };
            let it = keys.entry(item.key).or_insert_with(fresh);
            it.values.push(item.value);
            it.again += item.again;
        }
        keys.into_values().collect()
    }
}

impl Caller for Importer {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    /// Generates the input and starts the import.
    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        let shards = ctx.shell.user_shards();
        for n in 0..self.records {
            // Sometimes repeat an earlier key.
            let again = self.rng.chance(1, 10);
            let known = self.rng.pick(&self.input).filter(|_| again).map(|it| (it.shard, it.key));
            let shard = *self.rng.pick(&shards).expect("a run has user shards");
            let (shard, key) = known.unwrap_or((shard, KeyNumber(IMPORTED_FROM + n)));
            let value = ctx.record.next_value();
            self.input.push(Item { shard, key, value, again: 0 });
        }
        self.unseen = shards;
        self.begin(300, ctx);
    }

    /// When closing, the import is not killed any more.
    fn pending_work(&self) -> Option<String> {
        let (noted, all) = (self.note.done, self.input.len());
        (!self.unseen.is_empty()).then(|| format!("an import stays at {noted} of {all} records"))
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => return,
            SlotOutcome::Free(slot) => return self.next(slot, ctx),
            SlotOutcome::Ended { slot, job, shard, end, .. } => {
                match job {
                    Job::Store(at) => self.stored(at, end, ctx),
                    Job::Audit(found) => self.on_audit((slot, shard), found, end, ctx),
                }
                if self.requests.is_free(slot) {
                    let think = ctx.shell.shape.think.as_micros() as u64;
                    let delay = Duration::from_micros(self.rng.below(think));
                    self.requests.set_timer(slot, delay, ctx);
                }
            }
        }
        if !ctx.record.is_closing && !self.open.is_empty() && self.rng.chance(1, 25) {
            self.kill(ctx);
        } else if self.has_failed && self.requests.is_idle() {
            self.save(ctx);
            self.begin(300, ctx);
        }
    }
}
