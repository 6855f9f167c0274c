//! A primary fails during a write, and its backup takes over.

use atoll_base::injected_bug::InjectedBug;
use atoll_base::{NodeId, Revision, ShardId, Time};
use atoll_cluster::Protocol;

use super::cluster_stage::{CATALOG, ClusterStage, command, get, number, put};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage};
use crate::check::linear;
use crate::history::{Call, History, KeyNumber, Return};

pub(super) const SCENE: Scene = Scene {
    name: "failover",
    title: "A backup takes over",
    safeguard: "A primary confirms a write only when every in-sync backup has stored it.",
    code: Excerpt {
        path: "crates/raft/src/primary_backup/backups.rs",
        first: "/// The replicas that must acknowledge every entry",
        last: "self.required().map(|node| self.reached_by(node))",
        decides: "self.required().map(|node| self.reached_by(node))",
    },
    checker: "linearizability",
    property: "a read sees every write that was complete before it began",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let participants = &["client A", "client B", "node 4", "node 5", CATALOG];
    let mut stage = ClusterStage::new(participants, safeguard.bug(InjectedBug::BackupsNotAwaited));
    let shard = stage.create("x", Protocol::PrimaryBackup, &[4, 5]).shard;
    let mut history = History::default();
    // The first write of a shard brings an entry of the node's own, which is no part of the scene.
    write(&mut stage, &mut History::default(), shard, 0);
    stage.take_messages();

    write(&mut stage, &mut history, shard, 1);
    stage.wait_for("node 5", "x = 1");
    stage.step(
        "The catalog, on nodes 1 to 3, names node 4 as the primary. Client A writes x = \
         1, and both copies store it.",
        |it| {
            it.has(CATALOG, "primary: node 4")
                && it.has("node 4", "x = 1")
                && it.has("node 5", "x = 1")
                && !it.is_waiting("client A")
        },
    );

    stage.world().fabric.loses = Some(|to, _| to == NodeId(5));
    write(&mut stage, &mut history, shard, 2);
    match safeguard {
        Safeguard::Kept => stage.step(
            "Client A writes x = 2, and the copy for the backup is lost. So the primary does \
             not confirm the write.",
            |it| it.lost("node 4", "node 5", "sends entry") && it.is_waiting("client A"),
        ),
        Safeguard::Removed => stage.step(
            "Client A writes x = 2, and the copy for the backup is lost. The primary confirms \
             the write anyway.",
            |it| {
                it.lost("node 4", "node 5", "sends entry")
                    && it.sent("node 4", "client A", "confirms")
            },
        ),
    }

    stage.stop(4);
    stage.heal();
    stage.step("The primary stops. The backup has only x = 1.", |it| {
        it.is("node 4", "stopped") && it.is("node 5", "backup") && it.has("node 5", "x = 1")
    });

    stage.shows = |it| !it.is_lost;
    stage.wait_for(CATALOG, "in sync: node 5");
    stage.settle();
    stage.step(
        "The backup hears nothing, and asks the catalog to make it the primary. The \
         catalog agrees, because node 5 is in sync.",
        |it| it.sent("node 5", CATALOG, "asks to record node 5") && it.is("node 5", "primary"),
    );

    let read = history.call(Time::ZERO, 1, (shard, KeyNumber(0)), Call::Get);
    let value = number(stage.call("client B", (5, shard), get("x")));
    history.done(read, Return::Got(Some(value)), Revision::ZERO);
    let caption = match safeguard {
        Safeguard::Kept => {
            "Client B reads 1. Client A got no response, so its write was free to take \
             effect or not."
        }
        Safeguard::Removed => "Client B reads 1. The confirmed write of x = 2 is lost.",
    };
    stage.step(caption, |it| it.sent("node 5", "client B", "returns x = 1"));
    let report = linear::check(history.operations(), u64::MAX);
    stage.finish(report.violations.into_iter().next().map_or(Ok(()), Err))
}

/// Client A writes to the first primary. The history notes whether it gets a response.
fn write(stage: &mut ClusterStage, history: &mut History, shard: ShardId, value: u64) {
    let call = history.call(Time::ZERO, 0, (shard, KeyNumber(0)), Call::Put(value));
    stage.send("client A", (4, shard), command(put("x", value)));
    stage.settle();
    if !stage.is_waiting("client A") && stage.response("client A").is_ok() {
        history.done(call, Return::Put, Revision::ZERO);
    }
}
