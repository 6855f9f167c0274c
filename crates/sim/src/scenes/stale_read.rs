//! A leader that was replaced without knowing it gets a read.

use atoll_raft::Config;
use atoll_raft::injected_bug::InjectedBug;

use super::raft_stage::RaftStage;
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage};

pub(super) const SCENE: Scene = Scene {
    name: "stale-read",
    title: "A read on a leader that was replaced",
    safeguard: "By default, a leader serves a read only after a majority has confirmed that it \
                still leads.",
    code: Excerpt {
        path: "crates/raft/src/reads.rs",
        first: "// Another leader may have replaced this one unnoticed.",
        last: "self.start_waiting_reads(t);",
        decides: "if !first_pending && (is_certain",
    },
    checker: "linearizability",
    property: "a read sees every write that was complete before it began",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let configure: fn(&mut Config) = match safeguard {
        Safeguard::Kept => |_| {},
        Safeguard::Removed => |config| config.bug = Some(InjectedBug::ReadWithoutRound),
    };
    let mut stage = RaftStage::new(3, &["client A", "client B"], configure);
    stage.run("elect 1; send 1");
    stage.take_messages();

    stage.write("client A", 1, 1);
    stage.step("Node 1 leads, and client A writes x = 1.", |it| {
        it.leads("node 1", 1) && it.sent("node 1", "client A", "confirms")
    });

    stage.cut_off(Some(1));
    stage.run("elect 2");
    stage.step(
        "Node 1 is cut off from the other nodes, which elect node 2. Node 1 does not know \
         that.",
        |it| it.leads("node 2", 2) && it.has("node 1", "acts as leader"),
    );

    stage.write("client A", 2, 2);
    stage.step(
        "Client A writes x = 2 through the new leader. Node 1 still has the old value.",
        |it| it.sent("node 2", "client A", "confirms") && it.has("node 1", "x = 1"),
    );

    stage.shows_all = true;
    stage.read("client B", 1);
    if safeguard == Safeguard::Removed {
        stage.step(
            "Client B reads from node 1, which responds at once. It returns 1, although the \
             write of 2 is complete.",
            |it| it.sent("node 1", "client B", "returns x = 1"),
        );
        return stage.finish();
    }
    stage.step(
        "Client B reads from node 1, which first asks the others whether it still leads. \
         Nobody confirms that, so the read waits.",
        |it| it.lost("node 1", "node 2", "asks whether") && it.is_waiting("client B"),
    );

    stage.cut_off(None);
    stage.shows_all = false;
    stage.run("send 2 to 1");
    stage.step(
        "The network heals. Node 1 hears from the new leader, steps down and refuses the \
         read.",
        |it| {
            it.is("node 1", "follower")
                && it.has("node 1", "term 2")
                && it.sent("node 1", "client B", "refuses")
        },
    );

    stage.shows_all = true;
    stage.read("client B", 2);
    stage.step(
        "Client B tries node 2. A majority confirms that leader, and the read returns 2.",
        |it| {
            ["node 1", "node 3"].iter().any(|node| it.sent(node, "node 2", "responds"))
                && it.sent("node 2", "client B", "returns x = 2")
        },
    );
    stage.finish()
}
