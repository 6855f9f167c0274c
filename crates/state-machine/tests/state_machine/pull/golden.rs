//! The bytes that `docs/formats/pull.md` describes. A change here is a new version of the format.

use std::fmt::{Debug, Write};
use std::ops::Bound;

use atoll_api::pull_load::PullLoad;
use atoll_api::pull_op::{
    Acks, Conditional, Extras, Keep, PullOp, PullOptions, PullReply, Rejected, Rollup, Sent, Start,
    Verdict,
};
use atoll_api::pull_query::{Counted, IndexPlace, PullQuery, PullResponse, Select};
use atoll_api::stream_view::{OpenedView, ViewOp, ViewQuery, ViewRequest, ViewResponse};
use atoll_api::{
    Appended, Command, ConsumerInfo, HistoryOp, KeyRange, LoadData, Op, Reply, StreamOp,
    StreamOptions,
};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{KeyspaceId, LogIndex, NodeId, Rng};
use atoll_storage::{Direction, Engine, Tree};
use bytes::Bytes;

use super::shard::{STREAM, Shard, message};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        write!(out, "{byte:02x}").unwrap();
        out
    })
}

/// Returns the bytes of a value, after checking that they decode to it and that damage to them
/// causes no panic.
fn checked<T: PartialEq + Debug>(
    value: &T,
    encode: fn(&T, &mut Writer),
    decode: fn(&mut Reader) -> Result<T, DecodeError>,
) -> String {
    let (mut w, mut rng) = (Writer::default(), Rng::new(1));
    encode(value, &mut w);
    let bytes = w.finish();
    let mut r = Reader::new(bytes.clone().into());
    assert_eq!((&decode(&mut r).unwrap(), r.remaining()), (value, 0));
    for _ in 0..300 {
        let mut broken = bytes.clone();
        broken[rng.below(bytes.len() as u64) as usize] = rng.next_u64() as u8;
        drop(decode(&mut Reader::new(broken.into())));
    }
    hex(&bytes)
}

fn extras() -> Extras {
    Extras {
        keep: Keep::WhileWanted,
        discard_new: true,
        per_subject_max: 3,
        discard_new_per_subject: false,
        dedup_ms: 4,
        message_bytes_max: 5,
        consumers_max: 6,
        allows_rollup: true,
        metadata: "m".into(),
        ..Extras::default()
    }
}

fn options() -> PullOptions {
    PullOptions {
        filters: vec!["a.*".into()],
        acks: Acks::All,
        wait_ms: vec![7, 8],
        deliveries_max: 9,
        pending_max: 10,
        idle_ms: 300,
        target: "t".into(),
        metadata: "n".into(),
    }
}

fn commands() -> Vec<PullOp> {
    let (last, last_of_subject, last_id) = (Some(1), Some(2), Some("i".into()));
    let one = Conditional { last, last_of_subject, last_id, rollup: Rollup::All, ..message("a") };
    let nak = Verdict::Nak { delay_ms: 9 };
    let verdicts = (1..).zip([Verdict::Ack, nak, Verdict::Progress, Verdict::Term]).collect();
    let mut all = vec![
        PullOp::Configure { options: StreamOptions::default(), extras: extras(), creates: true },
        PullOp::Publish(vec![one, message("b")]),
        PullOp::Remove { from: 1, before: 2, filter: Some("f".into()) },
        PullOp::Take { consumer: "c".into(), version: 1, offsets: vec![2, 3], cursor: 4 },
        PullOp::Settle { consumer: "c".into(), verdicts },
    ];
    for start in [Start::Offset(2), Start::Time(3), Start::Last, Start::New, Start::LastPerSubject]
    {
        let (name, options) = ("c".into(), options());
        all.push(PullOp::PutConsumer { name, options, start, replaces: Some(1) });
    }
    all
}

fn replies() -> [PullReply; 4] {
    use Rejected::{Last, LastId, Messages, PerSubject, TooLarge, Unsupported};
    let appended = (1..=900).map(|offset| Ok(Appended { offset, duplicate: offset == 900 }));
    let space = [Messages, Rejected::Bytes, PerSubject, TooLarge, Rejected::Rollup, Unsupported];
    let rejected = [Last(1), Last(1), LastId("i".into())].into_iter().chain(space).map(Err);
    let sent = (5..205).map(|sequence| Some(Sent { sequence, deliveries: 2 }));
    [
        PullReply::Done,
        PullReply::Published(appended.chain(rejected).collect()),
        PullReply::Removed { count: 1, resume: 2 },
        PullReply::Taken(sent.chain([None]).collect()),
    ]
}

#[test]
fn pull_formats_have_not_changed() {
    let mut out = String::new();
    let mut line = |what: &str, bytes: String| writeln!(out, "{what}: {bytes}").unwrap();
    for op in commands() {
        let command = Command::anonymous(Op::Stream(StreamOp::Pull { stream: STREAM, op }));
        line("command", checked(&command, Command::encode, Command::decode));
    }
    for reply in replies() {
        line("reply", checked(&Reply::Pull(reply), Reply::encode, Reply::decode));
    }
    let mut shard = Shard::new(StreamOptions::default(), extras());
    shard.put("c", options(), Start::New).unwrap();
    shard.publish(vec![message("a.x"); 2]);
    shard.fetch("c", 1);
    shard.advance(7);
    let unless = Some(shard.scan("c", 0).seen);
    for query in [
        PullQuery::Describe,
        PullQuery::Consumers { from: "b".into(), limit: 2 },
        PullQuery::Last { subject: "a.x".into() },
        PullQuery::Subjects { filter: ">".into(), after: "a".into() },
        PullQuery::Scan { select: Select::Consumer("c".into()), from: 1, limit: 2, unless },
        PullQuery::Scan {
            select: Select::Filters(vec![">".into()]),
            from: 1,
            limit: 0,
            unless: None,
        },
    ] {
        line("query", checked(&query, PullQuery::encode, PullQuery::decode));
        let response = shard.query(query).unwrap();
        line("response", checked(&response, PullResponse::encode, PullResponse::decode));
    }
    let state = &shard.replica.state_machine;
    let targets = PullResponse::Targets(state.push_targets(&[Bytes::from("t")]).unwrap());
    line("response", checked(&targets, PullResponse::encode, PullResponse::decode));
    let consumer = PullLoad::Consumer(state.describe(&STREAM).unwrap().1.remove(0));
    for load in [PullLoad::Extras(extras()), consumer, PullLoad::End] {
        let data = load.to_data(&STREAM);
        line("load", hex(&data.to_bytes()));
        let LoadData::Messages { messages, .. } = data else { panic!("{data:?}") };
        assert_eq!(PullLoad::of(&messages).unwrap().unwrap(), load);
    }
    let view = shard.replica.engine.view();
    for (name, tree) in [("meta", Tree::Meta), ("messages", Tree::Messages(KeyspaceId::DEFAULT))] {
        for pair in view.scan(tree, (Bound::Unbounded, Bound::Unbounded), Direction::Forward) {
            let (key, value) = pair.unwrap();
            if tree != Tree::Meta || key[8] >= 14 {
                line(name, format!("{} = {}", hex(&key), hex(&value)).trim_end().to_owned());
            }
        }
    }
    assert!(out == include_str!("golden.txt"), "the bytes are now:\n{out}");
}

#[test]
fn reports_of_format_4_have_not_changed() {
    let op = PullOp::Report { consumer: "c".into(), reported: vec![2, 3] };
    assert_eq!(checked(&op, PullOp::encode, PullOp::decode), "070163020203");
    let reply = PullReply::UsedUp(vec![(4, 5)]);
    assert_eq!(checked(&reply, PullReply::encode, PullReply::decode), "05010405");
    let query = PullQuery::NextReport { consumer: "c".into() };
    assert_eq!(checked(&query, PullQuery::encode, PullQuery::decode), "070163");
    let response = PullResponse::NextReport(Some(6));
    assert_eq!(checked(&response, PullResponse::encode, PullResponse::decode), "070106");
}

#[test]
fn views_of_format_4_have_not_changed() {
    let read = |query| ViewOp::Read(LogIndex(5), query);
    for (op, bytes) in [
        (ViewOp::Open(KeyRange::ALL), "09010000"),
        (read(ViewQuery::Streams { after: STREAM }), "090205010173"),
        (
            read(ViewQuery::ConsumersWithoutDeferred { stream: STREAM, after: "c".into() }),
            "0902050401730163",
        ),
        (
            read(ViewQuery::Deferred { stream: STREAM, consumer: "c".into(), from: 7 }),
            "090205050173016307",
        ),
        (read(ViewQuery::Messages { stream: STREAM, from: 7 }), "09020503017307"),
        (ViewOp::Renew, "0903"),
        (ViewOp::Close, "0904"),
    ] {
        let request = ViewRequest { id: 9, op };
        assert_eq!(checked(&request, ViewRequest::encode, ViewRequest::decode), bytes);
    }
    let (applied, changed_at) = (LogIndex(5), LogIndex(4));
    let opened = OpenedView { node: NodeId(3), applied, changed_at, has_streams: true };
    let consumer = ConsumerInfo {
        name: "c".into(),
        cursor: 2,
        unacknowledged: vec![1],
        waiting: 3,
        held: 4,
        paused: 5,
        delayed: 6,
        spent: 7,
        lost: 8,
        failures: 9,
        workers: 10,
        by_key: true,
        tries: 11,
        hold_ms: 12,
    };
    for (response, bytes) in [
        (ViewResponse::Opened(opened), "0103050401"),
        (ViewResponse::Streams(vec![]), "0200"),
        (ViewResponse::Consumers(vec![(consumer, None)]), "03010163020101030405060708090a010b0c00"),
        (ViewResponse::Offsets(vec![2, 3]), "06020203"),
        (ViewResponse::Messages(vec![]), "0400"),
        (ViewResponse::Done, "05"),
    ] {
        assert_eq!(checked(&response, ViewResponse::encode, ViewResponse::decode), bytes);
    }
}

#[test]
fn dated_verdicts_have_golden_bytes() {
    let op = PullOp::SettleDated { consumer: "c".into(), verdicts: vec![(5, Verdict::Term, 7)] };
    let mut w = atoll_base::codec::Writer::default();
    op.encode(&mut w);
    assert_eq!(w.finish(), [9, 1, b'c', 1, 5, 3, 7]);
}

#[test]
fn dated_take_has_golden_bytes() {
    let op =
        PullOp::TakeDated { consumer: "c".into(), version: 2, messages: vec![(5, 7)], cursor: 6 };
    let mut w = atoll_base::codec::Writer::default();
    op.encode(&mut w);
    assert_eq!(w.finish(), [10, 1, b'c', 2, 6, 1, 5, 7]);
}

#[test]
fn activity_is_recorded_from_format_7_on_and_has_golden_bytes() {
    let query = PullQuery::Activity { consumer: "c".into() };
    assert_eq!(checked(&query, PullQuery::encode, PullQuery::decode), "090163");
    let activity = |shard: &mut Shard| {
        shard.replica.reopen();
        checked(&shard.query(query.clone()).unwrap(), PullResponse::encode, PullResponse::decode)
    };
    let mut shard = Shard::new(StreamOptions::default(), Extras::default()).upgraded();
    shard.put("c", options(), Start::New).unwrap();
    shard.publish(vec![message("a.x"); 2]);
    shard.fetch("c", 1);
    shard.settle("c", &[(1, Verdict::Ack)]);
    assert_eq!(activity(&mut shard), "080000");

    shard.run(Op::History(HistoryOp::UseFormat7Rules));
    shard.fetch("c", 1);
    shard.advance(1);
    // Neither a poll, nor progress, nor a repeated acknowledgement counts.
    shard.fetch("c", 1);
    shard.settle("c", &[(2, Verdict::Progress), (1, Verdict::Ack)]);
    assert_eq!(activity(&mut shard), "0801e80700");
    shard.settle("c", &[(2, Verdict::Ack)]);
    assert_eq!(activity(&mut shard), "0801e80701e907");

    let view = shard.replica.engine.view();
    let all = view.scan(Tree::Meta, (Bound::Unbounded, Bound::Unbounded), Direction::Forward);
    let (_, record) = all.map(Result::unwrap).find(|(key, _)| key[8] == 15).unwrap();
    assert_eq!(
        hex(&record),
        "06000000030000040200e907000103612e2a01020708090aac020174016e000001e80701e907"
    );
}

#[test]
fn count_has_golden_bytes() {
    let place = Some(IndexPlace { subject: "a".into(), offset: 3 });
    for (select, place, expected) in [
        (Select::Consumer("c".into()), None, "0a0001630200"),
        (Select::Filters(vec!["b".into()]), place.clone(), "0a010101620201016103"),
    ] {
        let query = PullQuery::Count { select, from: 2, place };
        assert_eq!(checked(&query, PullQuery::encode, PullQuery::decode), expected);
    }
    let response = PullResponse::Counted(Some(Counted { count: 4, resume: place, next: 5 }));
    assert_eq!(checked(&response, PullResponse::encode, PullResponse::decode), "0901040101610305");
}
