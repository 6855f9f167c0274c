//! A node fails after its map task is done, and takes the task's output with it.

use super::mapreduce_stage::{MapReduceStage, STORE};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage, Step};
use crate::models::mapreduce::MapReduceBug;

pub(super) const SCENE: Scene = Scene {
    name: "lost-map-task",
    title: "The output of a map task is lost",
    safeguard: "A task that can't read the output of a map task has that task run again, \
                instead of going on without it. This run has Atoll's scheduler and a model of \
                the workers, which do not report the loss if you remove the safeguard.",
    code: Excerpt {
        path: "crates/cluster/src/mapreduce/plan.rs",
        first: "/// Records how the attempt with claim `number` ended",
        last: "Outcome::Cancelled => release(),",
        decides: "Outcome::InputLost(attempt) => redo(",
    },
    checker: "jobs",
    property: "the result has the output of each map task exactly once",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let mut stage = MapReduceStage::new(safeguard.bug(MapReduceBug::LostInputIgnored));
    stage.claim(1);
    stage.claim(2);
    stage.step(
        "A job has two map tasks and a reduce task, which are keys in the store. Each \
         node claims a map task.",
        |it| it.has("node 1", "runs map task 0") && it.has("node 2", "runs map task 1"),
    );

    stage.run_task(1);
    stage.run_task(2);
    stage.step(
        "Each node writes its output to its own disk. The store records only where it is.",
        |it| {
            it.has("node 1", "has the output of map task 0")
                && it.has(STORE, "map task 0: done on node 1")
        },
    );

    stage.stop(1);
    stage.step(
        "Node 1 fails, and its output is gone. The store still lists its task as done.",
        |it| it.is("node 1", "stopped") && it.has(STORE, "map task 0: done on node 1"),
    );

    stage.claim(2);
    stage.run_task(2);
    let is_unread = |it: &Step| it.lost("node 2", "node 1", "asks for the output of map task 0");
    if safeguard == Safeguard::Removed {
        stage.step(
            "Node 2 runs the reduce task, and can't fetch the output of node 1. It goes on \
             without it.",
            |it| is_unread(it) && it.has(STORE, "the reduce task: done on node 2"),
        );
    } else {
        stage.step(
            "Node 2 runs the reduce task, and can't fetch the output of node 1. It reports \
             that, and map task 0 is open again.",
            |it| is_unread(it) && it.has(STORE, "map task 0: open"),
        );
        stage.claim(2);
        stage.run_task(2);
        stage.step("A task depends only on its input, so node 2 simply runs it again.", |it| {
            it.has(STORE, "map task 0: done on node 2")
        });
        stage.claim(2);
        stage.run_task(2);
        stage.step("The reduce task runs again, and now has both outputs.", |it| {
            it.has(STORE, "the reduce task: done on node 2")
        });
    }

    stage.claim(2);
    stage.run_task(2);
    let has_map = |it: &Step, map| it.has(STORE, &format!("the result has map task {map}"));
    match safeguard {
        Safeguard::Kept => stage
            .step("Node 2 publishes the complete result.", |it| has_map(it, 0) && has_map(it, 1)),
        Safeguard::Removed => stage.step(
            "The job reports success, but half of its input is missing from the result.",
            |it| it.has(STORE, "phase: done") && !has_map(it, 0),
        ),
    }
    stage.finish()
}
