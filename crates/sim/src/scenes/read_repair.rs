//! A quorum read finds a write on one replica, and repairs another one before it responds.

use atoll_base::injected_bug::InjectedBug;
use atoll_cluster::{Copies, Protocol};
use atoll_replica::{ExchangeBody, PeerBody};

use super::cluster_stage::{ClusterStage, leaderless_get, leaderless_put};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage};

pub(super) const SCENE: Scene = Scene {
    name: "read-repair",
    title: "A quorum read with read repair",
    safeguard: "A quorum read responds only when a majority has the value that it returns.",
    code: Excerpt {
        path: "crates/node/src/leaderless/copies.rs",
        first: "/// Whether a majority has every update that a read has seen.",
        last: "})",
        decides: "copies(update) >= count",
    },
    checker: "quorum",
    property: "a quorum read returns nothing older than an earlier quorum read",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let participants = &["client A", "client B", "node 1", "node 2", "node 3"];
    let mut stage = ClusterStage::new(participants, safeguard.bug(InjectedBug::ReadNotHeld));
    let shard = stage.create("x", Protocol::Leaderless, &[1, 2, 3]).shard;
    stage.call("client A", (1, shard), leaderless_put("x", "1", Copies::One)).expect("a write");
    stage.settle();
    stage.step(
        "Three replicas have no leader. Client A writes x = 1 on node 1, which passes it \
         on.",
        |it| ["node 1", "node 2", "node 3"].iter().all(|node| it.has(node, "x = 1")),
    );

    stage.cut(3, &[1, 2]);
    stage.world().fabric.loses = Some(|_, message| has_writes(&message.body));
    stage.call("client A", (1, shard), leaderless_put("x", "2", Copies::One)).expect("a write");
    stage.settle();
    stage.step(
        "Node 3 is cut off. Client A writes x = 2 with W = 1, and only node 1 gets it, so a \
         quorum may or may not see this write.",
        |it| {
            it.has("node 1", "x = 2")
                && it.lost("node 1", "node 2", "passes on")
                && it.has("node 2", "x = 1")
        },
    );

    let usual = stage.shows;
    stage.shows = |_| true;
    stage.send("client B", (1, shard), leaderless_get("x", Copies::Quorum));
    stage.settle();
    if safeguard == Safeguard::Kept {
        stage.step(
            "Client B reads from a quorum, nodes 1 and 2. Only node 1 has the newest value, \
             so it does not respond yet.",
            |it| it.is_waiting("client B") && it.has("node 2", "x = 1"),
        );
        stage.shows = usual;
        stage.world().fabric.loses = None;
        stage.response("client B").expect("a read");
        stage.step(
            "Node 2 fetches the write that it lacks, which is a read repair. A majority now \
             has x = 2, and the read returns it.",
            |it| it.has("node 2", "x = 2") && it.sent("node 1", "client B", "returns 2"),
        );
    } else {
        stage.step(
            "Client B reads from a quorum, nodes 1 and 2. Node 1 returns 2 at once, although \
             no other node has it.",
            |it| it.sent("node 1", "client B", "returns 2") && it.has("node 2", "x = 1"),
        );
    }

    stage.stop(1);
    stage.heal();
    stage.step("Node 1 stops, and node 3 is connected again. It still has x = 1.", |it| {
        it.is("node 1", "stopped") && it.has("node 3", "x = 1")
    });

    stage.shows = |it| !it.is_lost;
    stage.call("client B", (3, shard), leaderless_get("x", Copies::Quorum)).expect("a read");
    match safeguard {
        Safeguard::Kept => stage.step(
            "Client B reads from another quorum, nodes 2 and 3. Node 2 is in both, so node 3 \
             is repaired and returns 2.",
            |it| it.has("node 3", "x = 2") && it.sent("node 3", "client B", "returns 2"),
        ),
        Safeguard::Removed => stage.step(
            "Client B reads from another quorum, nodes 2 and 3. It gets 1 after it has seen \
             2.",
            |it| it.sent("node 3", "client B", "returns 1"),
        ),
    }
    stage.finish(Ok(()))
}

fn has_writes(body: &PeerBody) -> bool {
    let PeerBody::Leaderless(message) = body else { return false };
    match &message.body {
        ExchangeBody::Updates(all) | ExchangeBody::FetchReply { updates: all, .. } => {
            !all.is_empty()
        }
        _ => false,
    }
}
