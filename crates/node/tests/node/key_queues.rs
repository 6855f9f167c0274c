//! The queues in which transactions wait for their turn on a key.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{Code, Revision, Timestamp};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::reservation::{Reservation, ReservedKeys, Seniority};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_node::Maintenance;

use crate::lanes::{Cluster, DATA, SECOND};

const READ: QueueStep = QueueStep::Read { conflicted_at: None };
const WAIT: QueueStep = QueueStep::Wait { age: Duration::ZERO };

fn request(key: &'static str, txn: u64, step: QueueStep) -> RequestBody {
    RequestBody::TxnGet(Box::new(TxnGet { key: key.into(), txn, step }))
}

fn is_queued(cluster: &mut Cluster, key: &'static str, step: QueueStep) -> bool {
    let leader = cluster.leader(DATA);
    matches!(cluster.ask(leader, DATA, request(key, 1, step)).unwrap(), ResponseBody::Queued)
}

fn open_queue(cluster: &mut Cluster, key: &'static str) {
    assert!(is_queued(cluster, key, QueueStep::Read { conflicted_at: Some(Revision(1)) }));
}

#[test]
fn queue_without_waiters_stays_only_while_transactions_read_its_key() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    open_queue(&mut cluster, "second key");
    for _ in 0..8 {
        assert!(is_queued(&mut cluster, "second key", READ));
        cluster.put(DATA, "second key", "by a transaction that has waited for another key");
        cluster.run(SECOND);
    }
    for _ in 0..4 {
        cluster.put(DATA, "second key", "by a plain put");
        cluster.run(SECOND);
    }
    assert!(!is_queued(&mut cluster, "second key", READ));
}

#[test]
fn crowd_at_one_key_leaves_room_in_the_queues_of_other_keys() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    let leader = cluster.leader(DATA);
    open_queue(&mut cluster, "crowded");
    open_queue(&mut cluster, "other");
    for first in (2..17_000).step_by(1000) {
        for txn in first..first + 1000 {
            cluster.call(leader, DATA, request("crowded", txn, WAIT));
        }
        cluster.run(Duration::from_millis(1));
    }
    let refusal = cluster.ask(leader, DATA, request("crowded", 1, WAIT)).unwrap_err();
    assert_eq!(refusal.code, Code::Overloaded);
    assert!(refusal.message.contains("already wait for their turn"), "{refusal}");
    assert!(!is_queued(&mut cluster, "other", WAIT));
}

#[test]
fn transactions_wait_in_the_queue_while_another_has_reserved_their_key() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    let leader = cluster.leader(DATA);
    let unchanged = cluster.put(DATA, "hot", "1");
    let reservation = Reservation {
        seniority: Seniority { began: Timestamp(0), number: 2 },
        attempt: None,
        keys: ReservedKeys::new(vec![KeyRange { start: "hot".into(), end: None }]),
        read_only: ReservedKeys::default(),
        duration: 10 * SECOND,
    };
    cluster.ask(leader, DATA, RequestBody::Reserve(Box::new(reservation))).unwrap();
    assert!(is_queued(&mut cluster, "hot", QueueStep::Read { conflicted_at: Some(unchanged) }));
    // Each wait takes a second. Together that is longer than a queue lasts without a write.
    for _ in 0..4 {
        assert!(is_queued(&mut cluster, "hot", WAIT));
    }
    let own = cluster.ask(leader, DATA, request("hot", 2, READ)).unwrap();
    assert!(matches!(own, ResponseBody::Get { .. }), "{own:?}");
    // The reservation still holds, but the waiters must get a chance to make their own.
    cluster.run(2 * SECOND);
    assert!(!is_queued(&mut cluster, "hot", WAIT));
}
