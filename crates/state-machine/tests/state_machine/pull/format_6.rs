//! Conditions on other subjects, the last messages of subjects, expired messages, and the options
//! that streams have since format 6.

use atoll_api::pull_op::{
    Conditional, Extras, Keep, PullOp, PullOptions, PullReply, Rejected, Rollup, Start, Verdict,
};
use atoll_api::pull_query::{PullQuery, PullResponse, Select};
use atoll_api::{NewMessage, StreamOptions};
use atoll_base::codec::{Reader, Writer};
use atoll_base::{ClusterFormat, Code};

use super::shard::{STREAM, Shard, message, offsets};

fn plain() -> Shard {
    Shard::new(StreamOptions::default(), Extras::default()).upgraded()
}

fn expecting(last: u64, filter: Option<&'static str>) -> Conditional {
    let subject_filter = filter.map(Into::into);
    Conditional { last_of_subject: Some(last), subject_filter, ..message("a") }
}

fn numbered(number: usize) -> Conditional {
    let message = NewMessage { subject: format!("n.{number}").into(), ..NewMessage::default() };
    Conditional { message, ..Conditional::default() }
}

/// Returns the offsets of a page, and how many follow.
fn last_of_each(
    shard: &Shard,
    filters: &[&'static str],
    (from, before): (u64, u64),
    limit: u64,
) -> Result<(Vec<u64>, u64), Code> {
    let filters = filters.iter().map(|it| (*it).into()).collect();
    match shard.query(PullQuery::LastOfEach { filters, from, before, limit })? {
        PullResponse::Scanned(page) => Ok((offsets(&page.fresh), page.more)),
        other => panic!("{other:?}"),
    }
}

fn last(shard: &Shard, filter: &'static str) -> Option<u64> {
    match shard.query(PullQuery::Last { subject: filter.into() }) {
        Ok(PullResponse::Last(message)) => message.map(|it| it.offset),
        other => panic!("{other:?}"),
    }
}

fn readable(shard: &Shard) -> Vec<u64> {
    let select = Select::Filters(Vec::new());
    match shard.query(PullQuery::Scan { select, from: 0, limit: 99, unless: None }) {
        Ok(PullResponse::Scanned(page)) => offsets(&page.fresh),
        other => panic!("{other:?}"),
    }
}

#[test]
fn condition_sees_the_last_match_of_its_filter_and_earlier_messages_of_its_publish() {
    let mut shard = plain();
    shard.publish(vec![message("b.1"), message("b.2"), message("c")]);
    let all = [(1, "b.*"), (2, "b.*"), (3, "*"), (0, "d.>"), (1, "b.1")];
    let results = shard.publish(all.map(|(last, filter)| expecting(last, Some(filter))).into());
    assert_eq!(results, [Err(Rejected::Last(2)), Ok(4), Err(Rejected::Last(4)), Ok(5), Ok(6)]);
    let too_many = PullOp::Publish(vec![expecting(0, Some("d")); 11]);
    assert_eq!(shard.pull(too_many), Err(Code::InvalidArgument));
}

#[test]
fn searches_over_many_subjects_are_refused_at_their_limits() {
    let mut shard = plain();
    let publish = |shard: &mut Shard, numbers: std::ops::Range<usize>| {
        for some in Vec::from_iter(numbers.map(numbered)).chunks(1000) {
            shard.publish(some.to_vec());
        }
    };
    publish(&mut shard, 0..1024);
    assert_eq!(last_of_each(&shard, &["n.*"], (0, u64::MAX), 1), Ok((vec![1], 1023)));
    publish(&mut shard, 1024..10_000);
    assert_eq!(last_of_each(&shard, &["n.*"], (0, 1026), 1), Err(Code::TooLarge));
    assert_eq!(shard.publish(vec![expecting(0, Some("n.*.x"))]), [Ok(10_001)]);
    shard.publish(vec![numbered(10_000)]);
    let all = vec![expecting(0, Some("n.*.x")), expecting(10_002, Some("n.*"))];
    assert_eq!(shard.publish(all), [Err(Rejected::Unsupported), Ok(10_003)]);
}

#[test]
fn last_messages_of_subjects_are_those_before_an_offset() {
    let mut shard = plain();
    shard.publish(["a", "b", "a", "c", "b", "a"].map(message).into());
    assert_eq!(last_of_each(&shard, &["*", "a"], (0, u64::MAX), 9), Ok((vec![4, 5, 6], 0)));
    assert_eq!(last_of_each(&shard, &["*"], (0, 4), 9), Ok((vec![2, 3], 0)));
    assert_eq!(last_of_each(&shard, &["*"], (5, 7), 1), Ok((vec![5], 1)));
    assert_eq!(last_of_each(&shard, &["z"], (0, 7), 1), Ok((vec![], 0)));
}

#[test]
fn reads_and_conditions_do_not_see_a_message_between_its_expiry_and_its_removal() {
    let options = StreamOptions { max_age_ms: Some(5000), ..StreamOptions::default() };
    let mut shard = Shard::new(options, Extras::default()).upgraded();
    let with_ttl = |subject, ttl: &'static str| {
        let mut one = message(subject);
        one.message.headers.push(("Nats-TTL".into(), ttl.into()));
        one
    };
    // The stream does not allow a time to live yet, so this one never takes effect.
    shard.publish(vec![with_ttl("a", "1s")]);
    shard.pull(PullOp::AllowTtl).unwrap();
    shard.publish(vec![with_ttl("b", "never"), with_ttl("a", "2s"), message("c")]);
    shard
        .put("c", PullOptions { wait_ms: vec![1], ..Default::default() }, Start::Offset(0))
        .unwrap();
    assert_eq!(shard.fetch("c", 3), [1, 2, 3]);
    // No entry is applied from here on, so nothing is removed.
    shard.now += 1999;
    assert_eq!((readable(&shard), last(&shard, "a")), (vec![1, 2, 3, 4], Some(3)));
    shard.now += 1;
    assert_eq!((readable(&shard), last(&shard, "a")), (vec![1, 2, 4], Some(1)));
    assert_eq!(last_of_each(&shard, &["a"], (0, 9), 9), Ok((vec![1], 0)));
    shard.now += 3000;
    assert_eq!((readable(&shard), last(&shard, "a"), last(&shard, "*")), (vec![2], None, Some(2)));
    assert_eq!(last_of_each(&shard, &["*"], (0, 9), 9), Ok((vec![2], 0)));
    let page = shard.scan("c", 9);
    assert_eq!((offsets(&page.due), page.fresh, page.more), (vec![2], vec![], 0));
    let results = shard.publish(vec![expecting(3, None), expecting(0, None)]);
    assert_eq!(results, [Err(Rejected::Last(0)), Ok(5)]);
}

#[test]
fn stream_that_becomes_an_interest_stream_keeps_what_a_consumer_needs() {
    let change = |shard: &mut Shard, keep| {
        let (options, extras) = (StreamOptions::default(), Extras { keep, ..Extras::default() });
        shard.pull(PullOp::Configure { options, extras, creates: false }).map(drop)
    };
    let mut shard = Shard::new(StreamOptions::default(), Extras::default());
    assert_eq!(change(&mut shard, Keep::WhileWanted), Err(Code::InvalidArgument));
    let mut shard = shard.upgraded();
    shard.publish(["a", "a", "b", "a"].map(message).into());
    let options = PullOptions { filters: vec!["a".into()], wait_ms: vec![9], ..Default::default() };
    shard.put("c", options, Start::Offset(0)).unwrap();
    assert_eq!(shard.fetch("c", 2), [1, 2]);
    shard.settle("c", &[(2, Verdict::Ack)]);
    assert_eq!(change(&mut shard, Keep::UntilAcked), Err(Code::InvalidArgument));
    change(&mut shard, Keep::WhileWanted).unwrap();
    assert_eq!(offsets(&shard.messages()), [1, 4]);
    change(&mut shard, Keep::Limits).unwrap();
    shard.settle("c", &[(1, Verdict::Ack)]);
    assert_eq!(offsets(&shard.messages()), [1, 4]);

    let (options, extras) =
        (StreamOptions::default(), Extras { is_sealed: true, ..Default::default() });
    shard.pull(PullOp::Configure { options, extras: extras.clone(), creates: false }).unwrap();
    let extras = Extras { keep: Keep::WhileWanted, ..extras };
    let refused = shard.pull(PullOp::Configure { options, extras, creates: false });
    assert_eq!(refused, Err(Code::PreconditionFailed));
}

#[test]
fn rollup_replaces_the_messages_of_a_subject_that_refuses_new_ones() {
    let extras = Extras {
        discard_new: true,
        discard_new_per_subject: true,
        per_subject_max: 1,
        allows_rollup: true,
        ..Extras::default()
    };
    let rollup = |rollup| Conditional { rollup, ..message("a") };
    let mut shard = Shard::new(StreamOptions::default(), extras);
    let results = shard.publish(vec![message("a"), rollup(Rollup::Subject)]);
    assert_eq!(results, [Ok(1), Err(Rejected::PerSubject)]);
    let mut shard = shard.upgraded();
    let results = shard.publish([Rollup::Subject, Rollup::None, Rollup::All].map(rollup).into());
    assert_eq!(results, [Ok(2), Err(Rejected::PerSubject), Ok(3)]);
    assert_eq!(offsets(&shard.messages()), [3]);
}

#[test]
fn unwanted_message_needs_no_space_and_rolls_nothing_up() {
    let options = StreamOptions { max_messages: Some(1), ..StreamOptions::default() };
    let extras = Extras {
        keep: Keep::WhileWanted,
        discard_new: true,
        allows_rollup: true,
        ..Extras::default()
    };
    let mut shard = Shard::new(options, extras);
    let options = PullOptions { filters: vec!["a".into()], wait_ms: vec![9], ..Default::default() };
    shard.put("c", options, Start::Offset(0)).unwrap();
    let results = shard.publish(vec![message("a"), message("b")]);
    assert_eq!(results, [Ok(1), Err(Rejected::Messages)]);
    let mut shard = shard.upgraded();
    let rollup = Conditional { rollup: Rollup::All, ..message("b") };
    let results = shard.publish(vec![message("b"), rollup, message("a")]);
    assert_eq!(results, [Ok(2), Ok(3), Err(Rejected::Messages)]);
    assert_eq!(offsets(&shard.messages()), [1]);
}

#[test]
fn silent_stream_begins_at_its_first_offset_also_after_a_restore() {
    let extras = Extras { metadata: r#"{"no_ack":true}"#.into(), ..Extras::default() };
    let create =
        |first| PullOp::CreateAt { options: Default::default(), extras: extras.clone(), first };
    let mut shard = Shard::empty().upgraded();
    assert_eq!(shard.pull(create(atoll_api::load_op::NUMBER_MAX)), Err(Code::InvalidArgument));
    shard.pull(create(70)).unwrap();
    let mut shard = shard.restored_into(Shard::empty().upgraded(), Vec::new());
    shard.replica.reopen();
    let reply = shard.pull(PullOp::Publish(vec![message("a")]));
    assert!(matches!(reply, Ok(PullReply::PublishedSilently(_))), "{reply:?}");
    assert_eq!(offsets(&shard.messages()), [70]);
}

#[test]
fn new_commands_have_golden_bytes_and_need_format_6() {
    let (options, extras) = Default::default();
    let create = PullOp::CreateAt { options, extras, first: 7 };
    let publish = PullOp::Publish(vec![expecting(5, Some("*"))]);
    for (op, start, end) in
        [(create, [11, 7], &[0][..]), (publish, [2, 1], &[0, 1, 5, 0, 0x80, 1, b'*'])]
    {
        let mut w = Writer::default();
        op.encode(&mut w);
        let bytes = w.finish();
        assert!(bytes.starts_with(&start) && bytes.ends_with(end), "{bytes:?}");
        assert_eq!(PullOp::decode(&mut Reader::new(bytes.into())).as_ref(), Ok(&op));
        let command = atoll_api::StreamOp::Pull { stream: STREAM, op };
        assert_eq!(command.describe().format(), ClusterFormat::V6);
    }
    let mut w = Writer::default();
    PullQuery::LastOfEach { filters: vec!["a".into()], from: 2, before: 3, limit: 4 }
        .encode(&mut w);
    PullReply::PublishedSilently(vec![Err(Rejected::Bytes)]).encode(&mut w);
    assert_eq!(w.finish(), [8, 1, 1, b'a', 2, 3, 4, 6, 1, 5, 1]);
}
