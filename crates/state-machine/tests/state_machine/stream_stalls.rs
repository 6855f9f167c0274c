//! Queues keep moving: behind a waiting message, a busy key or a wrong clock.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod controls;
mod deferred;
mod jobs;
mod named_jobs;
mod verdicts;
mod worker_options;

use crate::support::{Replica, plain_join};
use atoll_api::{
    Command, DeliveryId, HistoryOp, JoinOp, LeaseOp, NewMessage, Op, Reply, Retention, StreamOp,
    StreamOptions, StreamReply, StreamStatus, StreamUpdate, TimeDispute, Token, Worker,
};
use atoll_base::{Code, Entry, EntryKind, LeaseId, Term, Timestamp};
use atoll_state_machine::MachineLimits;
use atoll_state_machine::stream::{OPEN_MAX, PageSize};
use bytes::Bytes;

const JOBS: Bytes = Bytes::from_static(b"jobs");
const WORKER: Worker = Worker { lease: LeaseId(1), number: 1 };
const USE_FORMAT_5_RULES: Op = Op::History(HistoryOp::UseFormat5Rules);
const DAY: u64 = 86_400_000;
const START: u64 = 100 * DAY;

/// Two replicas of a shard with the stream `jobs`. One of them restarts after every entry.
struct Shard {
    steady: Replica,
    restarted: Replica,
    now: u64,
    /// How much earlier than `now` the true time may be.
    earlier_ms: u64,
}

impl Shard {
    fn of_format_2(retention: Retention) -> Self {
        let [steady, restarted] = [(); 2].map(|()| Replica::new(MachineLimits::default()));
        let mut shard = Self { steady, restarted, now: START, earlier_ms: 0 };
        let grant = LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms: 5000, lock_delay_ms: 0 };
        shard.entry(&[Op::Lease(grant)]);
        let options = StreamOptions { retention, ..StreamOptions::default() };
        shard.run(StreamOp::Create { stream: JOBS, options }).unwrap();
        shard
    }

    fn new(retention: Retention) -> Self {
        let mut shard = Self::of_format_2(retention);
        shard.entry(&[Op::UpgradeRules]);
        shard
    }

    fn of_format_5(retention: Retention) -> Self {
        let mut shard = Self::new(retention);
        shard.entry(&[Op::UseFormat4Rules, USE_FORMAT_5_RULES]);
        shard
    }

    fn of_format_6(retention: Retention) -> Self {
        let mut shard = Self::of_format_5(retention);
        shard.entry(&[Op::History(HistoryOp::UseFormat6Rules)]);
        shard
    }

    fn of_format_7(retention: Retention) -> Self {
        let mut shard = Self::of_format_6(retention);
        shard.entry(&[Op::History(HistoryOp::UseFormat7Rules)]);
        shard
    }

    fn apply(&mut self, mut entry: Entry) -> Vec<Reply> {
        let dispute = TimeDispute { earlier_ms: self.earlier_ms, later_ms: 0 };
        entry.payload = dispute.add_to(entry.payload);
        let entries = [entry];
        let (replies, _) = self.steady.apply(&entries);
        assert_eq!(self.restarted.apply(&entries).0, replies);
        self.restarted.reopen();
        assert_eq!(self.steady.hash(), self.restarted.hash());
        replies
    }

    /// Applies an entry, and the empty ones that a leader would propose at once.
    fn entry(&mut self, ops: &[Op]) -> Vec<Reply> {
        let commands: Vec<_> = ops.iter().cloned().map(Command::anonymous).collect();
        let replies = self.apply(self.steady.entry(self.now, &commands));
        while self.steady.state_machine.next_stream_cleaning() == Some(Timestamp(0)) {
            self.apply(self.steady.entry(self.now, &[]));
        }
        replies
    }

    fn run(&mut self, op: StreamOp) -> Result<StreamReply, Code> {
        match self.entry(&[Op::Stream(op)]).pop().unwrap() {
            Reply::Stream(reply) => Ok(reply),
            Reply::Failed(failure) => Err(failure.code),
            other => panic!("{other:?}"),
        }
    }

    /// The consumer `by key` orders by key. Each message has one try.
    fn join(&mut self, consumer: &'static str, prefetch: u64) {
        self.join_with_tries(consumer, prefetch, 1);
    }

    fn join_with_tries(&mut self, consumer: &'static str, prefetch: u64, tries: u64) {
        let plain = plain_join(JOBS, consumer.into(), WORKER, prefetch);
        let join = JoinOp { by_key: consumer == "by key", tries: Some(tries), ..plain };
        self.run(StreamOp::Join(join)).unwrap();
    }

    fn publish(&mut self, key: &'static str, delay_ms: u64, count: usize) -> Result<(), Code> {
        let message = NewMessage { key: key.into(), delay_ms, ..NewMessage::default() };
        self.run(StreamOp::Publish { stream: JOBS, messages: vec![message; count] }).map(drop)
    }

    fn update(&mut self, change: impl FnOnce(&mut StreamUpdate)) -> Result<(), Code> {
        let mut update = StreamUpdate::default();
        change(&mut update);
        self.run(StreamOp::Update { stream: JOBS, update }).map(drop)
    }

    fn redrive(&mut self, before: u64) -> Result<Vec<u64>, Code> {
        match self.run(StreamOp::Redrive { stream: JOBS, before, limit: u64::MAX })? {
            StreamReply::Published(all) => Ok(all.iter().map(|one| one.offset).collect()),
            other => panic!("{other:?}"),
        }
    }

    fn deliveries(&self, consumer: &'static str) -> Vec<DeliveryId> {
        let (Replica { state_machine, engine, .. }, consumer) = (&self.steady, consumer.into());
        let all = state_machine.deliveries(engine, &JOBS, &consumer, WORKER, Token(0), u64::MAX);
        let id =
            |offset, token| DeliveryId { stream: JOBS, consumer: consumer.clone(), offset, token };
        all.unwrap().iter().map(|one| id(one.message.offset, one.token)).collect()
    }

    fn held(&self, consumer: &'static str) -> Vec<u64> {
        self.deliveries(consumer).iter().map(|id| id.offset).collect()
    }

    fn held_at(&mut self, now: u64) -> Vec<u64> {
        self.now = now;
        self.entry(&[]);
        self.held("a")
    }

    fn settle_all(&mut self, consumer: &'static str, op: fn(DeliveryId) -> StreamOp) {
        let ops: Vec<_> = self.deliveries(consumer).into_iter().map(op).map(Op::Stream).collect();
        self.entry(&ops);
    }

    fn status(&self) -> StreamStatus {
        self.steady.state_machine.stream_status(&JOBS).unwrap()
    }
}

fn nak(delivery: DeliveryId) -> StreamOp {
    StreamOp::Nak { delivery, pause_ms: None }
}

#[test]
fn waiting_message_keeps_no_acknowledged_ones() {
    let mut shard = Shard::of_format_2(Retention::Work);
    shard.join("a", 200);
    shard.publish("", DAY, 1).unwrap();
    shard.publish("", 0, 99).unwrap();
    shard.settle_all("a", StreamOp::Ack);
    assert_eq!(shard.status().messages, 100);
    shard.entry(&[Op::UpgradeRules]);
    assert_eq!(shard.status().messages, 1, "the upgrade sweeps");

    shard.update(|update| update.max_messages = Some(100)).unwrap();
    shard.publish("", 0, 99).unwrap();
    assert_eq!(shard.publish("", 0, 1), Err(Code::Overloaded));
    shard.settle_all("a", StreamOp::Ack);
    shard.publish("", 0, 2).unwrap();

    shard.join("late", 1);
    assert_eq!(shard.held("late"), [200], "a new consumer skips the gap");
    shard.settle_all("a", StreamOp::Ack);
    assert_eq!((shard.status().messages, shard.status().info.consumers[1].waiting), (3, 1));
    let consumer = Bytes::from("late");
    shard
        .run(StreamOp::Leave { stream: JOBS, consumer: consumer.clone(), worker: WORKER })
        .unwrap();
    shard.run(StreamOp::DeleteConsumer { stream: JOBS, consumer }).unwrap();
    assert_eq!(shard.status().messages, 1);

    assert_eq!(shard.held_at(START + DAY), [1]);
    shard.settle_all("a", StreamOp::Ack);
    let info = shard.status().info;
    assert_eq!((info.first, info.next, info.bytes, info.consumers[0].lost), (202, 202, 0, 0));
}

#[test]
fn message_behind_a_delayed_one_of_its_key_is_no_pending_work() {
    for mut shard in [Shard::new(Retention::Work), Shard::of_format_5(Retention::Work)] {
        shard.join("by key", 4);
        shard.publish("k", DAY, 1).unwrap();
        shard.publish("k", 0, 1).unwrap();
        assert_eq!(shard.steady.state_machine.pending_work(&JOBS, Timestamp(START)), []);
    }
}

#[test]
fn busy_key_blocks_no_other_key() {
    let mut shard = Shard::of_format_2(Retention::Work);
    (0..4).for_each(|_| shard.publish("busy", 0, 1000).unwrap());
    shard.publish("other", 0, 1).unwrap();
    shard.join("by key", 4);
    assert_eq!(shard.status().info.consumers[0].cursor, OPEN_MAX as u64 + 1);
    shard.entry(&[Op::UpgradeRules]);
    assert_eq!(shard.held("by key"), [1, 4001]);
    shard.settle_all("by key", StreamOp::Ack);
    assert_eq!((shard.held("by key"), shard.status().messages), (vec![2], 3999));
}

#[test]
fn key_stays_blocked_for_a_pause_after_its_last_try_timed_out() {
    let mut shard = Shard::new(Retention::Work);
    shard.join("by key", 4);
    shard.publish("k", 0, 2).unwrap();
    let (delivery, term) = (shard.deliveries("by key").remove(0), Term(1));
    shard.run(StreamOp::EndHold { delivery: delivery.clone(), term }).unwrap();
    assert_eq!(shard.held("by key"), []);
    shard.run(StreamOp::EndBackoff { delivery, term }).unwrap();
    assert_eq!((shard.held("by key"), shard.status().messages), (vec![2], 1));
}

#[test]
fn clock_that_was_ahead_postpones_nothing() {
    [Shard::new, Shard::of_format_5, Shard::of_format_6]
        .map(|new| new(Retention::Limits))
        .into_iter()
        .for_each(clock_was_ahead);
}

fn clock_was_ahead(mut shard: Shard) {
    shard.join("a", 9);
    shard.now = START + DAY;
    shard.publish("", 2000, 1).unwrap();
    shard.now = START;
    shard.publish("", 0, 1).unwrap();
    shard.publish("", 1000, 1).unwrap();
    shard.publish("", 2 * DAY, 1).unwrap();
    assert_eq!(shard.held_at(START + 999), [2]);
    assert_eq!(shard.held_at(START + 1999), [2, 3]);
    assert_eq!(shard.held_at(START + 2000), [2, 3, 1]);

    let message = NewMessage { id: Some("id".into()), ..NewMessage::default() };
    for (wait_ms, next) in [(0, 6), (119_999, 6), (1, 7)] {
        shard.now += wait_ms;
        shard.run(StreamOp::Publish { stream: JOBS, messages: vec![message.clone()] }).unwrap();
        assert_eq!(shard.status().info.next, next, "an id is known for two minutes");
    }
    assert!(!shard.held_at(START + 2 * DAY - 1).contains(&4));
    assert!(shard.held_at(START + 2 * DAY).contains(&4));
}

#[test]
fn clock_that_was_behind_shortens_no_delay_and_no_age() {
    [Shard::new, Shard::of_format_5, Shard::of_format_6]
        .map(|new| new(Retention::Limits))
        .into_iter()
        .for_each(clock_was_behind);
}

fn clock_was_behind(mut shard: Shard) {
    shard.update(|update| update.max_age_ms = Some(DAY)).unwrap();
    shard.join("a", 9);
    shard.publish("", 5000, 1).unwrap();
    assert_eq!(shard.held_at(1), []);
    let empty =
        Entry { kind: EntryKind::Empty, payload: Bytes::new(), ..shard.steady.entry(0, &[]) };
    shard.apply(empty);
    shard.publish("", 0, 1).unwrap();
    assert_eq!(shard.held_at(START + 4999), [2]);
    assert_eq!(shard.held_at(START + 5000), [2, 1]);
    assert_eq!(shard.held_at(START + DAY), []);
}

#[test]
fn update_changes_only_the_given_limits() {
    let mut shard = Shard::new(Retention::Limits);
    shard.publish("", 0, 200).unwrap();
    shard.update(|update| update.max_messages = Some(10)).unwrap();
    shard.update(|update| update.max_age_ms = Some(1000)).unwrap();
    assert_eq!(shard.status().messages, 10);
    assert_eq!(shard.steady.state_machine.next_stream_cleaning(), Some(Timestamp(START + 1000)));
    shard.update(|update| update.max_messages = Some(0)).unwrap();
    assert_eq!(shard.update(|update| update.max_bytes = Some(0)), Err(Code::InvalidArgument));
    let options = StreamOptions { max_age_ms: Some(1000), ..StreamOptions::default() };
    assert_eq!(shard.status().info.options, options);

    let mut work = Shard::new(Retention::Work);
    work.publish("", 0, 5).unwrap();
    assert_eq!(work.update(|update| update.max_age_ms = Some(1)), Err(Code::InvalidArgument));
    work.update(|update| update.max_messages = Some(1)).unwrap();
    assert_eq!((work.status().messages, work.publish("", 0, 1)), (5, Err(Code::Overloaded)));
}

#[test]
fn redrive_moves_what_fits_to_the_consumer_that_failed() {
    let mut shard = Shard::new(Retention::Work);
    assert_eq!(shard.redrive(9), Ok(vec![]));
    shard.join("a", 9);
    shard.join("b", 9);
    shard.publish("", 0, 3).unwrap();
    shard.settle_all("a", nak);
    shard.settle_all("b", StreamOp::Ack);
    shard.update(|update| update.max_messages = Some(2)).unwrap();
    assert_eq!((shard.redrive(4), shard.redrive(4)), (Ok(vec![4, 5]), Err(Code::Overloaded)));
    assert_eq!((shard.held("a"), shard.held("b")), (vec![4, 5], vec![]));
    shard.settle_all("a", nak);
    assert_eq!(shard.redrive(4), Ok(vec![6]), "those that failed again stay");
    shard.settle_all("a", StreamOp::Ack);

    let consumer = Bytes::from("a");
    shard
        .run(StreamOp::Leave { stream: JOBS, consumer: consumer.clone(), worker: WORKER })
        .unwrap();
    shard.run(StreamOp::DeleteConsumer { stream: JOBS, consumer }).unwrap();
    assert_eq!((shard.redrive(9), shard.held("b")), (Ok(vec![7, 8]), vec![7, 8]));
    let Replica { state_machine, engine, .. } = &shard.steady;
    let page =
        state_machine.messages(engine, &JOBS, None, 0, PageSize { messages: 1, bytes: 1 }).unwrap();
    assert_eq!(page.messages[0].headers, [("atoll-redriven-for".into(), "a".into())]);
}

#[test]
fn redrive_loses_nothing_and_takes_nothing_from_a_worker() {
    let mut shard = Shard::new(Retention::Limits);
    shard.join("a", 9);
    shard.publish("", 0, 4).unwrap();
    shard.settle_all("a", nak);
    shard.update(|update| update.max_messages = Some(3)).unwrap();
    assert_eq!((shard.redrive(9), shard.redrive(9)), (Ok(vec![5, 6, 7]), Err(Code::Overloaded)));
    assert_eq!(shard.held("a"), [5, 6, 7]);
    shard.settle_all("a", StreamOp::Ack);

    let worker = WORKER;
    let join = plain_join("jobs.dead".into(), "d".into(), worker, 1);
    shard.run(StreamOp::Join(join.clone())).unwrap();
    assert_eq!(shard.redrive(9), Err(Code::PreconditionFailed));
    shard.run(StreamOp::Leave { stream: join.stream, consumer: join.consumer, worker }).unwrap();

    shard.join("b", 9);
    shard.run(StreamOp::Leave { stream: JOBS, consumer: "b".into(), worker }).unwrap();
    let headers = vec![("atoll-redriven-for".into(), "a".into())];
    let messages = vec![NewMessage { headers, ..NewMessage::default() }];
    shard.run(StreamOp::Publish { stream: JOBS, messages }).unwrap();
    assert_eq!(shard.redrive(9), Ok(vec![9]));
    shard.join("b", 9);
    assert_eq!((shard.held("a"), shard.held("b")), (vec![8, 9], vec![8]));
}
