//! Two replicas accept writes of one key while they can't reach each other.

use atoll_base::injected_bug::InjectedBug;
use atoll_cluster::{Copies, Protocol};

use super::cluster_stage::{ClusterStage, leaderless_get, leaderless_put};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage, Step};

pub(super) const SCENE: Scene = Scene {
    name: "conflict",
    title: "Two writes that conflict",
    safeguard: "A write replaces only the versions that its replica had when the write was made. \
                Concurrent versions are both kept.",
    code: Excerpt {
        path: "crates/state-machine/src/versions/batch.rs",
        first: "// A write replaces only the versions that its replica had",
        last: "self.row(row_key)?.add_expiring(",
        decides: "old.is_in(before)",
    },
    checker: "convergence",
    property: "replicas agree once they have exchanged their writes",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let bug = safeguard.bug(InjectedBug::ConcurrentVersionReplaced);
    let mut stage = ClusterStage::new(&["client A", "node 1", "node 2", "client B"], bug);
    let shard = stage.create("cart", Protocol::Leaderless, &[1, 2]).shard;
    let write = |stage: &mut ClusterStage, client, node, value| {
        let request = leaderless_put("cart", value, Copies::One);
        stage.call(client, (node, shard), request).expect("one replica takes a write");
        stage.settle();
    };

    stage.cut(1, &[2]);
    write(&mut stage, "client A", 1, "apple");
    stage.step(
        "Two replicas can't reach each other. Client A puts an apple into the cart on \
         node 1.",
        |it| it.has("node 1", "cart = apple") && it.has("node 2", "no data"),
    );

    write(&mut stage, "client B", 2, "pear");
    stage.step(
        "Client B puts a pear into the same cart on node 2. Neither write knows of the \
         other, so they are concurrent.",
        |it| it.has("node 2", "cart = pear") && !it.has("node 2", "cart = apple"),
    );

    stage.heal();
    stage.wait_for("node 1", "cart = pear");
    stage.wait_for("node 2", "cart = apple");
    stage.settle();
    let has_both = |it: &Step, node| it.has(node, "cart = apple") && it.has(node, "cart = pear");
    match safeguard {
        Safeguard::Kept => stage.step(
            "The network heals, and the nodes exchange their writes. Each keeps both \
             versions.",
            |it| has_both(it, "node 1") && has_both(it, "node 2"),
        ),
        Safeguard::Removed => stage.step(
            "The network heals, and the nodes exchange their writes. Each keeps the one \
             that reached it last, whatever its timestamp.",
            |it| !has_both(it, "node 1") && !has_both(it, "node 2"),
        ),
    }

    for (client, node) in [("client A", 1), ("client B", 2)] {
        stage.call(client, (node, shard), leaderless_get("cart", Copies::One)).expect("a read");
    }
    if safeguard == Safeguard::Removed {
        stage.step(
            "Each client finds only the other's fruit. The replicas differ, and have nothing \
             left to exchange.",
            |it| {
                it.sent("node 1", "client A", "returns pear")
                    && it.sent("node 2", "client B", "returns apple")
            },
        );
        return stage.finish(Ok(()));
    }
    stage.step("Both clients ask for all versions of the cart, and get the same two.", |it| {
        let both = "returns pear and apple";
        it.sent("node 1", "client A", both) && it.sent("node 2", "client B", both)
    });

    write(&mut stage, "client A", 1, "apple,pear");
    stage.step(
        "Client A merges them. Its write knows of both versions, so it replaces both.",
        |it| it.states[1..=2].iter().all(|node| node.text == "cart = apple,pear"),
    );
    stage.finish(Ok(()))
}
