//! The bytes of streams in logs, engines, messages and snapshots, as `docs/formats/commands.md` has
//! them. A change here is a new version of the format, never a correction.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fmt::Write;
use std::ops::Bound;

use crate::support::Replica;
use atoll_api::{
    Appended, Command, DeliveryId, JoinOp, LeaseOp, NewMessage, Op, Reply, Retention, StreamOp,
    StreamOptions, StreamReply, StreamUpdate, Token, Worker, WorkerReport, WorkerState,
};
use atoll_base::codec::{Reader, Writer};
use atoll_base::{KeyspaceId, LeaseId, Rng, Term};
use atoll_state_machine::MachineLimits;
use atoll_storage::{Direction, Engine, ReadView, Tree};
use bytes::Bytes;

const GOLDEN: &str = include_str!("stream_golden.txt");

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        write!(out, "{byte:02x}").unwrap();
        out
    })
}

fn stream() -> Bytes {
    Bytes::from("jobs")
}

fn message() -> NewMessage {
    NewMessage {
        subject: Bytes::from("s"),
        key: Bytes::from("k"),
        id: Some(Bytes::from("17")),
        headers: vec![(Bytes::from("h"), Bytes::from("v"))],
        body: Bytes::from("body"),
        delay_ms: 0,
    }
}

fn delivery() -> DeliveryId {
    DeliveryId { stream: stream(), consumer: Bytes::from("c"), offset: 300, token: Token(301) }
}

fn join() -> JoinOp {
    JoinOp {
        stream: stream(),
        consumer: Bytes::from("c"),
        worker: Worker { lease: LeaseId(5), number: 300 },
        prefetch: 2,
        from: None,
        by_key: true,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    }
}

fn commands() -> Vec<(&'static str, StreamOp)> {
    let (consumer, worker, term) = (Bytes::from("c"), join().worker, Term(2));
    let stream = stream();
    let options = StreamOptions {
        retention: Retention::Limits,
        max_age_ms: Some(300),
        max_bytes: 301,
        max_messages: Some(302),
    };
    let full = JoinOp { from: Some(300), tries: Some(301), hold_ms: Some(302), ..join() };
    vec![
        ("create", StreamOp::Create { stream: stream.clone(), options }),
        ("delete", StreamOp::Delete { stream: stream.clone() }),
        (
            "publish",
            StreamOp::Publish {
                stream: stream.clone(),
                messages: vec![message(), NewMessage::default()],
            },
        ),
        ("join", StreamOp::Join(join())),
        ("join with all", StreamOp::Join(full)),
        ("leave", StreamOp::Leave { stream: stream.clone(), consumer: consumer.clone(), worker }),
        ("ack", StreamOp::Ack(delivery())),
        ("nak", StreamOp::Nak { delivery: delivery(), pause_ms: None }),
        ("nak with pause", StreamOp::Nak { delivery: delivery(), pause_ms: Some(300) }),
        ("end pause", StreamOp::EndBackoff { delivery: delivery(), term }),
        ("end hold", StreamOp::EndHold { delivery: delivery(), term }),
        ("delete consumer", StreamOp::DeleteConsumer { stream, consumer }),
    ]
}

fn replies() -> Vec<(&'static str, StreamReply)> {
    let all = [(300, false), (301, false), (7, true)];
    let all = all.map(|(offset, duplicate)| Appended { offset, duplicate });
    vec![
        ("done", StreamReply::Done),
        ("published", StreamReply::Published(all.to_vec())),
        ("joined", StreamReply::Joined { cursor: 300 }),
    ]
}

/// A state machine that has a stream with a message in each state.
fn world() -> Replica {
    let mut replica = Replica::new(MachineLimits::default());
    let mut run = |op| {
        let reply = replica.run(1000, Command::anonymous(op));
        assert!(!matches!(reply, Reply::Failed(_)), "{reply:?}");
    };
    let (id, ttl_ms) = (Some(LeaseId(5)), 15_000);
    run(Op::Lease(LeaseOp::Grant { id, ttl_ms, lock_delay_ms: 0 }));
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    run(Op::Stream(StreamOp::Create { stream: stream(), options }));
    run(Op::Stream(StreamOp::Join(JoinOp { tries: Some(2), ..join() })));
    let other = NewMessage { key: Bytes::from("l"), ..NewMessage::default() };
    let messages = vec![message(), other, NewMessage { id: None, ..message() }];
    run(Op::Stream(StreamOp::Publish { stream: stream(), messages }));
    let failed = DeliveryId { offset: 1, token: Token(1), ..delivery() };
    run(Op::Stream(StreamOp::Nak { delivery: failed, pause_ms: None }));
    replica
}

fn dump(out: &mut String, view: &dyn ReadView) {
    for (name, tree) in [("meta", Tree::Meta), ("messages", Tree::Messages(KeyspaceId::DEFAULT))] {
        for pair in view.scan(tree, (Bound::Unbounded, Bound::Unbounded), Direction::Forward) {
            let (key, value) = pair.unwrap();
            if tree != Tree::Meta || key[8] >= 14 {
                writeln!(out, "{name} {} = {}", hex(&key), hex(&value)).unwrap();
            }
        }
    }
}

fn bytes_of(encode: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut w = Writer::default();
    encode(&mut w);
    w.finish()
}

#[test]
fn stream_formats_have_not_changed() {
    let mut out = String::new();
    for (name, op) in commands() {
        let bytes = bytes_of(|w| Command::anonymous(Op::Stream(op)).encode(w));
        writeln!(out, "command, {name}: {}", hex(&bytes)).unwrap();
    }
    for (name, reply) in replies() {
        writeln!(out, "reply, {name}: {}", hex(&bytes_of(|w| Reply::Stream(reply).encode(w))))
            .unwrap();
    }
    let replica = world();
    dump(&mut out, &*replica.engine.view());
    let chunks = replica.state_machine.snapshot_chunks(replica.engine.view(), 1 << 20).unwrap();
    for chunk in chunks.skip(1) {
        writeln!(out, "chunk: {}", hex(&chunk.unwrap().encode())).unwrap();
    }
    assert!(out == GOLDEN, "the bytes are now:\n{out}");
}

#[test]
fn stream_formats_of_format_4_have_not_changed() {
    let (mut out, mut replica) = (String::new(), world());
    let worker = Worker { number: 301, ..join().worker };
    let mut run = |replica: &mut Replica, name: &str, op| {
        let command = Command::anonymous(Op::Stream(op));
        writeln!(out, "command, {name}: {}", hex(&bytes_of(|w| command.encode(w)))).unwrap();
        assert!(!matches!(replica.run(1000, command), Reply::Failed(_)));
    };
    let report = |number, state| {
        let (stream, consumer, started) = (stream(), join().consumer, Token(0));
        StreamOp::Report(WorkerReport { stream, consumer, worker, number, started, state })
    };
    let reporting = || StreamOp::Join(JoinOp { worker, reports: true, ..join() });
    let leave =
        StreamOp::Leave { stream: stream(), consumer: join().consumer, worker: join().worker };
    run(&mut replica, "leave", leave);
    run(&mut replica, "join", reporting());
    run(&mut replica, "reserving", report(1, WorkerState::Reserving(Token(3))));
    run(&mut replica, "asking", report(2, WorkerState::Asking));
    run(&mut replica, "crashed", report(3, WorkerState::Crashed));
    run(&mut replica, "join", reporting());
    run(&mut replica, "busy", report(300, WorkerState::Busy));
    dump(&mut out, &*replica.engine.view());
    assert!(out == GOLDEN_4, "the bytes are now:\n{out}");
}

const GOLDEN_4: &str = "\
command, leave: 2400046a6f6273016305ac02
command, join: 230012046a6f6273016305ad0202
command, reserving: 6000046a6f6273016305ad0201000203
command, asking: 6000046a6f6273016305ad02020000
command, crashed: 6000046a6f6273016305ad02030003
command, join: 230012046a6f6273016305ad0202
command, busy: 6000046a6f6273016305ad02ac020001
meta 00000000000000070e6a6f6273000100 = 0201008080808004000201042a00000000000000
meta 00000000000000070e6a6f6273000101 = 0201008080808004000301010000000000000000
meta 00000000000000070f6a6f6273000100630001 = 01010200040001
meta 0000000000000007106a6f62730001006300010000000000000006 = 0205ad02020000ac0201
meta 0000000000000007116a6f62730001006300010000000000000001 = 0201e807016b
meta 0000000000000007116a6f62730001006300010000000000000002 = 070203e807006c
meta 0000000000000007116a6f62730001006300010000000000000003 = 00006b
meta 0000000000000007126a6f62730001000000000000000001 = e8073137
messages 6a6f62730001000000000000000001 = 01e807000173016b0101680176626f6479
messages 6a6f62730001000000000000000002 = 01e8070000016c00
messages 6a6f62730001000000000000000003 = 01e807000173016b0101680176626f6479
";

fn commands_of_format_3() -> Vec<(&'static str, StreamOp)> {
    let mut update = StreamUpdate::default();
    (update.max_age_ms, update.max_messages) = (Some(0), Some(300));
    vec![
        ("update", StreamOp::Update { stream: stream(), update }),
        ("redrive", StreamOp::Redrive { stream: stream(), before: 300, limit: 301 }),
    ]
}

#[test]
fn stream_formats_of_format_3_have_not_changed() {
    let (mut out, mut replica) = (String::new(), world());
    let ops = commands_of_format_3().into_iter().map(|(name, op)| (name, Op::Stream(op)));
    for (name, op) in ops.chain([("upgrade", Op::UpgradeRules)]) {
        let command = Command::anonymous(op);
        writeln!(out, "command, {name}: {}", hex(&bytes_of(|w| command.encode(w)))).unwrap();
        replica.run(1000, command);
    }
    // A gap, and a delayed message after the clock went back.
    let messages = vec![NewMessage { delay_ms: 300, ..NewMessage::default() }];
    let ack = StreamOp::Ack(DeliveryId { offset: 2, token: Token(2), ..delivery() });
    for op in [ack, StreamOp::Publish { stream: stream(), messages }] {
        replica.run(900, Command::anonymous(Op::Stream(op)));
    }
    let view = replica.engine.view();
    let counters = view.get(Tree::Meta, &[0, 0, 0, 0, 0, 0, 0, 7, 7]).unwrap().unwrap();
    writeln!(out, "counters = {}", hex(&counters)).unwrap();
    dump(&mut out, &*view);
    assert!(out == include_str!("stream_golden_3.txt"), "the bytes are now:\n{out}");
}

#[test]
fn stream_commands_survive_a_round_trip_and_broken_ones_are_errors() {
    let mut rng = Rng::new(3);
    for (name, op) in commands().into_iter().chain(commands_of_format_3()) {
        let command = Command::anonymous(Op::Stream(op));
        let source = bytes_of(|w| command.encode(w));
        let mut r = Reader::new(Bytes::from(source.clone()));
        assert_eq!(Command::decode(&mut r).unwrap(), command, "{name}");
        assert_eq!(r.remaining(), 0, "{name}");
        for _ in 0..1000 {
            drop(Command::decode(&mut Reader::new(broken(&source, &mut rng))));
        }
    }
    for (name, reply) in replies() {
        let reply = Reply::Stream(reply);
        let source = bytes_of(|w| reply.encode(w));
        let read = Reply::decode(&mut Reader::new(Bytes::from(source.clone())));
        assert_eq!(read.unwrap(), reply, "{name}");
        for _ in 0..1000 {
            drop(Reply::decode(&mut Reader::new(broken(&source, &mut rng))));
        }
    }
}

fn broken(source: &[u8], rng: &mut Rng) -> Bytes {
    let mut bytes = source.to_vec();
    for _ in 0..rng.range(1, 4) {
        let at = rng.below(bytes.len() as u64) as usize;
        bytes[at] = rng.next_u64() as u8;
    }
    bytes.truncate(rng.range(0, bytes.len() as u64 + 1) as usize);
    Bytes::from(bytes)
}
