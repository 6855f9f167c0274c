//! Beyond the paper: no read waits for a timeout or for the next heartbeat.

use atoll_raft::{OMITTED_MESSAGE_DELAY, RaftCore};

use super::*;

fn leader(w: &mut World) -> &mut RaftCore {
    w.replicas.get_mut(&n(1)).and_then(|it| it.core.as_mut()).expect("node 1 runs")
}

#[test]
fn read_index_request_of_an_earlier_term_is_refused() {
    let mut w = led(&[1, 2, 3]);
    let (now, _) = receive(&mut w, 2, 0, Body::ReadIndex { context: 7 });
    assert_eq!(now, [Body::ReadIndexReply { context: 7, index: None }]);
}

#[test]
fn narrow_read_round_is_repeated_for_the_other_followers() {
    let mut w = led(&[1, 2, 3]);
    leader(&mut w).coalesce_heartbeats();
    // Only node 2 confirms the first round, so only it gets the second.
    w.cuts.insert((n(1), n(3)));
    w.read(n(1), 1);
    w.settle();
    w.cuts.clear();
    w.cuts.insert((n(1), n(2)));
    w.read(n(1), 2);
    w.settle();
    assert_eq!(w.served.len(), 1);
    w.now = w.now.after(OMITTED_MESSAGE_DELAY);
    w.step(n(1), Input::Tick);
    w.settle();
    assert_eq!(w.served.len(), 2);
}

#[test]
fn follower_that_reads_gets_a_deferred_commit_at_once() {
    let mut w = led(&[1, 2, 3]);
    leader(&mut w).coalesce_heartbeats();
    w.propose(n(1), &["a"]);
    let index = w.core(n(1)).last_index();
    leader(&mut w).defer_commit_notices(index);
    w.settle();
    assert!(w.core(n(2)).commit() < index);
    w.read(n(2), 1);
    w.settle();
    assert_eq!(w.core(n(2)).commit(), index);
}
