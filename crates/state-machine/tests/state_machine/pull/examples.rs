//! The cases that the model leaves out: limits, expiry, and streams that also have workers.

use atoll_api::pull_op::{
    Acks, Conditional, Extras, Keep, PullOp, PullOptions, PullReply, Rejected, Rollup, Start,
    Verdict, matches,
};
use atoll_api::pull_query::{PullQuery, PullResponse, Select};
use atoll_api::{
    Command, Delivery, DeliveryId, JoinOp, LeaseOp, LoadData, LoadOp, Message, NewMessage, Op,
    Reply, Retention, StreamOp, StreamOptions, StreamStep, Token, TxnOp, TxnStep, Worker,
};
use atoll_base::{Code, LeaseId, Revision};
use atoll_state_machine::stream::Now;
use atoll_state_machine::{Effect, StreamEffect};
use bytes::Bytes;

use super::shard::{STREAM, Shard, message, offsets};

const WORKER: Worker = Worker { lease: LeaseId(1), number: 1 };
const FIRST: Start = Start::Offset(0);

fn with_extras(extras: Extras) -> Shard {
    Shard::new(StreamOptions::default(), extras)
}

fn native(options: StreamOptions) -> Shard {
    let mut shard = Shard::empty();
    shard.run(Op::Stream(StreamOp::Create { stream: STREAM, options }));
    shard
}

fn acked() -> PullOptions {
    PullOptions { wait_ms: vec![100], ..PullOptions::default() }
}

fn filtered(filter: &'static str) -> PullOptions {
    PullOptions { filters: vec![filter.into()], ..acked() }
}

fn code(reply: Reply) -> Option<Code> {
    if let Reply::Failed(failure) = reply { Some(failure.code) } else { None }
}

fn publish_natively(shard: &mut Shard, messages: Vec<NewMessage>) -> Option<Code> {
    code(shard.run(Op::Stream(StreamOp::Publish { stream: STREAM, messages })))
}

/// Joins with a prefetch of one message and one try.
fn join(shard: &mut Shard, consumer: &'static str) -> Option<Code> {
    shard.run(Op::Lease(LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms: 5000, lock_delay_ms: 0 }));
    let (stream, consumer, worker) = (STREAM, consumer.into(), WORKER);
    let (from, tries, hold_ms) = (Some(1), Some(1), None);
    let join = JoinOp {
        stream,
        consumer,
        worker,
        prefetch: 1,
        from,
        by_key: false,
        tries,
        hold_ms,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    code(shard.run(Op::Stream(StreamOp::Join(join))))
}

/// The delivery that the worker of the consumer `w` has.
fn held(shard: &Shard) -> DeliveryId {
    let (replica, consumer) = (&shard.replica, Bytes::from("w"));

    let all = replica.state_machine.deliveries(
        &replica.engine,
        &STREAM,
        &consumer,
        WORKER,
        Token(0),
        1000,
    );
    let Delivery { token, message, .. } = all.unwrap().remove(0);
    DeliveryId { stream: STREAM, consumer, offset: message.offset, token }
}

#[test]
fn filters_match_whole_tokens() {
    for (filter, subject) in [("a.b", "a.b"), ("a.*", "a.b"), ("a.>", "a.b.c"), (">", "a")] {
        assert!(matches(filter.as_bytes(), subject.as_bytes()), "{filter} {subject}");
    }
    for (filter, subject) in [("a.b", "a.bc"), ("a.*", "a.b.c"), ("a.>", "a"), ("a*", "ab")] {
        assert!(!matches(filter.as_bytes(), subject.as_bytes()), "{filter} {subject}");
    }
}

#[test]
fn configure_creates_once_and_changes_only_streams_with_extras() {
    let (options, extras) = (StreamOptions::default(), Extras::default());
    let configure =
        |extras: &Extras, creates| PullOp::Configure { options, extras: extras.clone(), creates };
    let other = Extras { keep: Keep::UntilAcked, ..Extras::default() };
    let mut shard = Shard::empty();
    assert_eq!(shard.pull(configure(&extras, false)), Err(Code::NotFound));
    assert_eq!(shard.pull(configure(&extras, true)), Ok(PullReply::Done));
    assert_eq!(shard.pull(configure(&extras, true)), Ok(PullReply::Done));
    assert_eq!(shard.pull(configure(&other, true)), Err(Code::AlreadyExists));
    assert_eq!(shard.pull(configure(&other, false)), Err(Code::InvalidArgument));
    let large = Extras { metadata: vec![0; 4097].into(), ..Extras::default() };
    assert_eq!(shard.pull(configure(&large, false)), Err(Code::TooLarge));
    let mut shard = native(options);
    assert_eq!(shard.pull(configure(&extras, true)), Err(Code::AlreadyExists));
    assert_eq!(shard.pull(configure(&extras, false)), Err(Code::InvalidArgument));
    let remove = PullOp::Remove { from: 0, before: 9, filter: None };
    assert_eq!(shard.pull(remove), Err(Code::InvalidArgument));
    let last_of_subject = Conditional { last_of_subject: Some(0), ..message("a") };
    assert_eq!(shard.publish(vec![last_of_subject]), [Err(Rejected::Unsupported)]);
}

#[test]
fn ids_are_known_during_the_window_and_win_over_conditions() {
    let mut shard = with_extras(Extras { dedup_ms: 500, ..Extras::default() });
    let mut first = Conditional { last: Some(0), ..message("a") };
    first.message.id = Some("one".into());
    let after = |id: &'static str| Conditional { last_id: Some(id.into()), ..message("a") };
    let results = shard.publish(vec![first.clone(), first.clone(), after("two"), after("one")]);
    assert_eq!(results, [Ok(1), Ok(1), Err(Rejected::LastId("one".into())), Ok(2)]);
    shard.replica.reopen();
    shard.advance(499);
    assert_eq!(shard.publish(vec![first.clone()]), [Ok(1)]);
    shard.advance(1);
    assert_eq!(shard.publish(vec![first]), [Err(Rejected::Last(2))]);
}

#[test]
fn limits_refuse_every_kind_of_publish() {
    let options = StreamOptions { max_bytes: 40, ..StreamOptions::default() };
    let extras = Extras {
        discard_new: true,
        per_subject_max: 1,
        discard_new_per_subject: true,
        message_bytes_max: 10,
        ..Extras::default()
    };
    let mut shard = Shard::new(options, extras);
    let sized = |subject, bytes| {
        let mut one = message(subject);
        one.message.body = vec![0; bytes].into();
        one
    };
    let rollup = Conditional { rollup: Rollup::All, ..message("a") };
    let results = shard.publish(vec![sized("a", 11), rollup, sized("a", 10), sized("a", 0)]);
    assert_eq!(
        results,
        [Err(Rejected::TooLarge), Err(Rejected::Rollup), Ok(1), Err(Rejected::PerSubject)]
    );
    assert_eq!(publish_natively(&mut shard, vec![sized("b", 11).message]), Some(Code::TooLarge));
    let twice = vec![message("b").message; 2];
    assert_eq!(publish_natively(&mut shard, twice), Some(Code::Overloaded));
    assert_eq!(shard.publish(vec![sized("b", 10), sized("c", 10)]), [Ok(2), Err(Rejected::Bytes)]);
    assert_eq!(publish_natively(&mut shard, vec![sized("c", 10).message]), Some(Code::Overloaded));
}

#[test]
fn long_streams_are_scanned_and_removed_in_parts() {
    let mut shard = with_extras(Extras::default());
    shard.publish(vec![message("rare.x")]);
    (0..3).for_each(|_| drop(shard.publish(vec![message("a"); 1000])));
    shard.put("rare", filtered("rare.*"), Start::Last).unwrap();
    shard.put("most", filtered("*"), FIRST).unwrap();
    let page = shard.scan("rare", 10);
    assert_eq!((offsets(&page.fresh), page.resume, page.counted_to), (vec![1], 2001, 2001));
    let page = shard.scan("most", 1000);
    assert_eq!((page.fresh.len(), page.more, page.counted_to), (1000, 2000, 3002));
    let remove = |from| PullOp::Remove { from, before: 1500, filter: Some("*".into()) };
    assert_eq!(shard.pull(remove(0)), Ok(PullReply::Removed { count: 999, resume: 1001 }));
    assert_eq!(shard.pull(remove(1001)), Ok(PullReply::Removed { count: 499, resume: 1500 }));
    assert_eq!(shard.fetch("most", 1), [1500]);
    // The check of the replica would find an index that outlives its stream.
    shard.run(Op::Stream(StreamOp::Delete { stream: STREAM }));
    assert_eq!(shard.query(PullQuery::Describe), Err(Code::NotFound));
}

#[test]
fn idle_consumers_expire_and_wake_their_scans() {
    let mut shard = with_extras(Extras { consumers_max: 1, ..Extras::default() });
    let options = PullOptions { idle_ms: 1000, target: "inbox".into(), ..acked() };
    shard.put("c", options.clone(), FIRST).unwrap();
    assert_eq!(shard.put("c", options.clone(), FIRST), Err(Code::PreconditionFailed));
    assert_eq!(shard.put("d", options, FIRST), Err(Code::Overloaded));
    shard.advance(900);
    let alive = PullOp::Take { consumer: "c".into(), version: 0, offsets: Vec::new(), cursor: 0 };
    shard.pull(alive.clone()).unwrap();
    shard.replica.reopen();
    shard.advance(999);
    let targets = shard.replica.state_machine.push_targets(&["inbox".into(), "x".into()]).unwrap();
    assert_eq!(targets.iter().map(|it| &it.consumer).collect::<Vec<_>>(), ["c"]);
    shard.replica.effects.clear();
    shard.advance(1);
    assert_eq!(shard.replica.effects, [Effect::Stream(StreamEffect::Changed { stream: STREAM })]);
    assert_eq!(shard.pull(alive), Err(Code::NotFound));
}

#[test]
fn new_options_apply_to_open_messages() {
    let mut shard = with_extras(Extras::default());
    shard.publish(vec![message("a"); 2]);
    shard.advance(10);
    shard.publish(vec![message("a"); 2]);
    let once = PullOptions { deliveries_max: 1, ..acked() };
    shard.put("c", once, Start::Time(shard.now)).unwrap();
    assert_eq!(shard.fetch("c", 9), [3, 4]);
    shard.settle("c", &[(3, Verdict::Ack)]);
    shard.advance(100);
    let page = shard.scan("c", 9);
    assert!(page.due.is_empty());
    let put = |options, version| PullOp::PutConsumer {
        name: "c".into(),
        options,
        start: FIRST,
        replaces: Some(version),
    };
    let other = PullOptions { acks: Acks::All, ..acked() };
    assert_eq!(shard.pull(put(other, page.seen.version)), Err(Code::InvalidArgument));
    assert_eq!(shard.pull(put(acked(), 0)), Err(Code::PreconditionFailed));
    shard.pull(put(acked(), page.seen.version)).unwrap();
    assert_eq!(shard.fetch("c", 9), [4]);
    let page = shard.query(PullQuery::Consumers { from: "c".into(), limit: 1 });
    let Ok(PullResponse::Consumers(all)) = page else { panic!("{page:?}") };
    let it = &all[0];
    assert_eq!((it.sequence, it.floor, it.unacked, it.redelivered), (3, (1, 3), 1, 1));
}

#[test]
fn take_ignores_what_changed_since_the_scan() {
    let mut shard = with_extras(Extras::default());
    shard.publish(vec![message("a"); 5]);
    shard.put("c", acked(), FIRST).unwrap();
    assert_eq!(shard.fetch("c", 2), [1, 2]);
    shard.advance(100);
    let page = shard.scan("c", 9);
    shard.settle("c", &[(1, Verdict::Ack), (2, Verdict::Progress)]);
    shard.pull(PullOp::Remove { from: 4, before: 5, filter: None }).unwrap();
    let taken = shard.take("c", &page).unwrap().into_iter().map(|it| it.map(|sent| sent.sequence));
    assert_eq!(taken.collect::<Vec<_>>(), [None, None, Some(3), None, Some(4)]);
}

#[test]
fn a_delayed_message_waits_and_is_not_acknowledged_by_later_ones() {
    let mut shard = native(StreamOptions::default());
    let delayed = NewMessage { delay_ms: 500, ..NewMessage::default() };
    publish_natively(&mut shard, vec![delayed, NewMessage::default()]);
    shard.put("c", PullOptions { acks: Acks::All, ..acked() }, FIRST).unwrap();
    assert_eq!(shard.fetch("c", 9), [2]);
    shard.settle("c", &[(2, Verdict::Ack)]);
    shard = shard.restored(shard.messages());
    shard.advance(499);
    assert_eq!(shard.fetch("c", 9), []);
    shard.advance(1);
    assert_eq!(shard.fetch("c", 9), [1]);
}

#[test]
fn a_work_stream_is_shared_by_workers_and_pull_consumers() {
    let retention = Retention::Work;
    let mut shard =
        native(StreamOptions { retention, max_messages: Some(2), ..StreamOptions::default() });
    assert_eq!(shard.publish(vec![message("a"); 3]), [Ok(1), Ok(2), Err(Rejected::Messages)]);
    assert_eq!(shard.pull(PullOp::Publish(vec![message("a")])), Err(Code::Overloaded));
    assert_eq!(shard.put("c", filtered("a"), FIRST), Err(Code::InvalidArgument));
    assert_eq!(shard.put("c", acked(), Start::New), Err(Code::InvalidArgument));
    shard.put("c", acked(), FIRST).unwrap();
    assert_eq!(
        (join(&mut shard, "c"), join(&mut shard, "w")),
        (Some(Code::PreconditionFailed), None)
    );
    shard.run(Op::Stream(StreamOp::Nak { delivery: held(&shard), pause_ms: None }));
    assert_eq!(shard.fetch("c", 9), [1, 2]);
    shard.settle("c", &[(1, Verdict::Ack), (2, Verdict::Ack)]);
    assert_eq!(offsets(&shard.messages()), [2]);
    // The redriven message is the worker's alone (STREAM-9).
    shard.run(Op::Stream(StreamOp::Redrive { stream: STREAM, before: 9, limit: 9 }));
    assert_eq!((offsets(&shard.messages()), shard.fetch("c", 9)), (vec![2, 3], vec![]));
    (0..2).for_each(|_| drop(shard.run(Op::Stream(StreamOp::Ack(held(&shard))))));
    assert_eq!(shard.messages(), []);
}

#[test]
fn workers_follow_removals() {
    let options = StreamOptions { max_messages: Some(3), ..StreamOptions::default() };
    let mut shard = Shard::new(options, Extras { per_subject_max: 1, ..Extras::default() });
    shard.publish(vec![message("a"), message("b"), message("c")]);
    assert_eq!(join(&mut shard, "w"), None);
    shard.pull(PullOp::Remove { from: 0, before: 3, filter: None }).unwrap();
    assert_eq!(held(&shard).offset, 3);
    // The publish removes the message that the next step acknowledges.
    let publish = StreamStep::Publish { stream: STREAM, message: message("c").message };
    let then = [publish, StreamStep::Ack(held(&shard))].map(TxnStep::Stream).to_vec();
    assert_eq!(code(shard.run(Op::Txn(TxnOp { then, ..TxnOp::default() }))), None);
    assert_eq!((offsets(&shard.messages()), held(&shard).offset), (vec![4], 4));
    let mut queue = with_extras(Extras { keep: Keep::UntilAcked, ..Extras::default() });
    assert_eq!(join(&mut queue, "w"), Some(Code::PreconditionFailed));
}

#[test]
fn a_clock_that_was_ahead_makes_no_message_wait_for_long() {
    let mut shard = with_extras(Extras::default());
    shard.publish(vec![message("a")]);
    shard.put("c", acked(), FIRST).unwrap();
    shard.now += 86_400_000;
    assert_eq!(shard.fetch("c", 9), [1]);
    shard.now -= 86_400_000;
    assert_eq!((shard.scan("c", 9).due.len(), shard.fetch("c", 9)), (1, vec![]));
    shard.replica.reopen();
    shard.advance(99);
    let page = shard.scan("c", 9);
    assert_eq!((page.due.len(), page.seen.next_due.unwrap().0), (0, shard.now + 1));
    shard.advance(1);
    assert_eq!(shard.fetch("c", 9), [1]);
}

#[test]
fn idle_client_learns_that_the_clock_went_back() {
    for (deliveries_max, next) in [(0, 1), (1, 2)] {
        let mut shard = with_extras(Extras::default());
        shard.publish(vec![message("a"); 2]);
        shard.put("c", PullOptions { deliveries_max, pending_max: 1, ..acked() }, FIRST).unwrap();
        shard.now += 86_400_000;
        assert_eq!(shard.fetch("c", 9), [1]);
        shard.now -= 86_400_000;
        let idle = shard.scan("c", 0);
        assert!(idle.seen.next_due.unwrap() <= idle.now, "{idle:?}");
        assert_eq!(shard.fetch("c", 9), []);
        assert_eq!(shard.scan("c", 0).seen.next_due.unwrap().0, shard.now + 100);
        shard.advance(100);
        assert_eq!(shard.fetch("c", 9), [next]);
    }
}

#[test]
fn no_wait_ends_early_when_most_clocks_jump_ahead() {
    const DAY: u64 = 86_400_000;
    for clocks_return in [true, false] {
        let mut shard = with_extras(Extras::default());
        shard.publish(vec![message("a"), message("b")]);
        shard.put("c", acked(), FIRST).unwrap();
        assert_eq!(shard.fetch("c", 9), [1, 2]);
        shard.now += DAY;
        shard.earlier_ms = DAY;
        assert_eq!(shard.scan("c", 9).due, []);
        shard.settle("c", &[(2, Verdict::Nak { delay_ms: 500 })]);
        shard.replica.reopen();
        shard.advance(99);
        assert_eq!(shard.fetch("c", 9), []);
        shard.advance(1);
        assert_eq!(shard.fetch("c", 9), [1]);
        shard.settle("c", &[(1, Verdict::Ack)]);
        shard.now -= if clocks_return { DAY } else { 0 };
        shard.earlier_ms = 0;
        shard.advance(399);
        let page = shard.scan("c", 9);
        assert_eq!((page.due.len(), page.seen.next_due.unwrap().0), (0, page.now.0 + 1));
        assert_eq!(shard.fetch("c", 9), []);
        shard.advance(1);
        assert_eq!(shard.fetch("c", 9), [2]);
    }
}

#[test]
fn a_long_subject_never_becomes_a_key() {
    let mut shard = with_extras(Extras::default());
    let (mut one, long) = (message("a"), Bytes::from(vec![b'a'; 70_000]));
    (one.message.subject, one.last_of_subject) = (long.clone(), Some(9));
    assert_eq!(shard.publish(vec![one, message("a")]), [Err(Rejected::TooLarge), Ok(1)]);
    let query = PullQuery::Subjects { filter: ">".into(), after: long.clone() };
    assert_eq!(shard.query(query), Err(Code::TooLarge));
    let messages = vec![Message { offset: 2, subject: long, ..shard.messages().remove(0) }];
    let data = LoadData::Messages { stream: STREAM, messages };
    let load = Op::Load(LoadOp { revision: Revision(9), data });
    assert_eq!(code(shard.run(load)), Some(Code::InvalidArgument));
}

#[test]
fn a_redrive_displaces_no_message_of_its_subject() {
    let mut shard = with_extras(Extras { per_subject_max: 1, ..Extras::default() });
    shard.publish(vec![message("a")]);
    assert_eq!(join(&mut shard, "w"), None);
    shard.run(Op::Stream(StreamOp::Nak { delivery: held(&shard), pause_ms: None }));
    shard.publish(vec![message("a")]);
    let redrive = Op::Stream(StreamOp::Redrive { stream: STREAM, before: 9, limit: 9 });
    assert_eq!(code(shard.run(redrive.clone())), Some(Code::Overloaded));
    shard.pull(PullOp::Remove { from: 0, before: 9, filter: None }).unwrap();
    assert_eq!((code(shard.run(redrive)), offsets(&shard.messages())), (None, vec![3]));
}

#[test]
fn rollups_have_a_limit() {
    let mut shard = with_extras(Extras { allows_rollup: true, ..Extras::default() });
    let mut large = message("a");
    large.message.body = vec![0; 1_000_000].into();
    for _ in 0..68 {
        let publish = StreamOp::Pull { stream: STREAM, op: PullOp::Publish(vec![large.clone()]) };
        shard.replica.run(shard.now, Command::anonymous(Op::Stream(publish)));
    }
    let rollup = |subject, rollup| Conditional { rollup, ..message(subject) };
    let all = [
        ("a", Rollup::All),
        ("a", Rollup::Subject),
        ("b", Rollup::Subject),
        ("b", Rollup::Subject),
    ];
    let results = shard.publish(all.map(|(subject, kind)| rollup(subject, kind)).to_vec());
    assert_eq!(results, [Err(Rejected::Unsupported), Err(Rejected::Unsupported), Ok(69), Ok(70)]);
}

#[test]
fn one_ack_for_very_many_messages_removes_them_all() {
    let mut shard = with_extras(Extras { keep: Keep::WhileWanted, ..Extras::default() });
    shard.put("c", PullOptions { acks: Acks::All, ..acked() }, FIRST).unwrap();
    for _ in 0..5 {
        shard.publish(vec![message("a"); 250]);
        shard.fetch("c", 250);
    }
    shard.settle("c", &[(1249, Verdict::Ack)]);
    assert_eq!(offsets(&shard.messages()), [1250]);
}

#[test]
fn a_restored_consumer_may_be_idle_for_a_day() {
    let mut shard = with_extras(Extras::default());
    shard.put("c", PullOptions { idle_ms: 10, ..acked() }, FIRST).unwrap();
    shard = shard.restored(Vec::new());
    shard.advance(86_399_000);
    assert_eq!(shard.describe().consumers, 1);
    shard.advance(1000);
    assert_eq!(shard.describe().consumers, 0);
}

#[test]
fn verdict_is_checked_without_reading_its_message() {
    let mut shard = with_extras(Extras::default());
    shard.put("c", acked(), FIRST).unwrap();
    shard.publish(vec![message("a")]);
    // The stored message has another time.
    let (version, messages) = (shard.scan("c", 1).seen.version, vec![(1, 7)]);
    shard.pull(PullOp::TakeDated { consumer: "c".into(), version, messages, cursor: 2 }).unwrap();
    shard.settle("c", &[(1, Verdict::Nak { delay_ms: 0 })]);
    shard.replica.reopen();
    for (time, left) in [(6, 1), (8, 1), (7, 0)] {
        let verdicts = vec![(1, Verdict::Ack, time)];
        shard.pull(PullOp::SettleDated { consumer: "c".into(), verdicts }).unwrap();
        assert_eq!(shard.scan("c", 1).due.len(), left);
    }
}

#[test]
fn lag_is_counted_without_reading_the_messages() {
    let mut shard = with_extras(Extras::default());
    let overlapping = PullOptions { filters: vec!["b.*".into(), "*.x".into()], ..acked() };
    shard.put("idle", filtered("c.*"), FIRST).unwrap();
    shard.put("behind", overlapping, FIRST).unwrap();
    for _ in 0..10 {
        shard.publish(vec![message("b.x"), message("b.y")]);
        shard.publish(vec![message("a.y"); 500]);
    }
    assert_eq!(shard.fetch("behind", 3), [1, 2, 503]);
    for (consumer, lag) in [("idle", 0), ("behind", 17)] {
        let select = Select::Consumer(consumer.into());
        let query = PullQuery::Count { select, from: 504, place: None };
        let (state, engine) = (&shard.replica.state_machine, &shard.replica.engine);
        let mut visited = 0;
        state.pull_query(engine, &STREAM, &query, Now::default(), &mut visited).unwrap();
        assert!(visited < 10_000, "{consumer} has read {visited} bytes");
        assert_eq!(shard.count(consumer), Some((lag, 1)));
    }
}

#[test]
fn count_continues_over_many_subjects_and_within_one() {
    let mut shard = with_extras(Extras::default());
    for batch in 0..24 {
        let paid = |number| {
            let mut paid = message("");
            paid.message.subject = format!("order.{batch}-{number}.paid").into();
            paid
        };
        shard.publish((0..500).map(paid).collect());
        shard.publish(vec![message("view.a"); 1000]);
    }
    shard.put("paid", filtered("order.*.paid"), FIRST).unwrap();
    shard.put("views", filtered("view.*"), Start::Offset(11 * 1500 + 1)).unwrap();
    assert_eq!(shard.count("paid"), Some((12_000, 2)));
    assert_eq!(shard.count("views"), Some((13_000, 1)), "the consumed ones are fewer");
    shard.put("late", filtered("view.*"), Start::Offset(13 * 1500 + 1)).unwrap();
    assert_eq!(shard.count("late"), Some((11_000, 2)));
}
