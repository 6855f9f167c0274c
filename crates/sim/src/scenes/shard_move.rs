//! The balancer moves a replica to a node that is slow to get its copy.

use std::time::Duration;

use atoll_base::injected_bug::InjectedBug;
use atoll_base::{NodeId, ShardId};
use atoll_cluster::Protocol;
use atoll_cluster::catalog::balance::{Move, MoveReason};
use atoll_cluster::plan::balance::start_move;
use atoll_raft::Body;
use atoll_replica::PeerBody;

use super::cluster_stage::{CATALOG, ClusterStage, command, put};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Message, Run, Stage};
use crate::world::index;

pub(super) const SCENE: Scene = Scene {
    name: "shard-move",
    title: "A shard moves to another node",
    safeguard: "A move removes the old replica only when the new one has its copy of the data.",
    code: Excerpt {
        path: "crates/controller/src/balance/moves.rs",
        first: "let step = match (from, to) {",
        last: "members::replace(catalog, id, from, to)",
        decides: "if !self.view.is_ready(shard, to)",
    },
    checker: "placement",
    property: "keys keep their number of copies, unless somebody has asked for fewer",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let participants = &["client A", "node 1", "node 2", "node 3", "node 4", CATALOG];
    let bug = safeguard.bug(InjectedBug::RemovedBeforeReplaced);
    let mut stage = ClusterStage::new(participants, bug);
    let shard = stage.create("x", Protocol::Raft, &[1, 2, 3]).shard;
    stage.call("client A", (1, shard), command(put("x", 1))).expect("a write");
    stage.wait_for("node 2", "x = 1");
    stage.wait_for("node 3", "x = 1");
    stage.take_messages();
    stage.step(
        "A shard has its copies on nodes 1, 2 and 3. The one on node 3 is to move to node \
         4.",
        |it| it.has(CATALOG, "voters: nodes 1, 2 and 3") && it.has("node 4", "no copy"),
    );

    stage.world().fabric.loses = Some(|to, message| to == NodeId(4) && has_data(&message.body));
    stage.shows = is_about_move;
    begin_move(&mut stage, shard);
    stage.wait(Duration::from_millis(500));
    stage.step(
        "Node 4 joins as a learner, which has no vote. The leader's messages don't reach \
         it, so it has no copy yet.",
        |it| it.has(CATALOG, "learner: node 4") && it.has("node 4", "no data"),
    );

    stage.world().record.is_balancer_paused = false;
    if safeguard == Safeguard::Removed {
        stage.wait_for("node 3", "no copy");
        stage.step(
            "The balancer removes node 3 without waiting for node 4. Only two copies are \
             left.",
            |it| it.has(CATALOG, "voters: nodes 1 and 2") && it.has("node 4", "no data"),
        );
    } else {
        stage.wait(Duration::from_secs(2));
        stage.step("The balancer waits for node 4. So the shard still has three copies.", |it| {
            it.has(CATALOG, "voters: nodes 1, 2 and 3") && it.has("node 4", "no data")
        });
    }

    stage.shows = |_| true;
    stage.stop(2);
    stage.send("client A", (1, shard), command(put("x", 2)));
    stage.settle();
    if safeguard == Safeguard::Removed {
        stage.step(
            "Node 2 stops. One of two voters is no majority, so a single failure blocks all \
             writes.",
            |it| it.is_waiting("client A") && it.has("node 1", "x = 1"),
        );
        return stage.finish(Ok(()));
    }
    stage.step("Node 2 stops. Nodes 1 and 3 are a majority, so writes go on.", |it| {
        it.sent("node 1", "client A", "confirms")
    });

    stage.shows = is_about_move;
    // The balancer rests, so that the reader sees node 4 as a learner with data.
    stage.world().record.is_balancer_paused = true;
    stage.world().boot(index(NodeId(2)));
    stage.heal();
    stage.wait_for("node 2", "x = 2");
    stage.wait_for("node 4", "x = 2");
    stage.step("Node 2 returns, and the data finally reaches node 4.", |it| {
        it.is("node 4", "learner")
    });

    stage.world().record.is_balancer_paused = false;
    stage.wait_for("node 3", "no copy");
    stage.step("Now node 4 replaces node 3 as a voter, and node 3 deletes its copy.", |it| {
        it.has(CATALOG, "voters: nodes 1, 2 and 4") && it.is("node 4", "follower")
    });
    stage.finish(Ok(()))
}

/// Commits the first step of the move, as the balancer does when it has chosen one.
fn begin_move(stage: &mut ClusterStage, id: ShardId) {
    let planned =
        Move { from: Some(NodeId(3)), to: Some(NodeId(4)), reason: MoveReason::Rebalance };
    let begun = stage.cluster.change(|catalog| {
        let shard = catalog.live_shard(id).filter(|_| catalog.balance().move_of(id).is_none());
        shard.map_or(Ok(None), |shard| start_move(catalog, shard, planned))
    });
    begun.expect("the catalog takes the move");
}

/// Leaves out the ordinary entries of the log, and their confirmations.
fn is_about_move(message: &Message) -> bool {
    !message.text.contains("entry") && !message.text.contains("entries")
}

fn has_data(body: &PeerBody) -> bool {
    let PeerBody::Raft(message) = body else { return false };
    matches!(message.body, Body::Append { .. } | Body::Snapshot { .. })
}
