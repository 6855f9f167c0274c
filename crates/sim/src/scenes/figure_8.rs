//! Figure 8 of the Raft paper: an entry on a majority is replaced.

use atoll_raft::injected_bug::InjectedBug;
use atoll_raft::{Body, Config};

use super::raft_stage::{INVARIANTS, RaftStage};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage, Step};

pub(super) const SCENE: Scene = Scene {
    name: "figure-8",
    title: "Figure 8: a majority is not always enough",
    safeguard: "A leader counts the copies only of entries from its own term. \
                An older entry is committed together with such an entry.",
    code: Excerpt {
        path: "crates/raft/src/replication.rs",
        first: "let index = if self.config.primary_backup {",
        last: "self.commit = index;",
        decides: "let own_term =",
    },
    checker: INVARIANTS,
    property: "every leader has all committed entries",
    script,
};

/// Node 1 leads term 2, as in the paper, and all nodes have its first entry.
const BEFORE: &str = "elect 2; elect 1; send 1";
/// The parts (a) to (c) of the figure.
const FIRST_COPY: &str = "put 1 x=1; send 1 to 2";
const RIVAL_ENTRY: &str = "stop 1; elect 5 by 3,4";
const RETURN: &str = "stop 5; start 1; elect 1 by 2,3";
const MAJORITY: &str = "send 1 to 2,3 until 2";

fn script(safeguard: Safeguard) -> Run {
    let configure: fn(&mut Config) = match safeguard {
        Safeguard::Kept => |_| {},
        Safeguard::Removed => |config| config.bug = Some(InjectedBug::CommitEarlierTerm),
    };
    let mut stage = RaftStage::new(5, &[], configure);
    stage.run(BEFORE);
    stage.take_messages();

    stage.run(FIRST_COPY);
    stage.step(
        "Node 1 leads term 2. It appends x=1 as entry 2, and copies it only to node 2.",
        |it| it.leads("node 1", 2) && copies(it) == 2 && it.has_log("node 2", &[2, 2]),
    );

    stage.run(RIVAL_ENTRY);
    stage.step(
        "Node 1 stops. Node 5 wins term 3 and appends an entry 2 of its own, which \
         reaches nobody.",
        |it| it.leads("node 5", 3) && it.has_log("node 5", &[2, 3]) && it.has_log("node 4", &[2]),
    );

    stage.run(RETURN);
    stage.step("Node 5 stops. Node 1 returns and wins term 4, with x=1 still in its log.", |it| {
        it.is("node 5", "stopped") && it.leads("node 1", 4) && it.has_log("node 1", &[2, 2, 4])
    });

    // Node 1 is cut off before it can tell anybody of a commit.
    stage.group.loses = Box::new(|it| match it.body {
        Body::Append { commit, .. } | Body::Heartbeat { commit, .. } => commit.0 > 1,
        _ => false,
    });
    stage.run(MAJORITY);
    match safeguard {
        Safeguard::Kept => stage.step(
            "Node 1 copies x=1 to node 3, so three of five nodes have it. But the entry is \
             from term 2, so the leader of term 4 does not commit it.",
            |it| copies(it) == 3 && it.committed("node 1") == 1,
        ),
        Safeguard::Removed => stage.step(
            "Node 1 copies x=1 to node 3, and counts three of five copies. It commits the \
             entry, so its client would be told that the write is safe.",
            |it| copies(it) == 3 && it.committed("node 1") == 2,
        ),
    }

    stage.cut_off(Some(1));
    stage.run("start 5; elect 5 by 2,3");
    stage.step(
        "Node 1 is cut off, and node 5 returns. It lacks x=1, but its last entry has a \
         later term than those of nodes 2 and 3, so they elect it.",
        |it| {
            it.leads("node 5", 5)
                && it.sent("node 2", "node 5", "grants")
                && it.sent("node 3", "node 5", "grants")
        },
    );

    stage.run("send 5 to 2,3,4");
    let is_replaced = |it: &Step| copies(it) == 1 && it.committed("node 5") == 3;
    if safeguard == Safeguard::Removed {
        stage.step("Node 5 replaces x=1 with its own entry 2. A committed write is lost.", |it| {
            is_replaced(it) && it.has("node 1", "x = 1")
        });
        return stage.finish();
    }
    stage.step(
        "Node 5 replaces x=1, although a majority had it. That does no harm, because it \
         was never committed.",
        |it| is_replaced(it) && it.committed("node 1") == 1,
    );
    stage.rewind(configure);
    show_safe_commit(&mut stage);
    stage.finish()
}

/// Part (e) of the figure.
fn show_safe_commit(stage: &mut RaftStage) {
    for steps in [BEFORE, FIRST_COPY, RIVAL_ENTRY, RETURN, MAJORITY] {
        stage.run(steps);
    }
    stage.take_messages();
    stage.run("send 1 to 2,3");
    stage.step(
        "Here is another ending, without steps 5 and 6. Node 1 also copies its entry of \
         term 4 to a majority, which commits that entry and x=1 with it.",
        |it| {
            it.has_log("node 3", &[2, 2, 4])
                && it.committed("node 1") == 3
                && it.has("node 1", "x = 1")
        },
    );

    stage.cut_off(Some(1));
    stage.shows_all = true;
    stage.run("start 5; elect 5 by 2,3,4");
    stage.step(
        "Node 5 returns and asks whether it could win. A majority now has a last entry of \
         term 4, which is later than its own, so x=1 is safe.",
        |it| {
            let refuses = |node| it.sent(node, "node 5", "would refuse");
            refuses("node 2") && refuses("node 3") && !it.is("node 5", "leader") && copies(it) == 3
        },
    );
}

/// The number of logs that have x=1.
fn copies(step: &Step) -> usize {
    step.states.iter().filter(|node| node.log.iter().any(|entry| entry.text == "x=1")).count()
}
