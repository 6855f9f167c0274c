//! Messages that consumers get only after a delay.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::{Replica, plain_join};
use atoll_api::{
    Command, JoinOp, LeaseOp, NewMessage, Op, Reply, StreamOp, StreamOptions, Token, Worker,
};
use atoll_base::{Code, LeaseId, Timestamp};
use atoll_state_machine::MachineLimits;
use atoll_state_machine::stream::{OPEN_MAX, YEAR_MS};
use bytes::Bytes;

const NAME: Bytes = Bytes::from_static(b"jobs");
const WORKER: Worker = Worker { lease: LeaseId(1), number: 1 };

fn with_worker(by_key: bool) -> Replica {
    let mut replica = Replica::new(MachineLimits::default());
    let join = JoinOp { by_key, ..plain_join(NAME, NAME, WORKER, 200) };
    for op in [
        Op::Lease(LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms: 5_000, lock_delay_ms: 0 }),
        Op::Stream(StreamOp::Create { stream: NAME, options: StreamOptions::default() }),
        Op::Stream(StreamOp::Join(join)),
    ] {
        replica.run(1, Command::anonymous(op));
    }
    replica
}

/// Publishes at time 100.
fn publish(replica: &mut Replica, key: &'static str, delay_ms: u64, count: usize) -> Reply {
    let messages = vec![NewMessage { key: key.into(), delay_ms, ..NewMessage::default() }; count];
    replica.run(100, Command::anonymous(Op::Stream(StreamOp::Publish { stream: NAME, messages })))
}

/// The offsets that the worker has after an empty entry at this time.
fn held_at(replica: &mut Replica, time: u64) -> Vec<u64> {
    replica.apply(&[replica.entry(time, &[])]);
    let held =
        replica.state_machine.deliveries(&replica.engine, &NAME, &NAME, WORKER, Token(0), u64::MAX);
    held.unwrap().iter().map(|delivery| delivery.message.offset).collect()
}

#[test]
fn delayed_messages_arrive_when_due_also_after_a_restart() {
    let mut replica = with_worker(false);
    for delay_ms in [900, 400, 0] {
        publish(&mut replica, "", delay_ms, 1);
    }
    assert_eq!(held_at(&mut replica, 499), [3]);
    assert_eq!(replica.state_machine.next_stream_cleaning(), Some(Timestamp(500)));
    assert_eq!(held_at(&mut replica, 500), [3, 2]);
    replica.reopen();
    assert_eq!(held_at(&mut replica, 999), [3, 2]);
    assert_eq!(replica.state_machine.next_stream_cleaning(), Some(Timestamp(1000)));
    assert_eq!(held_at(&mut replica, 1000), [3, 2, 1]);
    let reply = publish(&mut replica, "", YEAR_MS + 1, 1);
    assert!(matches!(reply, Reply::Failed(failure) if failure.code == Code::InvalidArgument));
}

/// Otherwise the leader would propose empty entries without end once the message is due.
#[test]
fn no_cleanup_is_due_after_the_last_stream_is_deleted() {
    let mut replica = with_worker(false);
    publish(&mut replica, "", 900, 1);
    assert_eq!(replica.state_machine.next_stream_cleaning(), Some(Timestamp(1000)));
    replica.run(200, Command::anonymous(Op::Stream(StreamOp::Delete { stream: NAME })));
    for time in [200, 200, 200, 1000] {
        replica.apply(&[replica.entry(time, &[])]);
    }
    assert_eq!(replica.state_machine.next_stream_cleaning(), None);
}

#[test]
fn many_delayed_messages_block_no_others_and_replicas_agree() {
    let [mut steady, mut restarted] = [(); 2].map(|()| {
        let mut replica = with_worker(false);
        (0..4).for_each(|_| drop(publish(&mut replica, "", 50, OPEN_MAX / 2)));
        publish(&mut replica, "", 0, 1);
        assert_eq!(held_at(&mut replica, 100), [2 * OPEN_MAX as u64 + 1]);
        replica
    });
    for _ in 0..4 {
        restarted.reopen();
        assert_eq!(held_at(&mut steady, 150), held_at(&mut restarted, 150));
        assert_eq!(steady.hash(), restarted.hash());
    }
    assert_eq!(held_at(&mut steady, 150).len(), 200);
}

#[test]
fn delayed_message_keeps_the_order_of_its_key() {
    let mut replica = with_worker(true);
    for (key, delay_ms) in [("a", 50), ("a", 0), ("b", 0)] {
        publish(&mut replica, key, delay_ms, 1);
    }
    assert_eq!(held_at(&mut replica, 149), [3]);
    assert_eq!(held_at(&mut replica, 150), [3, 1]);
    replica.hash();
}
