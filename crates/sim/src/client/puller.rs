//! Simulated gateways of JetStream: one publishes, and the others compete for the messages of two
//! pull consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::pull_op::{Conditional, Extras, PullOp, PullOptions, PullReply, Start, Verdict};
use atoll_api::pull_query::{PullQuery, PullResponse, Scanned, Seen, Select};
use atoll_api::{NewMessage, Op, Reply, StreamOp, StreamOptions};
use atoll_base::{Code, Rng, ShardId};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};
use bytes::Bytes;

use super::ClientContext;
use super::agent::Caller;
use super::jobs::command;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::{End, RetryingCall};
use crate::check::pulling::Pulled;
use crate::history::KeyNumber;
use crate::value::{LISTED, encode_key};

/// The first slot publishes, and the others alternate between the consumers.
const SLOTS: usize = 5;
/// This slot settles as a gateway that does not know of format 6 yet.
const UNDATED_SLOT: usize = 2;
/// The messages of the first consumer; at the end of a run all of them are acknowledged.
const WANTED: &str = "wanted";
const WANTED_MAX: usize = 60;
/// The first consumer redelivers soon. The second gets all messages, and its waits never end.
const CONSUMERS: [&str; 2] = ["prompt", "patient"];
/// The timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The operation that occupies a slot.
#[derive(Debug)]
pub(crate) enum Job {
    Create,
    /// With the subject.
    Publish(&'static str),
    PutConsumer,
    /// With the offsets that were published before it began, once the run is closing.
    Scan(Option<BTreeSet<u64>>),
    /// With the offsets, and the acknowledgements that were confirmed before it began.
    Take(Vec<u64>, usize),
    /// With the offsets that it acknowledges.
    Settle(Vec<u64>),
}

/// What a slot that consumes does next.
enum Next {
    PutConsumer,
    Scan(Option<Seen>),
    Take(Box<Scanned>),
    Settle(Vec<u64>),
}

/// The users of one stream with extras.
pub(crate) struct Puller {
    requests: RequestSlots<Job>,
    rng: Rng,
    shard: ShardId,
    stream: Bytes,
    is_created: bool,
    next: [Next; SLOTS],
    wanted: BTreeSet<u64>,
    /// When each scanned message was appended, by offset.
    times: BTreeMap<u64, u64>,
    pulled: [Pulled; 2],
    is_done: bool,
}

impl Puller {
    pub(crate) fn new(number: u32, shard: ShardId, mut rng: Rng) -> Self {
        Self {
            requests: RequestSlots::new(number, SLOTS, rng.fork()),
            rng,
            shard,
            stream: encode_key(shard, KeyNumber(LISTED + 1)),
            is_created: false,
            next: std::array::from_fn(|_| Next::Scan(None)),
            wanted: BTreeSet::new(),
            times: BTreeMap::new(),
            pulled: [Pulled::default(), Pulled::with_endless_wait()],
            is_done: false,
        }
    }

    fn command(&self, op: PullOp) -> RequestBody {
        command(Op::Stream(StreamOp::Pull { stream: self.stream.clone(), op }))
    }

    fn begin(&mut self, slot: usize, ctx: &mut ClientContext<'_>) {
        let (job, body) = match slot {
            _ if self.is_done => return,
            _ if !self.is_created => {
                let (options, extras) = (StreamOptions::default(), Extras::default());
                (Job::Create, self.command(PullOp::Configure { options, extras, creates: true }))
            }
            0 if ctx.record.is_closing || self.wanted.len() >= WANTED_MAX => return,
            0 => {
                let subject = if self.rng.chance(2, 3) { WANTED } else { "other" };
                let message = NewMessage { subject: subject.into(), ..NewMessage::default() };
                let one = Conditional { message, ..Conditional::default() };
                let all = vec![one; self.rng.range(1, 4) as usize];
                (Job::Publish(subject), self.command(PullOp::Publish(all)))
            }
            _ => self.consume(slot, ctx),
        };
        ctx.record.others.0 += 1;
        self.requests.start_call(slot, job, RetryingCall::new(self.shard, body, TIMEOUT), ctx);
    }

    /// The next call of a slot that consumes. When closing, it acknowledges every message.
    fn consume(&mut self, slot: usize, ctx: &ClientContext<'_>) -> (Job, RequestBody) {
        let is_closing = ctx.record.is_closing;
        let (consumer, pulled) = (Bytes::from(CONSUMERS[slot % 2]), &mut self.pulled[slot % 2]);
        match std::mem::replace(&mut self.next[slot], Next::Scan(None)) {
            Next::PutConsumer => {
                let (filters, wait_ms, pending_max) = match slot % 2 {
                    0 => (vec![WANTED.into()], vec![100, 300], 8),
                    _ => (Vec::new(), vec![1 << 50], 0),
                };
                let options = PullOptions { filters, wait_ms, pending_max, ..Default::default() };
                let (name, start) = (consumer, Start::Offset(1));
                let op = PullOp::PutConsumer { name, options, start, replaces: None };
                (Job::PutConsumer, self.command(op))
            }
            Next::Scan(unless) => {
                let (select, limit) = (Select::Consumer(consumer), self.rng.range(1, 9));
                let query = PullQuery::Scan { select, from: 0, limit, unless };
                let is_audit = is_closing && slot.is_multiple_of(2);
                let body =
                    RequestBody::Stream(StreamQuery::Pull { stream: self.stream.clone(), query });
                (Job::Scan(is_audit.then(|| self.wanted.clone())), body)
            }
            Next::Take(page) => {
                let messages = page.due.iter().chain(&page.fresh);
                self.times.extend(messages.map(|it| (it.offset, it.appended_at.0)));
                let offsets: Vec<u64> =
                    page.due.iter().chain(&page.fresh).map(|it| it.offset).collect();
                let job = Job::Take(offsets.clone(), pulled.confirmed());
                let (version, cursor) = (page.seen.version, page.resume);
                (job, self.command(PullOp::Take { consumer, version, offsets, cursor }))
            }
            Next::Settle(offsets) => {
                let (mut verdicts, mut acked) = (Vec::new(), Vec::new());
                for offset in offsets {
                    match if is_closing { 0 } else { self.rng.below(10) } {
                        // The client is gone.
                        9 => {}
                        8 => verdicts.push((offset, Verdict::Progress)),
                        7 => verdicts.push((offset, Verdict::Nak { delay_ms: self.rng.below(99) })),
                        _ => {
                            pulled.on_ack_sent(offset);
                            acked.push(offset);
                            verdicts.push((offset, Verdict::Ack));
                        }
                    }
                }
                let dated = |(offset, verdict)| (offset, verdict, self.times[&offset]);
                let op = match slot != UNDATED_SLOT {
                    false => PullOp::Settle { consumer, verdicts },
                    true => PullOp::SettleDated {
                        consumer,
                        verdicts: verdicts.into_iter().map(dated).collect(),
                    },
                };
                (Job::Settle(acked), self.command(op))
            }
        }
    }

    fn ended(&mut self, slot: usize, job: Job, end: End, ctx: &mut ClientContext<'_>) {
        let (is_prompt, pulled) = (slot.is_multiple_of(2), &mut self.pulled[slot % 2]);
        match (job, end.into_result()) {
            (Job::Create, Ok(_)) => self.is_created = true,
            (
                Job::Publish(WANTED),
                Ok(ResponseBody::Command(Reply::Pull(PullReply::Published(all)))),
            ) => {
                self.wanted.extend(all.into_iter().flatten().map(|appended| appended.offset));
            }
            (Job::Scan(_), Err(failure)) if failure.code == Code::NotFound => {
                self.next[slot] = Next::PutConsumer;
            }
            (Job::Scan(audit), Ok(ResponseBody::Stream(StreamQueryResponse::Pull(response)))) => {
                let PullResponse::Scanned(page) = response else { return };
                if !page.due.is_empty() || !page.fresh.is_empty() {
                    self.next[slot] = Next::Take(Box::new(page));
                } else if !is_prompt {
                    self.next[slot] = Next::Scan(Some(page.seen));
                } else if let Some(wanted) = audit.filter(|_| page.seen.open == 0) {
                    self.is_done = true;
                    ctx.record.note(pulled.check_drained(&wanted));
                }
            }
            (Job::Take(offsets, confirmed), Ok(ResponseBody::Command(Reply::Pull(reply)))) => {
                let PullReply::Taken(taken) = reply else { return };
                let mut delivered = Vec::new();
                for (offset, sent) in offsets.into_iter().zip(taken) {
                    let Some(sent) = sent else { continue };
                    ctx.record.note(pulled.on_delivery(offset, sent, confirmed));
                    delivered.push(offset);
                }
                if is_prompt {
                    self.next[slot] = Next::Settle(delivered);
                }
            }
            (Job::Settle(acked), Ok(_)) => {
                acked.into_iter().for_each(|it| pulled.on_ack_confirmed(it))
            }
            _ => {}
        }
    }
}

impl Caller for Puller {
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

    /// When closing, it publishes nothing more and works until the first consumer has nothing left.
    fn pending_work(&self) -> Option<String> {
        (!self.is_done).then(|| format!("the pull consumer of shard {} has messages", self.shard))
    }

    fn settle(&mut self, outcome: SlotOutcome<Job>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(slot) => self.begin(slot, ctx),
            SlotOutcome::Ended { slot, job, end, .. } => {
                ctx.record.others.1 += u64::from(matches!(end, End::Answered(_)));
                self.ended(slot, job, end, ctx);
                let most = if ctx.record.is_closing { 10_000 } else { 200_000 };
                self.requests.set_timer(slot, Duration::from_micros(self.rng.below(most)), ctx);
            }
        }
    }
}
