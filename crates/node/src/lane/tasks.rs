//! Takes the results of tasks (`offload`), and opens the child of a large split through one.

use atoll_cluster::Descriptor;

use super::state::Opening;
use crate::lane::Lane;
use crate::offload::TaskResult;
use crate::records;
use crate::strict::replica::not_leader;

impl Lane {
    pub(super) fn on_task_done(&mut self, result: TaskResult) {
        let shard = result.shard;
        if let Some(caller) = self.turn.tasks.take_reader(&result) {
            // The view of a dropped keyspace may have lost its keys (ENGINE-4).
            let is_here = self.replicas.contains_key(&shard);
            let response =
                if is_here { result.into_response() } else { Err(not_leader(shard, None)) };
            return self.turn.answers.push(caller.answer(response));
        }
        let Some(opening) = self.opening.get_mut(&shard) else {
            self.guarded(shard, |replica, _| replica.task.as_mut().map(|it| it.finish(result)));
            return;
        };
        opening.task.finish(result);
        if !opening.task.is_running() {
            for descriptor in std::mem::take(&mut opening.descriptors) {
                self.describe(descriptor);
            }
            self.opening.remove(&shard);
        }
    }

    /// Starts to open the state that a split has left for this shard, if it is large. Returns whether
    /// the descriptor waits for that.
    pub(super) fn start_opening(&mut self, descriptor: &Descriptor) -> bool {
        let shard = descriptor.shard;
        if !self.opening.contains_key(&shard)
            && let Ok(Some(held)) = records::held(self.turn.engine.as_ref(), shard)
            && let Some(task) = self.turn.open_if_large(shard, held.keyspace, held.range)
        {
            self.opening.insert(shard, Opening { task, descriptors: vec![descriptor.clone()] });
            return true;
        }
        false
    }

    /// Keeps a descriptor of a shard that is being opened. Returns whether it is one.
    pub(super) fn waits_for_opening(&mut self, descriptor: &Descriptor) -> bool {
        let opening = self.opening.get_mut(&descriptor.shard).filter(|it| it.task.is_running());
        let Some(Opening { descriptors, .. }) = opening else { return false };
        if descriptors.last().is_none_or(|last| last.epoch < descriptor.epoch) {
            descriptors.push(descriptor.clone());
        }
        true
    }
}
