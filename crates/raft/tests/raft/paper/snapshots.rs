//! Figure 13: what a follower knows after it has installed a snapshot.

use atoll_raft::{HardState, Output, RaftCore};

use super::*;
use crate::world::mem_log::MemLog;

/// Gives these inputs to a follower whose write of three uncommitted entries is not durable yet.
fn follower_after(inputs: impl IntoIterator<Item = Input>) -> RaftCore {
    let mut log = MemLog::after(LogIndex::ZERO, Term::ZERO);
    let (config, hard_state) = (config(n(1), 11), HardState::default());
    let core = RaftCore::new(config, Time::ZERO, hard_state, voters(), LogIndex::ZERO, &log);
    let mut core = core.expect("the log can be read");
    let body = append((0, 0), 0, vec![entry(1, 1), entry(2, 1), entry(3, 1)]);
    let message = Input::Message(Message { from: n(2), to: n(1), term: Term(1), body });
    for input in [message].into_iter().chain(inputs) {
        let mut out = Output::default();
        core.step(Time::ZERO, input, &log, &mut out);
        out.write.iter().for_each(|write| log.replace_from(&write.entries));
    }
    core
}

fn voters() -> Membership {
    Membership::of_voters([n(1), n(2), n(3)])
}

fn installed(index: u64) -> Input {
    Input::SnapshotInstalled { index: LogIndex(index), term: Term(1), membership: voters() }
}

#[test]
fn snapshot_within_the_log_commits_its_entries() {
    let core = follower_after([Input::StateLost, installed(2)]);
    assert_eq!((core.commit(), core.last_index()), (LogIndex(2), LogIndex(3)));
}

#[test]
fn snapshot_that_replaces_the_log_does_not_wait_for_writes_of_the_old_one() {
    let core = follower_after([Input::InstallBegun, installed(9)]);
    assert_eq!(core.durable(), LogIndex(9));
}
