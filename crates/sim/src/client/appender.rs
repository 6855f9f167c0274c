//! Simulated clients that read one list and append to it by compare-and-set, with frequent
//! conflicts.

use std::time::Duration;

use atoll_api::Reply;
use atoll_base::{Revision, Rng, ShardId};
use atoll_cluster::{Consistency, ResponseBody};

use super::agent::Caller;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use super::{ClientContext, jobs};
use crate::check::lists::{self, Append, Ended, Read};
use crate::history::{KeyNumber, Stamp, Value};
use crate::shell_bug::ShellBug;
use crate::value::{LISTED, decode_list};

/// Concurrent clients.
const SLOTS: usize = 3;
/// The longest list: each append writes all of it.
const ELEMENTS_MAX: usize = 60;
/// The timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The operation that occupies a slot.
#[derive(Debug)]
pub(crate) enum Job {
    Read { called: Stamp, is_last: bool },
    Append { number: usize, list: Vec<Value> },
}

/// The clients of one list.
pub(crate) struct Appender {
    requests: RequestSlots<Job>,
    rng: Rng,
    shard: ShardId,
    /// The list as it was last seen, and the revision that left it so.
    seen: Option<(Vec<Value>, Revision)>,
    appends: Vec<Append>,
    reads: Vec<Read>,
    is_done: bool,
}

impl Appender {
    pub(crate) fn new(number: u32, shard: ShardId, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, SLOTS, rng.fork()),
            rng,
            shard,
            seen: None,
            appends: Vec::new(),
            reads: Vec::new(),
            is_done: false,
        }
    }

    fn next(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        if self.is_done {
            return;
        }
        let seen = self.seen.take_if(|_| !ctx.record.is_closing && self.rng.chance(2, 3));
        let appends = seen.filter(|(list, _)| list.len() < ELEMENTS_MAX);
        let (job, body) = match appends {
            None => {
                // The final read waits for all other calls.
                if ctx.record.is_closing && !self.requests.is_idle() {
                    return self.requests.set_timer(slot, Duration::from_millis(20), ctx);
                }
                let (called, is_last) = (ctx.record.history.stamp(), ctx.record.is_closing);
                let key = KeyNumber(LISTED);
                let body = jobs::get(self.shard, key, None, Consistency::Linearizable);
                (Job::Read { called, is_last }, body)
            }
            Some((mut list, revision)) => {
                let (element, called) = (ctx.record.next_value(), ctx.record.history.stamp());
                let number = self.appends.len();
                self.appends.push(Append { element, called, ended: Ended::Unknown });
                list.push(element);
                let is_blind = ctx.shell.injects(ShellBug::BlindAppends);
                let body = jobs::append(self.shard, &list, (!is_blind).then_some(revision));
                (Job::Append { number, list }, body)
            }
        };
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, job, RetryingCall::new(self.shard, body, TIMEOUT), ctx);
    }

    fn has_read(
        &mut self,
        (called, is_last): (Stamp, bool),
        body: ResponseBody,
        ctx: &mut ClientContext<'_>,
    ) {
        let ResponseBody::Get { kv, .. } = body else { return };
        let answered = ctx.record.history.stamp();
        let (list, revision) = match kv {
            None => (Some(Vec::new()), Revision::ZERO),
            Some(kv) => (decode_list(&kv.value), kv.mod_revision),
        };
        let Some(list) = list else {
            let what = format!("shard {} returned a corrupt list", self.shard);
            return ctx.record.report("integrity", what);
        };
        self.reads.push(Read { called, answered, list: list.clone() });
        self.seen = Some((list, revision));
        if is_last {
            self.is_done = true;
            ctx.record.note(lists::check(&self.appends, &self.reads));
        }
    }

    fn appended(&mut self, number: usize, list: Vec<Value>, end: End, ctx: &mut ClientContext<'_>) {
        let stamp = ctx.record.history.stamp();
        self.appends[number].ended = match end {
            End::Answered(body) => match *body {
                ResponseBody::Command(Reply::Txn { succeeded: true, revision, .. }) => {
                    self.seen = Some((list, revision));
                    Ended::Done(stamp)
                }
                _ => {
                    atoll_base::cov_mark!("an append lost the race for a list");
                    Ended::Refused
                }
            },
            End::Refused(_) => Ended::Refused,
            End::Unknown(_) => Ended::Unknown,
        };
    }
}

impl Caller for Appender {
    type Job = Job;

    fn requests(&mut self) -> &mut RequestSlots<Job> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        for slot in 0..SLOTS {
            let delay = Duration::from_micros(self.rng.below(100_000));
            self.requests.set_timer(slot, delay, ctx);
        }
    }

    fn pending_work(&self) -> Option<String> {
        (!self.is_done).then(|| format!("the list of shard {} is not read", self.shard))
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(slot) => self.next(slot, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => {
                ctx.record.others.1 += u64::from(matches!(end, End::Answered(_)));
                match (job, end) {
                    (Job::Read { called, is_last }, End::Answered(body)) => {
                        self.has_read((called, is_last), *body, ctx);
                    }
                    (Job::Read { .. }, _) => {}
                    (Job::Append { number, list }, end) => {
                        self.appended(number, list, end, ctx);
                    }
                }
                let think = 3 * ctx.shell.shape.think;
                let most = if ctx.record.is_closing { Duration::from_millis(20) } else { think };
                let delay = Duration::from_micros(self.rng.below(most.as_micros() as u64));
                self.requests.set_timer(slot, delay, ctx);
            }
        }
    }
}
