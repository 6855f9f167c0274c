//! Two candidates split the vote, and the next term has a leader.

use atoll_base::NodeId;
use atoll_raft::injected_bug::InjectedBug;
use atoll_raft::{Config, Message};
use atoll_raft_steps::text::Kind;

use super::raft_stage::{INVARIANTS, RaftStage};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage};

pub(super) const SCENE: Scene = Scene {
    name: "election",
    title: "An election, after a split vote",
    safeguard: "A node votes for at most one candidate in a term.",
    code: Excerpt {
        path: "crates/raft/src/election.rs",
        first: "// A replica votes for one candidate in a term.",
        last: "self.send_after(t, from, Body::VoteReply",
        decides: "unbound || self.vote == Some(from)",
    },
    checker: INVARIANTS,
    property: "a term has at most one leader",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let configure: fn(&mut Config) = match safeguard {
        Safeguard::Kept => |_| {},
        Safeguard::Removed => |config| config.bug = Some(InjectedBug::VoteTwice),
    };
    let mut stage = RaftStage::new(4, &[], configure);
    stage.shows_votes = true;
    stage.step("Four nodes have no leader. A candidate needs three votes to win.", |it| {
        it.states.iter().all(|node| node.role == "follower")
    });

    stage.group.time_out(&[1, 2].map(NodeId), &[3, 4].map(NodeId)).expect("both follow");
    stage.step(
        "Nodes 1 and 2 time out at the same moment. Each begins term 1 and votes for \
         itself.",
        |it| {
            let votes_for_itself = |node| it.has(node, &format!("voted for {node}"));
            ["node 1", "node 2"].iter().all(|node| it.has(node, "term 1") && votes_for_itself(node))
        },
    );

    stage.group.deliver_only(|it| is_between(it, 1, 3) || is_between(it, 2, 4));
    stage.step(
        "Node 3 hears from node 1 first, and node 4 from node 2. Both grant their votes.",
        |it| it.sent("node 3", "node 1", "grants") && it.sent("node 4", "node 2", "grants"),
    );

    stage.group.deliver_only(|it| Kind::of(&it.body) == Kind::Election);
    if safeguard == Safeguard::Removed {
        stage.step(
            "The other requests arrive, and every node votes again. Both candidates win term \
             1.",
            |it| {
                it.sent("node 4", "node 1", "grants")
                    && it.sent("node 2", "node 1", "grants")
                    && it.leads("node 1", 1)
                    && it.leads("node 2", 1)
            },
        );
        stage.run("put 1 x=1; put 2 x=2");
        stage.step(
            "Each leader accepts another command as entry 2 of term 1. Raft compares only \
             indexes and terms, so it takes them for the same entry.",
            |it| it.has_log("node 1", &[1, 1]) && it.has_log("node 2", &[1, 1]),
        );
        return stage.finish();
    }
    stage.step(
        "The other requests arrive, but nodes 3 and 4 have voted. Each candidate has two \
         votes, so both give up.",
        |it| {
            it.sent("node 4", "node 1", "refuses")
                && it.sent("node 3", "node 2", "refuses")
                && it.states.iter().all(|node| node.role == "follower")
        },
    );

    stage.run("elect 1");
    stage.step(
        "Timeouts are random, so one node is usually first next time. Node 1 wins term 2.",
        |it| it.leads("node 1", 2),
    );

    stage.run("send 1");
    stage.step("The new leader sends its first entry to the others, and commits it.", |it| {
        it.states.iter().all(|node| it.has_log(&node.name, &[2])) && it.committed("node 1") == 1
    });
    stage.finish()
}

/// Whether this is a request of the candidate to the voter, or its response.
fn is_between(message: &Message, candidate: u64, voter: u64) -> bool {
    [(candidate, voter), (voter, candidate)].contains(&(message.from.0, message.to.0))
}
