//! Exactly once (APPLY-3, SESSION-1 to SESSION-5).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::{Replica, identified, random};
use atoll_api::{Command, DeleteOp, KeyEnd, Op, PutOp, Reply};
use atoll_base::{Code, Failure, Happened, Revision, Rng, Timestamp};
use atoll_state_machine::MachineLimits;
use bytes::Bytes;

fn put(value: &str) -> Op {
    let value = Bytes::from(value.to_owned());
    Op::Put(PutOp { key: Bytes::from("k"), value, ..PutOp::default() })
}

fn failure(reply: &Reply) -> &Failure {
    match reply {
        Reply::Failed(failure) => failure,
        other => panic!("{other:?} is not a failure"),
    }
}

/// Commands are retried at random, out of order, over restarts: each is applied once and always
/// returns its first reply.
#[test]
fn retries_get_the_first_reply() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let limits = MachineLimits { collect_per_entry: 3, ..MachineLimits::default() };
        let mut replica = Replica::new(limits);
        // Each client's commands, with their replies once known.
        let mut sent: Vec<Vec<(Op, Option<Reply>)>> = vec![Vec::new(); 3];
        let mut acknowledged = [1_u64; 3];
        for turn in 0..150 {
            let client = rng.below(3) as usize;
            let mine = &mut sent[client];
            if mine.is_empty() || rng.chance(1, 2) {
                mine.push((random::op(&mut rng, replica.state_machine.revision()), None));
            }
            let first = acknowledged[client];
            let sequence = rng.range(first, mine.len() as u64 + 1);
            let (op, known) = &mut mine[sequence as usize - 1];
            let command = identified(client as u64 + 1, sequence, first, op.clone());
            let revision = replica.state_machine.revision();
            let reply = replica.run(turn, command);
            match known {
                Some(known) => {
                    assert_eq!(&reply, known, "seed {seed}, turn {turn}");
                    assert_eq!(replica.state_machine.revision(), revision);
                }
                None => *known = Some(reply),
            }
            let has_reply = |sequence: u64| mine[sequence as usize - 1].1.is_some();
            while acknowledged[client] < mine.len() as u64
                && has_reply(acknowledged[client])
                && rng.chance(1, 3)
            {
                acknowledged[client] += 1;
            }
            if rng.chance(1, 10) {
                replica.state_machine.check(&replica.engine).unwrap();
                replica.reopen();
            }
        }
    }
}

#[test]
fn acknowledged_sequence_is_refused() {
    let mut replica = Replica::new(MachineLimits::default());
    for sequence in 1..=3 {
        replica.run(0, identified(9, sequence, 1, put("1")));
    }
    replica.run(0, identified(9, 4, 3, put("2")));
    let revision = replica.state_machine.revision();
    let reply = replica.run(0, identified(9, 2, 1, put("1")));
    assert_eq!(failure(&reply).code, Code::SessionExpired);
    assert_eq!(failure(&reply).happened, Happened::Maybe);
    assert_eq!(replica.state_machine.revision(), revision);
}

#[test]
fn oversized_reply_is_dropped_but_applied() {
    let limits = MachineLimits { reply_bytes_max: 64, ..MachineLimits::default() };
    let mut replica = Replica::new(limits);
    replica.run(0, identified(9, 1, 1, put(&"x".repeat(100))));
    let (key, end) = (Bytes::from("k"), KeyEnd::Single);
    let delete = identified(9, 2, 1, Op::Delete(DeleteOp { key, end, prev_kv: true }));
    let first = replica.run(0, delete.clone());
    assert!(matches!(first, Reply::Delete { deleted: 1, .. }), "{first:?}");
    for _ in 0..2 {
        let again = replica.run(0, delete.clone());
        assert_eq!(failure(&again).code, Code::ReplyForgotten);
        assert_eq!(failure(&again).happened, Happened::Yes);
        assert!(failure(&again).message.contains("revision 3"), "{again:?}");
        replica.reopen();
    }
    assert_eq!(replica.state_machine.revision(), Revision(3));
}

#[test]
fn a_client_with_too_many_replies_loses_the_oldest() {
    let limits = MachineLimits { replies_per_client_max: 4, ..MachineLimits::default() };
    let mut replica = Replica::new(limits);
    let replies: Vec<Reply> =
        (1..=6).map(|sequence| replica.run(0, identified(9, sequence, 1, put("1")))).collect();
    for sequence in 1..=6 {
        let again = replica.run(0, identified(9, sequence, 1, put("1")));
        match sequence {
            1 | 2 => assert_eq!(failure(&again).code, Code::SessionExpired),
            _ => assert_eq!(again, replies[sequence as usize - 1]),
        }
    }
}

/// New clients evict the least recently used ones, which are then refused (SESSION-3).
#[test]
fn clients_over_the_limit_are_forgotten_oldest_first() {
    let limits =
        MachineLimits { clients_max: 4, forgotten_clients_max: 3, ..MachineLimits::default() };
    let mut replica = Replica::new(limits);
    for client in 1..=4 {
        replica.run(client, identified(client, 1, 1, put("1")));
    }
    replica.run(5, identified(1, 2, 1, put("2")));
    replica.run(6, identified(5, 1, 1, put("1")));
    assert_eq!(replica.state_machine.session_count(), 4);
    let revision = replica.state_machine.revision();
    for _ in 0..2 {
        let reply = replica.run(7, identified(2, 1, 1, put("1")));
        assert_eq!(failure(&reply).code, Code::SessionExpired);
        replica.reopen();
    }
    assert_eq!(replica.state_machine.revision(), revision);
    // Three more evictions drop the record that client 2 was forgotten: the limit in SESSION-3.
    for client in 6..=8 {
        replica.run(client + 2, identified(client, 1, 1, put("1")));
    }
    let reply = replica.run(12, identified(2, 1, 1, put("1")));
    assert!(matches!(reply, Reply::Put { .. }), "{reply:?}");
    replica.state_machine.check(&replica.engine).unwrap();
}

#[test]
fn idle_sessions_expire_by_log_time() {
    let mut replica = Replica::new(MachineLimits::default());
    replica.run(100, identified(1, 1, 1, put("1")));
    replica.run(200, identified(2, 1, 1, put("1")));
    // An older timestamp does not move the clock.
    replica.run(50, identified(3, 1, 1, put("1")));
    assert_eq!(replica.state_machine.clock(), Timestamp(200));

    let expire = Op::ExpireSessions { unused_since: Timestamp(200) };
    assert_eq!(replica.run(300, Command::anonymous(expire)), Reply::SessionsExpired { count: 1 });
    replica.reopen();
    let reply = replica.run(300, identified(1, 1, 1, put("1")));
    assert_eq!(failure(&reply).code, Code::SessionExpired);
    let reply = replica.run(300, identified(3, 1, 1, put("1")));
    assert_eq!(reply, Reply::Put { revision: Revision(4), previous: None });
    replica.state_machine.check(&replica.engine).unwrap();
}

#[test]
fn another_command_under_a_known_id_gets_no_pairs() {
    let mut replica = Replica::new(MachineLimits::default());
    replica.run(0, Command::anonymous(put("secret")));
    let swap =
        |key: &'static str| Op::Put(PutOp { key: key.into(), prev_kv: true, ..PutOp::default() });
    let first = replica.run(1, identified(1, 1, 1, swap("k")));
    assert!(matches!(first, Reply::Put { previous: Some(_), .. }), "{first:?}");
    assert_eq!(replica.run(2, identified(1, 1, 1, swap("k"))), first);
    let other = replica.run(3, identified(1, 1, 1, swap("other")));
    assert_eq!(failure(&other).code, Code::ReplyForgotten);
}

fn with_checksum(checksum: Option<u32>, mut command: Command) -> Command {
    command.id.as_mut().unwrap().checksum = checksum;
    command
}

#[test]
fn id_with_another_checksum_is_refused_and_keeps_its_reply() {
    let mut replica = Replica::new(MachineLimits::default());
    let request =
        |sequence, checksum| with_checksum(checksum, identified(1, sequence, 1, put("v")));
    let first = replica.run(1, request(1, Some(7)));
    let unchecked = replica.run(2, request(2, None));
    replica.reopen();
    let refusal = replica.run(3, request(1, Some(8)));
    assert_eq!(atoll_api::refusal::cause(failure(&refusal)), Some("id_reused"));
    assert_eq!(replica.run(4, request(1, Some(7))), first);
    // During an upgrade, a request and its retry may pass nodes of which only one adds a checksum.
    assert_eq!(replica.run(5, request(1, None)), first);
    assert_eq!(replica.run(6, request(2, Some(8))), unchecked);
    replica.state_machine.check(&replica.engine).unwrap();
}

#[test]
fn checksums_have_their_released_bytes() {
    let command = with_checksum(Some(0x0a0b_0c0d), identified(1, 2, 1, put("v")));
    let mut w = atoll_base::codec::Writer::default();
    command.encode(&mut w);
    assert_eq!(w.finish(), b"\x01\x05\x01\0\0\0\0\0\0\0\x02\x01\x0d\x0c\x0b\x0a\0\x01k\x01v");
}
