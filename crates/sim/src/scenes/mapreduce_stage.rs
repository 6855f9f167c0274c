//! A stage with the model of jobs: two workers, and the shard that has the keys of their job.

use atoll_base::NodeId;
use atoll_cluster::mapreduce::Task;
use atoll_cluster::mapreduce::plan::Outcome;

use super::step::{Message, Run, Stage, State, Step};
use crate::models::mapreduce::MapReduceBug;
use crate::models::mapreduce::scripted::ScriptedRun;

/// The participant that has the job's keys.
pub(super) const STORE: &str = "store";
const WORKERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

pub(super) struct MapReduceStage {
    job: ScriptedRun,
    stopped: Option<NodeId>,
    messages: Vec<Message>,
    steps: Vec<Step>,
}

impl MapReduceStage {
    /// Submits a job with two map tasks and one reduce task.
    pub(super) fn new(bug: Option<MapReduceBug>) -> Self {
        let job = ScriptedRun::submit(WORKERS.len(), bug);
        Self { job, stopped: None, messages: Vec::new(), steps: Vec::new() }
    }

    /// A worker claims the task that the scheduler chooses for it.
    pub(super) fn claim(&mut self, node: u64) {
        let task = self.job.claim(NodeId(node));
        self.messages.push(Message::new(
            &name(NodeId(node)),
            STORE,
            format!("claims {}", words(task)),
        ));
    }

    /// A worker runs its task, and records how that has ended.
    pub(super) fn run_task(&mut self, node: u64) {
        let (worker, (task, inputs, outcome)) =
            (name(NodeId(node)), self.job.run_task(NodeId(node)));
        for input in inputs.iter().filter(|it| it.node != NodeId(node)) {
            let text = format!("asks for the output of {}", words(input.task));
            let is_lost = !self.job.outputs_on(input.node).contains(&input.task);
            self.messages
                .push(Message { is_lost, ..Message::new(&worker, &name(input.node), text) });
        }
        let lost =
            inputs.iter().find(|it| matches!(outcome, Outcome::InputLost(n) if n == it.attempt));
        let text = match lost {
            Some(input) => format!("reports that the output of {} is lost", words(input.task)),
            None => format!("records that {} is done", words(task)),
        };
        self.messages.push(Message::new(&worker, STORE, text));
    }

    /// A worker fails for good, with the files on its disk.
    pub(super) fn stop(&mut self, node: u64) {
        self.stopped = Some(NodeId(node));
        self.job.lose_node(NodeId(node));
    }

    pub(super) fn finish(self) -> Run {
        Run { steps: self.steps, violations: self.job.violations }
    }

    fn store_facts(&self) -> Vec<String> {
        let job = self.job.state();
        if let Some(output) = self.job.output() {
            let parts = output.iter().map(|it| format!("the result has map task {}", it.map));
            return [format!("phase: {}", job.record.phase)].into_iter().chain(parts).collect();
        }
        let describe = |task| match (job.result(task), job.claims_of(task).next()) {
            (Some(result), _) => format!("{}: done on node {}", words(task), result.node),
            (None, Some(_)) => format!("{}: claimed", words(task)),
            (None, None) => format!("{}: open", words(task)),
        };
        (0..job.record.maps).map(Task::Map).chain([Task::Reduce(0)]).map(describe).collect()
    }
}

impl Stage for MapReduceStage {
    fn take_messages(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.messages)
    }

    fn states(&mut self) -> Vec<State> {
        let worker = |node| {
            let role = if self.stopped == Some(node) { "stopped" } else { "worker" };
            let running = self.job.running(node).map(|it| format!("runs {}", words(it)));
            let outputs = self.job.outputs_on(node).into_iter();
            let outputs = outputs.map(|it| format!("has the output of {}", words(it)));
            State::new(&name(node), role, &Vec::from_iter(outputs.chain(running)))
        };
        vec![worker(WORKERS[0]), State::new(STORE, "", &self.store_facts()), worker(WORKERS[1])]
    }

    fn steps(&mut self) -> &mut Vec<Step> {
        &mut self.steps
    }
}

fn name(node: NodeId) -> String {
    format!("node {node}")
}

fn words(task: Task) -> String {
    match task {
        Task::Map(number) => format!("map task {number}"),
        Task::Reduce(_) => "the reduce task".to_owned(),
        Task::Collect | Task::Publish => "the publishing task".to_owned(),
    }
}
