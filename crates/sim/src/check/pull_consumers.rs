//! A pull consumer gets exactly the messages that its start and its filters select. It gets one again
//! only after a nak, and reports it instead if it has no delivery left.
//!
//! Source: STREAM-10 and the docs of `PullOp`. The model gets the commands in the order in which they
//! were applied. No wait for a verdict ends during a run, and a nak has no delay.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::pull_op::{
    Acks, Conditional, PullOp, PullOptions, PullReply, Rollup, Sent, Start, Verdict, matches,
};
use atoll_api::pull_query::{Activity, PullInfo};
use atoll_api::stream_op::YEAR_MS;
use atoll_api::{Appended, NewMessage};

use super::{Violation, require};

pub(crate) const CHECKER: &str = "pull consumers";

/// A stream that has one consumer at a time.
#[derive(Default, Debug)]
pub(crate) struct PullModel {
    pub(crate) next: u64,
    pub(crate) messages: BTreeMap<u64, NewMessage>,
    pub(crate) consumer: Consumer,
}

#[derive(Default, Debug)]
pub(crate) struct Consumer {
    pub(crate) options: PullOptions,
    sequence: u64,
    /// The deliveries of each message that it selects and has not settled.
    unsettled: BTreeMap<u64, u64>,
    /// Those among them whose last delivery has had a nak.
    refused: BTreeSet<u64>,
    /// Whether a verdict has settled a message.
    has_settled: bool,
}

impl PullModel {
    /// Applies a command and checks its reply.
    pub(crate) fn on_command(&mut self, op: &PullOp, reply: &PullReply) -> Result<(), Violation> {
        let mut expected = PullReply::Done;
        match op {
            PullOp::CreateAt { first, .. } => self.next = *first,
            PullOp::Publish(all) => {
                expected = PullReply::Published(all.iter().map(|it| Ok(self.append(it))).collect());
            }
            PullOp::PutConsumer { options, replaces: Some(_), .. } => {
                self.consumer.options = options.clone();
            }
            PullOp::PutConsumer { options, start, .. } => self.create(options.clone(), *start),
            PullOp::TakeDated { messages, .. } => {
                let taken = if let PullReply::Taken(taken) = reply { &taken[..] } else { &[] };
                let is_sent = |at: usize| taken.get(at).is_some_and(Option::is_some);
                let all = messages.iter().enumerate().map(|(at, &(offset, _))| {
                    // The reply tells whether a delay is over.
                    let is_delayed = self.is_undelivered(offset, |ms| ms > 0) && !is_sent(at);
                    if is_delayed { None } else { self.consumer.send(offset) }
                });
                expected = PullReply::Taken(all.collect());
            }
            PullOp::Settle { verdicts, .. } => self.consumer.settle(verdicts),
            PullOp::Report { reported, .. } => {
                self.consumer.unsettled.retain(|offset, _| !reported.contains(offset));
                expected = PullReply::UsedUp(self.consumer.used_up());
            }
            other => unreachable!("no client sends {other:?}"),
        }
        require(*reply == expected, CHECKER, || format!("{op:?}: {reply:?}, not {expected:?}"))
    }

    /// Whether a message must still be delivered.
    pub(crate) fn has_due(&self) -> bool {
        let Consumer { unsettled, refused, .. } = &self.consumer;
        let is_due = |at: &u64| refused.contains(at) || self.is_undelivered(*at, |ms| ms < YEAR_MS);
        unsettled.keys().any(is_due)
    }

    /// Checks the consumer once it has passed all messages.
    pub(crate) fn on_info(&self, info: &PullInfo) -> Result<(), Violation> {
        let Consumer { options, sequence, unsettled, .. } = &self.consumer;
        let floor = unsettled.keys().next().unwrap_or(&self.next) - 1;
        let delivered = unsettled.values().filter(|it| **it > 0).count() as u64;
        let is_right = (&info.options, info.sequence, info.floor.1) == (options, *sequence, floor)
            && (delivered..=unsettled.len() as u64).contains(&info.unacked);
        require(is_right, CHECKER, || format!("{info:?} instead of {:?}", self.consumer))
    }

    fn is_undelivered(&self, offset: u64, has_delay: fn(u64) -> bool) -> bool {
        self.consumer.unsettled.get(&offset) == Some(&0)
            && has_delay(self.messages[&offset].delay_ms)
    }

    fn append(&mut self, Conditional { message, rollup, .. }: &Conditional) -> Appended {
        if *rollup == Rollup::All {
            self.messages.clear();
        }
        let offset = self.next;
        self.next += 1;
        self.messages.insert(offset, message.clone());
        if self.consumer.selects(message) {
            self.consumer.unsettled.insert(offset, 0);
        }
        Appended { offset, duplicate: false }
    }

    fn create(&mut self, options: PullOptions, start: Start) {
        self.consumer = Consumer { options, ..Consumer::default() };
        for (&offset, message) in &self.messages {
            let mut later = self.messages.range(offset + 1..).map(|(_, it)| it);
            let is_after_start = match start {
                Start::Offset(first) => offset >= first,
                // The client names only a time before all messages.
                Start::Time(_) => true,
                Start::New => false,
                Start::Last => !later.any(|it| self.consumer.selects(it)),
                Start::LastPerSubject => !later.any(|it| it.subject == message.subject),
            };
            if is_after_start && self.consumer.selects(message) {
                self.consumer.unsettled.insert(offset, 0);
            }
        }
    }
}

impl Consumer {
    /// A leader whose clock is behind the last command asks for a report early. That claims nothing.
    pub(crate) fn on_next_report(&self, left_ms: Option<u64>) -> Result<(), Violation> {
        let max = self.options.deliveries_max;
        let has_last_delivery = max > 0 && self.unsettled.values().any(|it| *it == max);
        let is_right = left_ms.is_some() == has_last_delivery
            && (left_ms == Some(0) || self.used_up().is_empty());
        require(is_right, CHECKER, || format!("the next report is in {left_ms:?} ms for {self:?}"))
    }

    /// It has the time of a delivery and of an acknowledgement exactly if it has had one.
    pub(crate) fn on_activity(&self, found: Activity) -> Result<(), Violation> {
        let times = [(found.delivered_at, self.sequence > 0), (found.acked_at, self.has_settled)];
        let is_right = times.iter().all(|(at, had)| at.is_some() == *had);
        require(is_right, CHECKER, || format!("{found:?} for {self:?}"))
    }

    /// The messages to report, with their deliveries.
    fn used_up(&self) -> Vec<(u64, u64)> {
        let all = self.unsettled.iter().map(|(offset, count)| (*offset, *count));
        let refused = all.filter(|(offset, _)| self.refused.contains(offset));
        refused.filter(|(_, count)| *count == self.options.deliveries_max).collect()
    }

    fn selects(&self, message: &NewMessage) -> bool {
        let filters = &self.options.filters;
        filters.is_empty() || filters.iter().any(|it| matches(it, &message.subject))
    }

    fn send(&mut self, offset: u64) -> Option<Sent> {
        let is_refused = self.refused.remove(&offset);
        let count = self.unsettled.get_mut(&offset).filter(|it| **it == 0 || is_refused)?;
        *count += 1;
        self.sequence += 1;
        let sent = Sent { sequence: self.sequence, deliveries: *count };
        if self.options.acks == Acks::None {
            self.unsettled.remove(&offset);
        }
        Some(sent)
    }

    fn settle(&mut self, verdicts: &[(u64, Verdict)]) {
        for &(offset, verdict) in verdicts {
            self.has_settled |= matches!(verdict, Verdict::Ack | Verdict::Term);
            match verdict {
                Verdict::Ack if self.options.acks == Acks::All => {
                    self.unsettled.retain(|at, count| *at > offset || *count == 0);
                }
                Verdict::Ack | Verdict::Term => _ = self.unsettled.remove(&offset),
                Verdict::Nak { .. } => _ = self.refused.insert(offset),
                Verdict::Progress => {}
            }
        }
    }
}
