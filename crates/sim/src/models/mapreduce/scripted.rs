//! The model of jobs without random faults, for a script that tells each node when to act.

use atoll_base::NodeId;
use atoll_cluster::mapreduce::plan::Outcome;
use atoll_cluster::mapreduce::{MapReduceRecord, MapReduceState, ResultLocation, Task};
use atoll_job::Job;

use super::{MapReduceBug, Node, World, random_job};
use crate::check::Violation;
use crate::check::mapreduce::MapOutput;
use crate::world::index;

/// A node needs a lease, and may begin the next phase, before it claims a task.
const TURNS_MAX: usize = 8;

pub(crate) struct ScriptedRun {
    world: World,
    /// What the checker has found. The job goes on after a violation.
    pub(crate) violations: Vec<Violation>,
}

impl ScriptedRun {
    /// Submits a job with a map task for each node, and one reduce task.
    pub(crate) fn submit(nodes: usize, bug: Option<MapReduceBug>) -> Self {
        let mut world = World::new(1, bug);
        world.faults_until = 0;
        world.nodes = (0..nodes).map(|_| Node::default()).collect();
        let record = MapReduceRecord {
            job: Job::new("sort").parts(1),
            staging: "/shared".into(),
            maps: nodes as u32,
            is_map_only: false,
            ..random_job(&mut world.rng)
        };
        let violations = Vec::from_iter(world.submit(record).err());
        Self { world, violations }
    }

    /// Lets a node act until it has claimed a task.
    pub(crate) fn claim(&mut self, node: NodeId) -> Task {
        let at = index(node);
        for _ in 0..TURNS_MAX {
            self.world.step += 1;
            self.world.watch(at, usize::MAX);
            let checked = self.world.choose(at).and_then(|()| self.world.deliver(at));
            self.violations.extend(checked.err());
            if let Some(task) = self.running(node) {
                return task;
            }
        }
        panic!("node {node} finds no task in {:?}", self.state());
    }

    /// Runs a node's task and records its end. Also returns the results that it was to read.
    pub(crate) fn run_task(&mut self, node: NodeId) -> (Task, Vec<ResultLocation>, Outcome) {
        let at = index(node);
        let attempt = self.world.nodes[at].running.pop().expect("the node has claimed a task");
        let outcome = self.world.run_task(at, &attempt);
        let ended = (attempt.claim.0, attempt.inputs.clone(), outcome.clone());
        self.world.nodes[at].ended = Some((attempt, outcome));
        self.world.watch(at, usize::MAX);
        self.world.record_end(at);
        self.violations.extend(self.world.deliver(at).err());
        ended
    }

    /// A node crashes, its lease ends, and its files are gone.
    pub(crate) fn lose_node(&mut self, node: NodeId) {
        self.world.crash(index(node));
        self.world.files.retain(|_, (_, at, _)| *at != index(node));
        for op in std::mem::take(&mut self.world.delayed) {
            self.violations.extend(self.world.apply(op).err());
        }
    }

    pub(crate) fn state(&self) -> &MapReduceState {
        self.world.job()
    }

    pub(crate) fn running(&self, node: NodeId) -> Option<Task> {
        self.world.nodes[index(node)].running.first().map(|it| it.claim.0)
    }

    /// The tasks whose output a node has written.
    pub(crate) fn outputs_on(&self, node: NodeId) -> Vec<Task> {
        let files = self.world.files.values().filter(|(_, at, _)| *at == index(node));
        files.map(|(task, ..)| *task).collect()
    }

    /// The published result.
    pub(crate) fn output(&self) -> Option<&[MapOutput]> {
        self.world.output.as_deref()
    }
}
