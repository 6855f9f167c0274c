//! The `load` command.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::support::Replica;
use atoll_api::{
    Command, ConsumerPosition, KeyValue, LoadData, LoadOp, Message, Op, PutOp, Reply, Retention,
    StreamOptions,
};
use atoll_api::{Expiry, LeaseOp, LeaseReply, LoadLeaseOp};
use atoll_base::codec::{Reader, Writer};
use atoll_base::{Code, LeaseId, Revision, Timestamp};
use atoll_state_machine::MachineLimits;

fn command(revision: u64, data: LoadData) -> Command {
    Command::anonymous(Op::Load(LoadOp { revision: Revision(revision), data }))
}

/// Applies a load, checks the replica's invariants, and returns the code of a refusal.
fn load(replica: &mut Replica, revision: u64, data: LoadData) -> Option<Code> {
    let reply = replica.run(50, command(revision, data));
    replica.hash();
    if let Reply::Failed(failure) = reply { Some(failure.code) } else { None }
}

fn pair(key: &'static str, created: u64, modified: u64, version: u64) -> KeyValue {
    let (create_revision, mod_revision) = (Revision(created), Revision(modified));
    let (key, value) = (key.into(), "v".into());
    KeyValue { key, value, create_revision, mod_revision, version, lease: None }
}

fn stream() -> LoadData {
    let options = StreamOptions { retention: Retention::Work, max_bytes: 99, ..Default::default() };
    LoadData::Stream { stream: "s".into(), options, first: 5 }
}

fn messages(offsets: std::ops::Range<u64>) -> LoadData {
    let message = |offset| Message {
        offset,
        appended_at: Timestamp(offset),
        delay_ms: if offset == 8 { 100 } else { 0 },
        subject: "a".into(),
        key: "k".into(),
        headers: Vec::new(),
        body: "b".into(),
    };
    LoadData::Messages { stream: "s".into(), messages: offsets.map(message).collect() }
}

fn position(name: &'static str, cursor: u64, open: &[u64]) -> ConsumerPosition {
    let (name, unacknowledged) = (name.into(), open.to_vec());
    ConsumerPosition { name, by_key: true, tries: 3, hold_ms: 0, cursor, unacknowledged }
}

fn consumers(cursor: u64, open: &[u64]) -> LoadData {
    alone(position("c", cursor, open))
}

fn alone(position: ConsumerPosition) -> LoadData {
    LoadData::Consumers { stream: "s".into(), consumers: vec![position] }
}

#[test]
fn load_keeps_revisions_and_is_refused_after_a_write() {
    let mut replica = Replica::new(MachineLimits::default());
    let pairs = || LoadData::Pairs(vec![pair("a", 3, 7, 2)]);
    assert_eq!(load(&mut replica, 100, pairs()), None);
    assert_eq!(load(&mut replica, 100, pairs()), None, "a retry is harmless");
    assert_eq!(load(&mut replica, 200, pairs()), Some(Code::PreconditionFailed));
    replica.reopen();
    let get = |at| replica.state_machine.get(&replica.engine, b"a", Some(Revision(at)));
    assert_eq!(get(100).unwrap(), Some(pair("a", 3, 7, 2)));
    assert_eq!(get(99).unwrap_err().code, Code::Compacted);
    let put = Command::anonymous(Op::Put(PutOp { key: "a".into(), ..PutOp::default() }));
    assert_eq!(replica.run(50, put).revision(), Some(Revision(101)));
    for revision in [100, 101] {
        assert_eq!(load(&mut replica, revision, pairs()), Some(Code::PreconditionFailed));
    }
}

#[test]
fn load_with_an_invalid_pair_changes_nothing() {
    let mut replica = Replica::new(MachineLimits::default());
    for bad in [pair("", 3, 3, 1), pair("b", 7, 3, 2), pair("b", 3, 100, 2), pair("b", 3, 7, 1)] {
        let pairs = LoadData::Pairs(vec![pair("a", 3, 3, 1), bad]);
        assert_eq!(load(&mut replica, 100, pairs), Some(Code::InvalidArgument));
    }
    assert_eq!(load(&mut replica, u64::MAX, stream()), Some(Code::InvalidArgument));
    assert_eq!(replica.state_machine.revision(), Revision(1));
    assert_eq!(replica.state_machine.get(&replica.engine, b"a", None).unwrap(), None);
}

#[test]
fn loaded_stream_keeps_offsets_and_unacknowledged_messages() {
    let mut replica = Replica::new(MachineLimits::default());
    for data in [stream(), messages(3..7), stream(), messages(6..10)] {
        assert_eq!(load(&mut replica, 100, data), None);
    }
    for bad in [messages(11..12), consumers(11, &[]), consumers(9, &[8, 6]), consumers(9, &[9])] {
        assert_eq!(load(&mut replica, 100, bad), Some(Code::InvalidArgument));
    }
    assert_eq!(load(&mut replica, 100, consumers(9, &[4, 6, 8])), None);
    replica.reopen();
    let info = replica.state_machine.stream_info(&"s".into()).unwrap();
    assert_eq!((info.first, info.next, info.oldest), (6, 10, Some(Timestamp(6))));
    let consumer = &info.consumers[0];
    assert_eq!((&consumer.unacknowledged[..], consumer.lost), (&[6, 8][..], 1));
    assert_eq!(consumer.delayed, 1);
}

#[test]
fn loaded_work_stream_keeps_its_gaps() {
    let mut replica = Replica::new(MachineLimits::default());
    replica.run(50, Command::anonymous(Op::UpgradeRules));
    let LoadData::Stream { stream: name, options, .. } = stream() else { panic!("a stream") };
    let end = LoadData::Stream { stream: name.clone(), options, first: 20 };
    for data in [stream(), messages(5..7), messages(9..12), end, stream()] {
        assert_eq!(load(&mut replica, 100, data), None);
    }
    assert_eq!(load(&mut replica, 100, consumers(15, &[5, 7])), Some(Code::InvalidArgument));
    assert_eq!(load(&mut replica, 100, consumers(15, &[5, 10])), None);
    let status = replica.state_machine.stream_status(&name).unwrap();
    assert_eq!((status.info.first, status.info.next, status.messages), (5, 20, 2));
    let since = |time| replica.state_machine.offset_since(&replica.engine, &name, Timestamp(time));
    assert_eq!([5, 10, 11].map(|time| since(time).unwrap()), [5, 6, 11]);
}

#[test]
fn consumers_get_their_unacknowledged_messages_one_by_one_in_format_4() {
    let mut replica = Replica::new(MachineLimits::default());
    let positions = |replica: &Replica| -> Vec<ConsumerPosition> {
        let info = replica.state_machine.stream_info(&"s".into()).unwrap();
        info.consumers.into_iter().map(Into::into).collect()
    };
    let first = vec![position("c", 7, &[]), position("d", 6, &[])];
    let wanted = [position("c", 14, &[7, 10]), position("d", 11, &[6, 9])];
    let all = LoadData::Consumers { stream: "s".into(), consumers: first.clone() };
    let mut blocks = vec![stream(), messages(5..12), all];
    blocks.extend(wanted.clone().map(alone));
    replica.run(50, Command::anonymous(Op::UpgradeRules));
    for data in blocks.clone() {
        assert_eq!(load(&mut replica, 100, data), None);
    }
    assert_eq!(positions(&replica), first, "format 3 ignores all but the first consumers");

    replica.run(50, Command::anonymous(Op::UseFormat4Rules));
    assert_eq!(load(&mut replica, 100, consumers(11, &[10, 7])), Some(Code::InvalidArgument));
    // An interrupted restore repeats all blocks.
    for data in blocks.iter().chain(&blocks).cloned().chain([alone(position("new", 9, &[7]))]) {
        assert_eq!(load(&mut replica, 100, data), None);
        replica.reopen();
    }
    assert_eq!(positions(&replica), wanted);
    // Both consumers have acknowledged the messages 5 and 8.
    let status = replica.state_machine.stream_status(&"s".into()).unwrap();
    assert_eq!((status.info.first, status.info.next, status.messages), (6, 14, 5));
}

#[test]
fn load_keeps_its_bytes() {
    let cases: [(LoadData, &[u8]); 4] = [
        (LoadData::Pairs(vec![pair("a", 3, 7, 2)]), b"\x01\x01\x01a\x01v\x03\x07\x02"),
        (stream(), b"\x02\x01s\x05\x01\x00\x63\x00"),
        (messages(5..6), b"\x03\x01s\x01\x05\x05\x00\x01a\x01k\x01b\x00"),
        (consumers(9, &[6]), b"\x04\x01s\x01\x01c\x01\x03\x00\x09\x01\x06"),
    ];
    for (data, bytes) in cases {
        assert_eq!(LoadData::from_bytes(bytes.into()).unwrap(), data);
        assert!((0..bytes.len()).all(|len| LoadData::from_bytes(bytes[..len].into()).is_err()));
        let mut w = Writer::default();
        command(100, data).encode(&mut w);
        assert_eq!(w.finish(), [&[42, 0, 100], bytes].concat());
    }
}

fn lease(revision: u64, keys: &[&'static str]) -> Command {
    let (revision, keys) = (Revision(revision), keys.iter().map(|key| (*key).into()).collect());
    Command::anonymous(Op::LoadLease(LoadLeaseOp { revision, id: LeaseId(7), ttl_ms: 9000, keys }))
}

#[test]
fn loaded_keys_end_with_their_loaded_lease() {
    let mut replica = Replica::new(MachineLimits { lease_keys_max: 2, ..Default::default() });
    let pairs = ["a", "b", "c", "d"].map(|key| pair(key, 3, 7, 2));
    assert_eq!(load(&mut replica, 100, LoadData::Pairs(pairs.into())), None);
    let mut refusal = |command| {
        let reply = replica.run(50, command);
        replica.hash();
        if let Reply::Failed(failure) = reply { Some(failure.code) } else { None }
    };
    assert_eq!(refusal(lease(99, &["a"])), Some(Code::PreconditionFailed));
    assert_eq!(refusal(lease(100, &["a", "b", "c"])), Some(Code::TooLarge));
    assert_eq!(refusal(lease(100, &["a", "a", "missing"])), None);
    let put = PutOp { key: "d".into(), ..PutOp::default() };
    assert_eq!(refusal(Command::anonymous(Op::Put(put))), None);
    assert_eq!(refusal(lease(100, &["a", "b", "d"])), None, "only b is new, and loaded");
    replica.reopen();
    let revoke = Command::anonymous(Op::Lease(LeaseOp::Revoke { id: LeaseId(7) }));
    let ended = LeaseReply::Ended { revision: Revision(102), deleted: 2 };
    assert_eq!(replica.run(60, revoke), Reply::Lease(ended));
}

#[test]
fn loaded_lease_skips_a_key_that_expires() {
    let mut replica = Replica::new(MachineLimits::default());
    let put = PutOp { key: "a".into(), ..PutOp::default() };
    for op in [Op::ExpiringPut(put, Expiry::After(5)), Op::DropHistory] {
        replica.run(50, Command::anonymous(op));
    }
    assert!(matches!(replica.run(50, lease(3, &["a"])), Reply::Lease(_)));
    replica.run(60, Command::anonymous(Op::ExpireKeys));
    replica.hash();
}

#[test]
fn loaded_lease_keeps_its_bytes() {
    let (mut w, bytes) = (Writer::default(), b"\x51\x00\x64\x07\xa8\x46\x01\x01a");
    lease(100, &["a"]).encode(&mut w);
    assert_eq!(w.finish(), bytes);
    assert_eq!(Command::decode(&mut Reader::new(bytes[..].into())).unwrap(), lease(100, &["a"]));
}
