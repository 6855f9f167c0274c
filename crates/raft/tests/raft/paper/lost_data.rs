//! Beyond the paper: elections after a replica lost its vote or its state.

use atoll_raft::{HardState, LogLoss};

use super::*;

/// Heartbeat intervals in which only the timers of `nodes` fire, and everything is delivered.
fn run(w: &mut World, nodes: &[u64], beats: usize) {
    for _ in 0..beats {
        w.now = w.now.after(Duration::from_millis(20));
        nodes.iter().for_each(|node| w.step(n(*node), Input::Tick));
        w.settle();
        w.send_snapshots();
        w.settle();
    }
}

fn cut(w: &mut World, node: u64, others: &[u64]) {
    w.cuts.extend(others.iter().flat_map(|other| [(n(node), n(*other)), (n(*other), n(node))]));
}

fn lose_log_and_vote(w: &mut World, node: NodeId) {
    w.crash(node, 0);
    w.lose_log(node, 1000);
    let hard = HardState { log_loss: LogLoss::Votes, ..HardState::default() };
    w.replicas.get_mut(&node).expect("a replica").disk_hard = hard;
    w.start(node);
}

/// Node 2 gets the vote of node 3 in term 2, unknown to all others. Node 3 then loses that vote.
fn vote_in_hidden_term(nodes: &[u64]) -> World {
    let mut w = led(nodes);
    let others: Vec<u64> = nodes.iter().copied().filter(|node| ![2, 3].contains(node)).collect();
    cut(&mut w, 2, &others);
    let body = Body::TimeoutNow;
    w.step(n(2), Input::Message(Message { from: n(1), to: n(2), term: Term(1), body }));
    w.settle();
    assert_eq!((w.core(n(3)).term(), w.core(n(3)).vote()), (Term(2), Some(n(2))));
    cut(&mut w, 2, &[3]);
    lose_log_and_vote(&mut w, n(3));
    w
}

#[test]
fn lost_vote_is_not_repeated_in_a_term_unknown_to_the_leader() {
    for nodes in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        let mut w = vote_in_hidden_term(nodes);
        run(&mut w, &[1], 10);
        assert_eq!(w.core(n(3)).log_loss(), LogLoss::Votes, "node 2 has not responded");
        // Node 1 campaigns in term 2 as well. The world fails on a second vote.
        w.crash(n(1), 0);
        w.start(n(1));
        run(&mut w, &[1], 30);
        w.cuts.clear();
        run(&mut w, nodes, 60);
        assert!(w.leader().is_some());
        assert_eq!(w.core(n(3)).log_loss(), LogLoss::None);
    }
}

#[test]
fn lost_vote_is_not_repeated_in_the_leaders_term() {
    let mut w = group(&[1, 2, 3]);
    elect(&mut w, n(2));
    lose_log_and_vote(&mut w, n(1));
    run(&mut w, &[2], 10);
    assert_eq!(w.core(n(1)).log_loss(), LogLoss::None);
    w.crash(n(1), 0);
    w.start(n(1));
    let refused = Body::VoteReply { ballot: VoteDecision::Refused };
    assert_eq!(receive(&mut w, 3, 1, vote((1, 1))), (vec![refused], vec![]));
}

#[test]
fn learner_is_rebuilt_while_a_voter_is_down() {
    let members = Membership::of_voters([1, 2, 3].map(n)).with(n(4), Role::Learner);
    let mut w = World::new(&members, Disks::Manual, |id| config(id, 11));
    elect(&mut w, n(1));
    w.crash(n(3), 0);
    lose_log_and_vote(&mut w, n(4));
    run(&mut w, &[1], 10);
    assert_eq!(w.core(n(4)).log_loss(), LogLoss::None);
}

/// Runs `later`, and then restarts `node` from the disk that it had before.
fn restart_from_older_copy(w: &mut World, node: NodeId, later: impl FnOnce(&mut World)) {
    let replica = w.replica(node);
    let copy = (replica.disk.clone(), replica.disk_hard, replica.persisted);
    later(w);
    w.crash(node, 0);
    let replica = w.replicas.get_mut(&node).expect("a replica");
    (replica.disk, replica.disk_hard, replica.persisted) = copy;
    replica.is_older_copy = true;
    w.start(node);
}

fn assert_recovers_from_the_log(w: &mut World, node: NodeId, leader: u64) {
    run(w, &[leader], 10);
    assert_eq!(w.core(node).log_generation(), 1);
    assert_eq!(w.core(node).log_loss(), LogLoss::None);
    assert_eq!(w.core(node).counters().snapshots_installed, 0);
    assert_eq!(w.leader(), Some(n(leader)));
    assert!(w.has_converged());
}

#[test]
fn follower_gets_the_acknowledged_entries_that_its_disk_has_lost() {
    let mut w = led(&[1, 2, 3]);
    restart_from_older_copy(&mut w, n(3), |w| {
        w.propose(n(1), &["a", "b"]);
        w.settle();
    });
    assert_recovers_from_the_log(&mut w, n(3), 1);
}

#[test]
fn follower_that_loses_entries_again_during_its_recovery_gets_them() {
    let mut w = led(&[1, 2, 3]);
    restart_from_older_copy(&mut w, n(3), |w| {
        w.propose(n(1), &["a", "b"]);
        w.settle();
    });
    // It stores the beginning of its recovery, but its report is lost.
    w.cuts.insert((n(3), n(1)));
    run(&mut w, &[1], 2);
    assert!(w.core(n(3)).is_recovering());
    w.cuts.clear();
    restart_from_older_copy(&mut w, n(3), |w| assert_recovers_from_the_log(w, n(3), 1));
    run(&mut w, &[1], 10);
    assert_eq!((w.core(n(3)).log_generation(), w.core(n(3)).log_loss()), (2, LogLoss::None));
    assert!(w.has_converged());
}

#[test]
fn follower_does_not_commit_entries_that_a_lost_write_had_replaced() {
    for (keeps_term, has_writes) in [(false, false), (false, true), (true, true)] {
        let mut w = led(&[1, 2, 3]);
        cut(&mut w, 1, &[2, 3]);
        w.propose(n(1), &["a", "b", "c"]);
        w.settle();
        elect(&mut w, n(2));
        if keeps_term {
            let term = w.core(n(2)).term().0;
            receive(&mut w, 2, term, Body::Heartbeat { commit: LogIndex::ZERO, round: 0 });
        }
        restart_from_older_copy(&mut w, n(1), |w| {
            w.cuts.clear();
            run(w, &[2], 10);
            assert!(w.has_converged());
        });
        assert!(w.core(n(1)).last_index() > w.core(n(2)).last_index());
        if has_writes {
            w.propose(n(2), &["d"]);
            w.settle();
        }
        assert_recovers_from_the_log(&mut w, n(1), 2);
    }
}

/// As after a snapshot install that was interrupted.
fn lose_state(w: &mut World, node: NodeId) {
    w.replicas.get_mut(&node).expect("a replica").health = crate::world::Health::NoState;
    w.step(node, Input::StateLost);
}

fn assert_serves(w: &mut World, leader: NodeId) {
    assert_eq!(w.leader(), Some(leader));
    assert_eq!(w.core(leader).term_at(LogIndex(2)), Some(Term(1)), "it has the entry of node 2");
    w.propose(leader, &["b"]);
    w.settle();
    assert_eq!(w.replica(n(2)).applied, w.core(leader).last_index());
}

#[test]
fn stateless_voter_passes_on_an_entry_that_its_leader_lost() {
    let mut w = led(&[1, 2]);
    lose_state(&mut w, n(2));
    w.propose(n(1), &["a"]);
    w.crash(n(1), 0);
    w.settle();
    w.start(n(1));
    assert!(w.core(n(2)).last_index() > w.core(n(1)).last_index());
    run(&mut w, &[1, 2], 60);
    assert_serves(&mut w, n(1));
}

#[test]
fn stateless_voter_passes_on_a_commit_of_its_dead_leader() {
    let mut w = led(&[1, 2, 3]);
    cut(&mut w, 1, &[3]);
    w.propose(n(1), &["a"]);
    w.settle();
    w.crash(n(1), 0);
    lose_state(&mut w, n(2));
    run(&mut w, &[2, 3], 60);
    assert_serves(&mut w, n(3));
}

#[test]
fn lost_append_is_repeated_for_a_stateless_voter_that_waits_for_its_snapshot() {
    let mut w = led(&[1, 2]);
    lose_state(&mut w, n(2));
    cut(&mut w, 1, &[2]);
    w.propose(n(1), &["a"]);
    w.settle();
    assert!(w.core(n(1)).commit() < w.core(n(1)).last_index());
    w.cuts.clear();
    for _ in 0..4 {
        w.now = w.now.after(Duration::from_millis(20));
        w.step(n(1), Input::Tick);
        // `settle` would also deliver the snapshot.
        while !w.net.is_empty() {
            w.deliver(0);
            w.write_done(n(2), usize::MAX);
            w.report_written(n(2));
        }
    }
    assert_eq!(w.core(n(2)).counters().snapshots_installed, 0);
    assert_eq!(w.core(n(1)).commit(), w.core(n(1)).last_index());
}
