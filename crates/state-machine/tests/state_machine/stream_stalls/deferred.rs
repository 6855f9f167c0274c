//! By the rules of format 5, messages that wait for their due time or their key are on disk.

use atoll_api::pull_load::PullLoad;
use atoll_api::stream_view::{ViewQuery, ViewResponse};
use atoll_api::{ConsumerInfo, ConsumerPosition, KeyRange, LoadData, LoadOp};
use atoll_base::{Epoch, KeyspaceId, Revision};
use atoll_state_machine::stream::{DELAYED_MAX, PageSize};
use atoll_storage::{Engine, Tree};

use super::*;

const MESSAGES: Tree = Tree::Messages(KeyspaceId::DEFAULT);
/// The tag of the open messages that are in memory.
const OPEN: u8 = 17;

impl Shard {
    fn consumer(&self) -> ConsumerInfo {
        let (Replica { state_machine, engine, .. }, mut info) = (&self.steady, self.status().info);
        state_machine.list_deferred(&*engine.view(), &JOBS, &mut info, usize::MAX).unwrap();
        info.consumers.remove(0)
    }

    fn leave(&mut self, consumer: &'static str) {
        let consumer = consumer.into();
        self.run(StreamOp::Leave { stream: JOBS, consumer, worker: WORKER }).unwrap();
    }

    /// Acknowledges until the worker gets no more. Returns what it got.
    fn drain(&mut self, consumer: &'static str) -> Vec<u64> {
        let mut all = Vec::new();
        while !self.held(consumer).is_empty() {
            all.extend(self.held(consumer));
            self.settle_all(consumer, StreamOp::Ack);
        }
        all
    }
}

#[test]
fn any_number_of_reminders_blocks_nothing_and_takes_no_memory() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("a", 9);
    let reminders = vec![NewMessage { delay_ms: DAY, ..NewMessage::default() }; 1000];
    let batches = DELAYED_MAX / 1000 + 1;
    for messages in std::iter::repeat_n(reminders, batches).chain([vec![NewMessage::default()]]) {
        shard.steady.succeed(START, Op::Stream(StreamOp::Publish { stream: JOBS, messages }));
    }
    let count = 1000 * batches as u64;
    assert_eq!(shard.held("a"), [count + 1]);
    assert_eq!(shard.status().info.consumers[0].delayed, count);
    assert_eq!(shard.steady.records_with_tag(OPEN), 1);
}

#[test]
fn upgrade_resumes_a_stalled_consumer_on_every_replica() {
    let mut shard = Shard::new(Retention::Work);
    shard.entry(&[Op::UseFormat4Rules]);
    shard.join("a", 9);
    let reminders = vec![NewMessage { delay_ms: DAY, ..NewMessage::default() }; 1000];
    let batches = std::iter::repeat_n(reminders, DELAYED_MAX / 1000);
    for messages in batches.chain([vec![NewMessage::default()]]) {
        shard.steady.succeed(START, Op::Stream(StreamOp::Publish { stream: JOBS, messages }));
    }
    assert!(shard.held("a").is_empty());
    assert_eq!(shard.steady.state_machine.next_stream_cleaning(), Some(Timestamp(START + DAY)));
    shard.restarted = shard.steady.installed();
    shard.entry(&[USE_FORMAT_5_RULES]);
    assert_eq!(shard.held("a"), [DELAYED_MAX as u64 + 1]);
}

#[test]
fn offsets_are_listed_whole_or_refused() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("a", 9);
    shard.join("b", 9);
    shard.publish("", DAY, 2).unwrap();
    let Replica { state_machine, engine, .. } = &shard.steady;
    let list = |limit| {
        let mut info = shard.status().info;
        let listed = state_machine.list_deferred(&*engine.view(), &JOBS, &mut info, limit);
        listed.map(|()| info.consumers.remove(1).unacknowledged).map_err(|it| it.code)
    };
    assert_eq!((list(4), list(3)), (Ok(vec![1, 2]), Err(Code::TooLarge)));
    assert_eq!(state_machine.backlog_bytes(), 4 * 132);
}

#[test]
fn many_due_messages_of_one_consumer_hold_up_no_other() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("a", 9);
    shard.join("b", 9);
    shard.publish("", 1000, 200).unwrap();
    shard.apply(shard.steady.entry(START + 1000, &[]));
    assert_eq!((shard.held("a").len(), shard.held("b").len()), (9, 9));
}

#[test]
fn due_messages_wait_on_disk_for_room_and_come_in_order() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("a", 500);
    shard.publish("", DAY, 1).unwrap();
    (0..2).for_each(|_| shard.publish("", 1000, 600).unwrap());
    shard.leave("a");
    shard.publish("", 0, 1).unwrap();
    shard.now += 1000;
    shard.entry(&[]);
    let info = shard.consumer();
    assert_eq!((info.delayed, info.waiting, info.unacknowledged.len()), (1, 1201, 1201));
    assert_eq!(shard.steady.records_with_tag(OPEN), OPEN_MAX);
    shard.join("a", 500);
    assert_eq!(shard.drain("a"), Vec::from_iter(2..=1202));
    assert_eq!(shard.status().messages, 1);
    assert_eq!(shard.held_at(START + DAY), [1]);
    shard.drain("a");
    assert_eq!(shard.steady.records_in(MESSAGES), 0);
}

#[test]
fn keys_keep_their_order_from_memory_to_disk_and_are_cut_to_a_digest() {
    let [long, other] = ["1", "2"].map(|end| &*("k".repeat(9999) + end).leak());
    let mut shard = Shard::new(Retention::Work);
    shard.join("by key", 9);
    shard.publish(long, 0, 2).unwrap();
    shard.entry(&[Op::UseFormat4Rules, USE_FORMAT_5_RULES]);
    for (key, delay_ms) in [(long, 0), (long, 1000), (long, 0), (other, 0), ("b", 500), ("b", 0)] {
        shard.publish(key, delay_ms, 1).unwrap();
    }
    let view = atoll_storage::Engine::view(&shard.steady.engine);
    let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    let records = view.scan(Tree::Meta, all, atoll_storage::Direction::Forward);
    assert!(records.map(|it| it.unwrap().1.len()).max() < Some(1000));
    assert_eq!((shard.consumer().delayed, shard.consumer().waiting), (2, 4));
    assert_eq!(shard.drain("by key"), [1, 6, 2, 3]);
    shard.now += 1000;
    shard.entry(&[]);
    assert_eq!(shard.drain("by key"), [4, 7, 5, 8]);
    assert_eq!(shard.steady.records_in(MESSAGES), 0);
}

#[test]
fn limit_removes_deferred_messages_and_frees_their_keys() {
    let mut shard = Shard::of_format_5(Retention::Limits);
    shard.join("by key", 9);
    shard.publish("a", DAY, 2).unwrap();
    shard.publish("b", 0, 2).unwrap();
    shard.publish("a", 0, 2).unwrap();
    shard.update(|update| update.max_messages = Some(3)).unwrap();
    assert_eq!((shard.consumer().lost, shard.drain("by key")), (3, vec![4, 5, 6]));
}

#[test]
fn deleted_consumer_and_stream_leave_no_records() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("a", 9);
    shard.publish("", DAY, 500).unwrap();
    let before = shard.steady.records_in(MESSAGES);
    shard.leave("a");
    shard.run(StreamOp::DeleteConsumer { stream: JOBS, consumer: "a".into() }).unwrap();
    assert_eq!(shard.steady.records_in(MESSAGES), 500);
    shard.join("a", 9);
    assert_eq!(shard.steady.records_in(MESSAGES), before);
    shard.run(StreamOp::Delete { stream: JOBS }).unwrap();
    assert_eq!(shard.steady.records_in(MESSAGES), 0);
}

#[test]
fn deferred_messages_follow_a_snapshot_a_split_and_a_merge() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("by key", 9);
    shard.publish("k", 1000, 3).unwrap();
    shard.leave("by key");
    let mut left = shard.steady.installed();
    let right = left.split(START, &"j".into(), Epoch(2));
    left.check();
    right.check();
    assert_eq!(right.state_machine.stream_info(&JOBS).unwrap().consumers[0].delayed, 3);
    left.merge(START, right, Epoch(3));
    (shard.restarted, shard.steady) = (left.installed(), left);
    shard.now += 1000;
    shard.join("by key", 9);
    assert_eq!(shard.drain("by key"), [1, 2, 3]);
}

#[test]
fn backup_lists_deferred_messages_and_a_restore_defers_them_again() {
    let mut shard = Shard::of_format_5(Retention::Work);
    shard.join("by key", 9);
    for (key, delay_ms) in [("a", 1000), ("b", 0), ("a", 0), ("b", 0), ("c", 0)] {
        shard.publish(key, delay_ms, 1).unwrap();
    }
    shard.run(StreamOp::Ack(shard.deliveries("by key").remove(1))).unwrap();
    let Replica { state_machine, engine, .. } = &shard.steady;
    let view = state_machine.stream_view(engine, KeyRange::ALL).unwrap();
    let offsets = |query| match view.read(&query).unwrap() {
        ViewResponse::Consumers(mut all) => all.remove(0).0.unacknowledged,
        ViewResponse::Offsets(all) => all,
        other => panic!("{other:?}"),
    };
    let (consumer, after) = (Bytes::from("by key"), Bytes::new());
    assert_eq!(offsets(ViewQuery::ConsumersWithoutDeferred { stream: JOBS, after }), [2]);
    let query = ViewQuery::Deferred { stream: JOBS, consumer: consumer.clone(), from: 2 };
    assert_eq!(offsets(query), [3, 4]);

    let messages = state_machine
        .messages(engine, &JOBS, None, 0, PageSize { messages: 9, bytes: 9999 })
        .unwrap()
        .messages;
    let position =
        ConsumerPosition { cursor: 1, unacknowledged: vec![], ..shard.consumer().into() };
    let open = |offsets: &[u64], cursor| {
        let (consumer, offsets) = (consumer.clone(), offsets.to_vec());
        PullLoad::Unacknowledged { consumer, offsets, cursor }.to_data(&JOBS)
    };
    let options = shard.status().info.options;
    let blocks = [
        LoadData::Stream { stream: JOBS, options, first: 1 },
        LoadData::Messages { stream: JOBS, messages },
        LoadData::Stream { stream: JOBS, options, first: 6 },
        LoadData::Consumers { stream: JOBS, consumers: vec![position] },
        open(&[1, 2], 3),
        open(&[3, 4], 6),
    ];
    let [steady, restarted] = [(); 2].map(|()| Replica::of_format_4(MachineLimits::default()));
    let mut restored = Shard { steady, restarted, now: START, earlier_ms: 0 };
    for data in blocks.iter().chain(&blocks).cloned() {
        let reply = restored.entry(&[Op::Load(LoadOp { revision: Revision(1000), data })]);
        assert!(matches!(reply[..], [Reply::Compact { .. }]), "{reply:?}");
    }
    assert_eq!(restored.steady.records_with_tag(OPEN), 1);
    let grant = LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms: 5000, lock_delay_ms: 0 };
    restored.entry(&[Op::Lease(grant)]);
    restored.join("by key", 9);
    assert_eq!(restored.drain("by key"), [2, 4]);
    restored.now += 1000;
    restored.entry(&[]);
    assert_eq!(restored.drain("by key"), [1, 3]);
}

const POSTPONED_MS: u64 = 600_000;

fn postpone(delivery: DeliveryId) -> StreamOp {
    StreamOp::Nak { delivery, pause_ms: Some(POSTPONED_MS) }
}

#[test]
fn any_number_of_retries_blocks_nothing_and_takes_no_memory() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join_with_tries("a", 1000, 2);
    let mut sizes = Vec::new();
    for batches in 1..=4 {
        shard.publish("", 0, 1000).unwrap();
        shard.settle_all("a", |delivery| StreamOp::Fail {
            delivery,
            pause_ms: Some(POSTPONED_MS),
            reason: "no route".into(),
        });
        let copy = || drop(std::hint::black_box(shard.steady.state_machine.clone()));
        sizes.push(allocation_counter::measure(copy).bytes_total);
        assert_eq!((shard.consumer().paused, shard.consumer().delayed), (1000 * batches, 0));
        assert_eq!(shard.steady.records_with_tag(OPEN), 0);
        assert_eq!(shard.steady.state_machine.timed().len(), 1, "only the lease has a timer");
    }
    assert!(sizes[3] < sizes[0] + 3000, "less than a byte for each further retry: {sizes:?}");
    shard.publish("", 0, 1).unwrap();
    assert_eq!(shard.held("a"), [4001]);
}

#[test]
fn retry_keeps_its_time_its_failures_and_its_key_through_a_split_and_a_merge() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join_with_tries("by key", 9, 2);
    shard.publish("k", 0, 2).unwrap();
    shard.settle_all("by key", postpone);
    shard.publish("k", 0, 1).unwrap();
    shard.leave("by key");
    let mut left = shard.steady.installed();
    let right = left.split(START, &"j".into(), Epoch(2));
    left.merge(START, right, Epoch(3));
    shard.restarted = left.installed();
    shard.steady = left;
    shard.now += POSTPONED_MS - 1;
    shard.join_with_tries("by key", 9, 2);
    assert!(shard.held("by key").is_empty());
    shard.now += 1;
    assert_eq!(shard.steady.state_machine.next_stream_cleaning(), Some(Timestamp(shard.now)));
    shard.entry(&[]);
    assert_eq!(shard.held("by key"), [1]);
    shard.settle_all("by key", postpone);
    assert_eq!(shard.drain("by key"), [2, 3], "the second failure makes a dead letter");
}

#[test]
fn retry_stays_ahead_of_successors_that_are_in_memory() {
    let mut shard = Shard::new(Retention::Work);
    shard.join_with_tries("by key", 9, 2);
    shard.publish("k", 0, 2).unwrap();
    shard.entry(&[
        Op::UseFormat4Rules,
        USE_FORMAT_5_RULES,
        Op::History(HistoryOp::UseFormat6Rules),
    ]);
    shard.settle_all("by key", postpone);
    assert_eq!((shard.consumer().held, shard.consumer().paused), (0, 1));
    shard.now += POSTPONED_MS;
    shard.entry(&[]);
    assert_eq!(shard.drain("by key"), [1, 2]);
}

#[test]
fn late_worker_gets_messages_in_the_order_of_their_times_from_format_6_on() {
    for (mut shard, order) in [
        (Shard::of_format_5(Retention::Work), [1, 2, 3, 4, 5]),
        (Shard::of_format_6(Retention::Work), [2, 4, 5, 3, 1]),
    ] {
        for delay_ms in [3000, 0, 2000, 1000] {
            shard.publish("", delay_ms, 1).unwrap();
        }
        shard.now += 1500;
        shard.publish("", 0, 1).unwrap();
        shard.now += DAY;
        shard.join("a", 1);
        assert_eq!(shard.drain("a"), order);
    }
}

#[test]
fn retry_that_a_limit_could_remove_does_not_wait_for_later_messages() {
    let at_once: fn(DeliveryId) -> StreamOp =
        |delivery| StreamOp::Nak { delivery, pause_ms: Some(0) };
    let later: fn(DeliveryId) -> StreamOp = postpone;
    for (retention, fail, order) in [
        (Retention::Limits, at_once, [1, 2, 3]),
        (Retention::Limits, later, [2, 1, 3]),
        (Retention::Work, at_once, [2, 3, 1]),
        (Retention::Work, later, [2, 3, 1]),
    ] {
        let mut shard = Shard::of_format_6(retention);
        shard.join_with_tries("a", 1, 2);
        shard.publish("", 0, 3).unwrap();
        shard.settle_all("a", fail);
        shard.now += POSTPONED_MS;
        shard.entry(&[]);
        assert_eq!(shard.drain("a"), order);
    }
}

#[test]
fn view_makes_a_backup_ask_for_the_offsets_of_retries() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join_with_tries("a", 9, 2);
    shard.publish("", 0, 1).unwrap();
    shard.settle_all("a", postpone);
    let Replica { state_machine, engine, .. } = &shard.steady;
    let view = state_machine.stream_view(engine, KeyRange::ALL).unwrap();
    let query = ViewQuery::ConsumersWithoutDeferred { stream: JOBS, after: Bytes::new() };
    assert!(matches!(view.read(&query), Ok(ViewResponse::Consumers(all)) if all[0].0.delayed == 1));
    let query = ViewQuery::Deferred { stream: JOBS, consumer: "a".into(), from: 0 };
    assert_eq!(view.read(&query).unwrap(), ViewResponse::Offsets(vec![1]));
}

#[test]
fn backoff_ends_in_a_transition_of_the_time_and_a_named_pause_does_not() {
    for (mut shard, fail, retried) in [
        (Shard::of_format_7(Retention::Work), nak as fn(DeliveryId) -> StreamOp, vec![1]),
        (Shard::of_format_7(Retention::Work), postpone, vec![]),
        (Shard::of_format_6(Retention::Work), nak, vec![]),
    ] {
        shard.join_with_tries("a", 9, 2);
        shard.publish("", 0, 1).unwrap();
        shard.earlier_ms = DAY;
        shard.settle_all("a", fail);
        assert_eq!(shard.held_at(START + 999), []);
        assert_eq!(shard.held_at(START + 1000), retried);
        assert_eq!(shard.held_at(START + POSTPONED_MS), retried);
    }
}

#[test]
fn upgrade_gives_earlier_retries_due_times_and_resumes_their_queue() {
    let mut shard = Shard::of_format_5(Retention::Work);
    let count = OPEN_MAX as u64;
    shard.join_with_tries("a", count, 2);
    shard.publish("", 0, 1000).unwrap();
    shard.publish("", 0, OPEN_MAX - 1000).unwrap();
    shard.settle_all("a", postpone);
    shard.publish("", 0, 1).unwrap();
    shard.entry(&[Op::History(HistoryOp::UseFormat6Rules)]);
    assert_eq!(shard.held("a"), []);

    shard.entry(&[Op::History(HistoryOp::UseFormat7Rules)]);
    assert_eq!((shard.drain("a"), shard.consumer().paused), (vec![count + 1], count));
    assert_eq!(shard.steady.state_machine.timed().len(), 1, "only the lease has a timer");
    let due = START + POSTPONED_MS;
    assert_eq!(shard.steady.state_machine.next_stream_cleaning(), Some(Timestamp(due)));
    assert_eq!(shard.held_at(due - 1), []);
    assert_eq!(shard.held_at(due), Vec::from_iter(1..=count));
}

#[test]
fn pause_after_a_last_try_gets_a_due_time_when_the_tries_are_raised() {
    let mut shard = Shard::of_format_7(Retention::Work);
    shard.join("by key", 4);
    shard.publish("k", 0, 2).unwrap();
    let delivery = shard.deliveries("by key").remove(0);
    shard.run(StreamOp::EndHold { delivery, term: Term(1) }).unwrap();
    shard.join_with_tries("by key", 4, 2);
    shard.now += 1000;
    shard.entry(&[]);
    assert_eq!(shard.drain("by key"), [1, 2]);
}
