//! A shard with the rules of an old format does what the release of that format did.

use std::ops::Bound;
use std::time::Duration;

use atoll_api::consumer_control::{ConsumerLimits, LAPSE_AFTER_MS};
use atoll_api::control_op::ControlOp;
use atoll_api::pull_load::PullLoad;
use atoll_api::pull_op::{
    Conditional, Extras, Keep, PullOp, PullOptions, PullReply, Rejected, Start, Verdict,
};
use atoll_api::stream_op::{JOB_NAME_HEADER, PUBLISH_BYTES_MAX};
use atoll_api::{
    Command, ConsumerInfo, DeliveryId, JoinOp, LeaseOp, LoadData, LoadOp, MarkOp, NewMessage, Op,
    OwnedGrant, Owner, PutOp, Reply, Retention, StreamOp, StreamOptions, Token, Worker,
};
use atoll_base::{ClusterFormat, Code, Epoch, LeaseId, Retry, Revision};
use atoll_state_machine::MachineLimits;
use atoll_storage::{Direction, Engine, Tree};

use crate::pull::shard::{STREAM, Shard, message};
use crate::support::{Replica, plain_join};

const WORKER: Worker = Worker { lease: LeaseId(1), number: 1 };
const GRANT: Op =
    Op::Lease(LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms: 5000, lock_delay_ms: 0 });

fn replica(format: u64, limits: MachineLimits) -> Replica {
    let mut replica = Replica::new(limits);
    if let Some(op) = replica.state_machine.rules_to_propose(ClusterFormat(format)) {
        replica.succeed(0, op);
    }
    replica
}

fn empty(format: u64) -> Shard {
    Shard { replica: replica(format, MachineLimits::default()), now: 1000, earlier_ms: 0 }
}

/// A shard with a stream for pull consumers.
fn jetstream(format: u64, options: StreamOptions, extras: Extras) -> Shard {
    let mut shard = empty(format);
    shard.pull(PullOp::Configure { options, extras, creates: true }).unwrap();
    shard
}

/// A shard with a work stream, and a lease for its workers.
fn queue(format: u64) -> Shard {
    let mut shard = empty(format);
    shard.run(GRANT);
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    run(&mut shard, StreamOp::Create { stream: STREAM, options });
    shard
}

/// A shard into which a restore has begun to load a stream.
fn restoring(format: u64) -> Shard {
    let (mut shard, options) = (empty(format), StreamOptions::default());
    load(&mut shard, LoadData::Stream { stream: STREAM, options, first: 1 });
    shard
}

/// Applies a command that must succeed, and no cleanup after it.
fn run(shard: &mut Shard, op: StreamOp) {
    shard.replica.succeed(shard.now, Op::Stream(op));
}

fn load(shard: &mut Shard, data: LoadData) -> Reply {
    shard.run(Op::Load(LoadOp { revision: Revision(1000), data }))
}

fn publish(shard: &mut Shard, messages: Vec<NewMessage>) {
    run(shard, StreamOp::Publish { stream: STREAM, messages });
}

fn join(consumer: &'static str) -> JoinOp {
    plain_join(STREAM, consumer.into(), WORKER, 2)
}

fn consumers(shard: &Shard) -> Vec<ConsumerInfo> {
    shard.replica.state_machine.stream_info(&STREAM).unwrap().consumers
}

fn with_key(key: &str) -> NewMessage {
    NewMessage { key: key.to_owned().into(), ..NewMessage::default() }
}

/// Whether a work stream stores a published message with this header.
fn keeps_header(format: u64, name: &'static str) -> bool {
    let (mut shard, headers) = (queue(format), vec![(name.into(), "a".into())]);
    publish(&mut shard, vec![NewMessage { headers: headers.clone(), ..NewMessage::default() }]);
    shard.messages()[0].headers == headers
}

/// A stream whose only message has used up its deliveries to the consumer `c`.
fn with_used_up_message(format: u64, keep: Keep) -> Shard {
    let mut shard =
        jetstream(format, StreamOptions::default(), Extras { keep, ..Extras::default() });
    let options = PullOptions { wait_ms: vec![100], deliveries_max: 1, ..PullOptions::default() };
    shard.put("c", options, Start::Offset(0)).unwrap();
    shard.publish(vec![message("a")]);
    assert_eq!(shard.fetch("c", 1), [1]);
    shard.advance(100);
    shard
}

#[test]
fn format_2_passes_any_number_of_blocked_messages_in_one_entry() {
    for (format, held) in [(2, [2, 2, 2]), (3, [2, 2, 1])] {
        let mut shard = queue(format);
        for consumer in ["a", "b", "c"] {
            run(&mut shard, StreamOp::Join(JoinOp { by_key: true, ..join(consumer) }));
        }
        publish(&mut shard, [vec![with_key("busy"); 999], vec![with_key("free")]].concat());
        assert_eq!(Vec::from_iter(consumers(&shard).iter().map(|it| it.held)), held);
    }
}

#[test]
fn format_2_collects_no_more_history_in_an_entry_that_changes_keys() {
    for (format, is_behind) in [(2, true), (3, false)] {
        let limits = MachineLimits { collect_per_entry: 1, ..MachineLimits::default() };
        let mut replica = replica(format, limits);
        let put = Op::Put(PutOp { key: "a".into(), ..PutOp::default() });
        for _ in 0..10 {
            replica.succeed(0, put.clone());
        }
        replica.succeed(0, Op::Compact { revision: replica.state_machine.revision() });
        replica.apply(&[replica.entry(0, &vec![Command::anonymous(put); 10])]);
        assert_eq!(replica.state_machine.must_collect(), is_behind);
    }
}

#[test]
fn format_2_keeps_the_header_of_a_redrive_in_a_publish() {
    assert_eq!([2, 3].map(|format| keeps_header(format, "atoll-redriven-for")), [true, false]);
}

#[test]
fn format_2_ignores_the_options_of_jetstream_in_a_load() {
    for (format, extras) in [(2, None), (3, Some(Extras::default()))] {
        let mut shard = restoring(format);
        let reply = load(&mut shard, PullLoad::Extras(Extras::default()).to_data(&STREAM));
        assert!(matches!(reply, Reply::Compact { .. }), "{reply:?}");
        assert_eq!(shard.describe().extras, extras);
    }
}

#[test]
fn format_3_advises_a_retry_at_a_limit() {
    for (format, is_final) in [(3, false), (4, true)] {
        let limits = MachineLimits { leases_max: 0, ..MachineLimits::default() };
        let reply = replica(format, limits).run(0, Command::anonymous(GRANT));
        let Reply::Failed(failure) = reply else { panic!("{reply:?}") };
        assert_eq!((failure.code, failure.retry == Retry::Never), (Code::Overloaded, is_final));
    }
}

#[test]
fn format_3_always_reckons_with_holds_on_history() {
    let may_have_holds = |format| empty(format).replica.state_machine.may_have_holds();
    assert_eq!([3, 4].map(may_have_holds), [true, false]);
}

#[test]
fn format_3_makes_one_lease_of_two_with_the_same_id_in_a_merge() {
    let mut left = replica(3, MachineLimits::default());
    let mut right = left.split(0, &"b".into(), Epoch(2));
    left.succeed(0, GRANT);
    right.succeed(0, GRANT);
    left.merge(0, right, Epoch(3));
    assert!(!left.state_machine.lease(WORKER.lease).unwrap().is_lost);
}

#[test]
fn format_3_settles_a_used_up_message_at_the_next_fetch() {
    for (format, open) in [(3, 0), (4, 1)] {
        let mut shard = with_used_up_message(format, Keep::Limits);
        assert_eq!(shard.fetch("c", 1), [0; 0]);
        assert_eq!(shard.scan("c", 0).seen.open, open);
    }
}

#[test]
fn format_3_reports_a_used_up_message_again_after_a_nak() {
    for (format, again) in [(3, vec![(1, 1)]), (4, vec![])] {
        let mut shard = with_used_up_message(format, Keep::UntilAcked);
        let report = |reported| PullOp::Report { consumer: "c".into(), reported };
        assert_eq!(shard.pull(report(vec![])), Ok(PullReply::UsedUp(vec![(1, 1)])));
        shard.pull(report(vec![1])).unwrap();
        shard.settle("c", &[(1, Verdict::Nak { delay_ms: 0 })]);
        assert_eq!(shard.pull(report(vec![])), Ok(PullReply::UsedUp(again)));
    }
}

#[test]
fn format_4_stores_the_whole_ordering_key_of_an_open_message() {
    for (format, is_whole) in [(4, true), (5, false)] {
        let (mut shard, key) = (queue(format), "k".repeat(1000));
        run(&mut shard, StreamOp::Join(JoinOp { by_key: true, ..join("a") }));
        publish(&mut shard, vec![with_key(&key)]);
        let view = shard.replica.engine.view();
        let mut records =
            view.scan(Tree::Meta, (Bound::Unbounded, Bound::Unbounded), Direction::Forward);
        assert_eq!(records.any(|it| it.unwrap().1.len() >= key.len()), is_whole);
    }
}

#[test]
fn format_5_lets_a_condition_see_an_expired_message() {
    let options = StreamOptions { max_age_ms: Some(5000), ..StreamOptions::default() };
    let mut shard = jetstream(5, options, Extras::default());
    shard.publish(vec![message("a")]);
    shard.now += 5000;
    let first_of_subject = Conditional { last_of_subject: Some(0), ..message("a") };
    assert_eq!(shard.publish(vec![first_of_subject]), [Err(Rejected::Last(1))]);
}

#[test]
fn format_5_refuses_a_body_of_the_full_size() {
    let mut full = message("a");
    full.message.body = vec![0; usize::try_from(PUBLISH_BYTES_MAX).unwrap()].into();
    for (format, refusal) in [(5, Some(Code::TooLarge)), (6, None)] {
        let mut shard = jetstream(format, StreamOptions::default(), Extras::default());
        assert_eq!(shard.pull(PullOp::Publish(vec![full.clone()])).err(), refusal);
        assert_eq!(shard.messages().len(), usize::from(refusal.is_none()));
    }
}

#[test]
fn format_5_acknowledges_a_publish_to_a_stream_with_no_ack() {
    let extras = Extras { metadata: r#"{"no_ack":true}"#.into(), ..Extras::default() };
    let mut shard = jetstream(5, StreamOptions::default(), extras);
    let reply = shard.pull(PullOp::Publish(vec![message("a")]));
    assert!(matches!(reply, Ok(PullReply::Published(_))), "{reply:?}");
}

#[test]
fn format_5_counts_the_delivery_of_a_silent_worker_against_the_rate() {
    for (format, held) in [(5, 1), (6, 2)] {
        let mut shard = queue(format);
        let control = |op| StreamOp::Control { stream: STREAM, name: "a".into(), op };
        let limits = ConsumerLimits::default().rate(1, Duration::from_millis(100));
        run(&mut shard, control(ControlOp::Limit(limits)));
        publish(&mut shard, vec![NewMessage::default(); 2]);
        for worker in [WORKER, Worker { number: 2, ..WORKER }] {
            let join = JoinOp { worker, reports: true, may_lapse: true, ..join("a") };
            run(&mut shard, StreamOp::Join(join));
        }
        assert_eq!(consumers(&shard)[0].held, 1);
        shard.now += 10 * LAPSE_AFTER_MS;
        run(&mut shard, control(ControlOp::Wake));
        assert_eq!(consumers(&shard)[0].held, held);
    }
}

#[test]
fn format_5_has_at_most_a_thousand_streams() {
    for (format, refused) in [(5, 1), (6, 0)] {
        let (mut replica, options) = (empty(format).replica, StreamOptions::default());
        let create = |number| StreamOp::Create { stream: format!("s{number}").into(), options };
        let commands =
            Vec::from_iter((0..1001).map(create).map(Op::Stream).map(Command::anonymous));
        let (replies, _) = replica.apply(&[replica.entry(0, &commands)]);
        assert_eq!(replies.iter().filter(|it| matches!(it, Reply::Failed(_))).count(), refused);
    }
}

#[test]
fn format_5_keeps_a_redriven_message_until_all_consumers_have_passed_it() {
    let delivery = |shard: &Shard| {
        let (Replica { state_machine, engine, .. }, consumer) = (&shard.replica, "a".into());
        let all = state_machine.deliveries(engine, &STREAM, &consumer, WORKER, Token(0), u64::MAX);
        let first = all.unwrap().remove(0);
        DeliveryId { stream: STREAM, consumer, offset: first.message.offset, token: first.token }
    };
    for (format, kept) in [(5, 1), (6, 0)] {
        let mut shard = queue(format);
        run(&mut shard, StreamOp::Join(JoinOp { tries: Some(1), ..join("a") }));
        publish(&mut shard, vec![NewMessage::default()]);
        shard.run(Op::Stream(StreamOp::Nak { delivery: delivery(&shard), pause_ms: None }));
        run(&mut shard, StreamOp::Join(join("b")));
        run(&mut shard, StreamOp::Leave { stream: STREAM, consumer: "b".into(), worker: WORKER });
        run(&mut shard, StreamOp::Redrive { stream: STREAM, before: 2, limit: 1 });
        shard.run(Op::Stream(StreamOp::Ack(delivery(&shard))));
        assert_eq!(shard.messages().len(), kept);
    }
}

#[test]
fn format_6_keeps_the_header_with_the_name_of_a_job_in_a_publish() {
    assert_eq!([6, 7].map(|format| keeps_header(format, JOB_NAME_HEADER)), [true, false]);
}

#[test]
fn format_6_does_not_know_the_load_of_postponed_jobs() {
    let postponed = PullLoad::Postponed("a".into(), Vec::new());
    let reply = load(&mut restoring(6), postponed.to_data(&STREAM));
    let Reply::Failed(failure) = reply else { panic!("{reply:?}") };
    let text =
        "load of stream s refused: decode pull load failed: value 15 at offset 0 is not known";
    assert_eq!((failure.code, &*failure.message), (Code::InvalidArgument, text));
}

#[test]
fn command_of_format_4_gives_an_older_shard_its_rules() {
    let owner = Owner { user: "a".into(), host: String::new(), has_share: true };
    let grant = LeaseOp::Grant { id: None, ttl_ms: 5000, lock_delay_ms: 0 };
    let sweep = Op::Marks(MarkOp::Sweep { from: "".into() });
    for op in [Op::OwnedGrant(Box::new(OwnedGrant { grant, owner })), sweep] {
        let mut replica = replica(3, MachineLimits::default());
        assert!(replica.state_machine.rules_to_propose(ClusterFormat(4)).is_some());
        replica.succeed(1000, op);
        assert_eq!(replica.state_machine.rules_to_propose(ClusterFormat(4)), None);
    }
}
