//! Routes responses to the callers on this node.
//!
//! Every connection and in-process caller has a bounded queue. A lane pushes one batch per caller
//! and turn. A caller whose queue is full is disconnected: waiting would let one slow reader stall
//! a lane, and responses must not be dropped silently.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use atoll_cluster::{CallerId, ShardResponse};
use atoll_wire::v1::StageTimes;
use tokio::sync::mpsc;

use crate::shares::{CallerMemory, ResponseMemory};

/// Responses for one caller.
#[derive(Debug)]
pub struct Batch {
    /// The responses.
    pub answers: Vec<ShardResponse>,
    /// When they left their lane.
    pub left_at: Instant,
    /// Holds their share of the memory for responses.
    pub memory: ResponseMemory,
    /// The times of the responses that were delayed, in the order of their ids.
    pub stages: Vec<StageTimes>,
}

impl Batch {
    /// Stamps the batch with the current time.
    pub fn now(answers: Vec<ShardResponse>) -> Self {
        Self {
            answers,
            left_at: Instant::now(),
            memory: ResponseMemory::default(),
            stages: Vec::new(),
        }
    }

    /// The time that the request with this id has spent in each stage.
    pub fn stages_of(&self, id: u64) -> StageTimes {
        let found = self.stages.binary_search_by_key(&id, |it| it.id);
        found.map(|at| self.stages[at]).unwrap_or_default()
    }
}

/// The registered callers.
#[derive(Debug)]
pub(crate) struct ResponseRouter {
    queues: RwLock<HashMap<CallerId, Queue>>,
    next: AtomicU64,
    batches_max: usize,
}

#[derive(Debug)]
struct Queue {
    sender: mpsc::Sender<Batch>,
    memory: Arc<CallerMemory>,
}

/// A caller with both ends of its queue. The gateway uses the sender for its own rejections.
pub struct Attached {
    /// The caller's id.
    pub origin: CallerId,
    /// Adds responses to the queue.
    pub sender: mpsc::Sender<Batch>,
    /// Takes responses from the queue.
    pub answers: mpsc::Receiver<Batch>,
    /// Counts the responses in the queue.
    pub memory: Arc<CallerMemory>,
}

impl ResponseRouter {
    /// Each caller's queue holds `batches_max` batches.
    pub(crate) fn new(batches_max: usize) -> Self {
        Self { queues: RwLock::default(), next: AtomicU64::new(1), batches_max }
    }

    /// Registers a caller.
    pub(crate) fn attach(&self) -> Attached {
        let origin = CallerId(self.next.fetch_add(1, Relaxed));
        let (sender, answers) = mpsc::channel(self.batches_max);
        let mut queues = self.queues.write().unwrap_or_else(PoisonError::into_inner);
        let memory = Arc::<CallerMemory>::default();
        queues.insert(origin, Queue { sender: sender.clone(), memory: memory.clone() });
        Attached { origin, sender, answers, memory }
    }

    /// Unregisters a caller. Returns whether it was registered.
    pub(crate) fn detach(&self, origin: CallerId) -> bool {
        let mut queues = self.queues.write().unwrap_or_else(PoisonError::into_inner);
        queues.remove(&origin).is_some()
    }

    /// The number of callers.
    pub(crate) fn len(&self) -> usize {
        self.queues.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Unregisters all callers, which closes their connections.
    pub(crate) fn disconnect_all(&self) {
        self.queues.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Delivers a turn's responses in order. Returns the callers disconnected for a full queue.
    pub(crate) fn route(
        &self,
        answers: &mut Vec<ShardResponse>,
        mut stages: Vec<(CallerId, StageTimes)>,
    ) -> Vec<CallerId> {
        let Some(first) = answers.first().map(|a| a.origin) else { return Vec::new() };
        stages.sort_unstable_by_key(|(origin, it)| (*origin, it.id));
        let mut slow = Vec::new();
        let left_at = Instant::now();
        {
            let queues = self.queues.read().unwrap_or_else(PoisonError::into_inner);
            let mut send = |origin: CallerId, mut batch: Vec<ShardResponse>| {
                let Some(queue) = queues.get(&origin) else { return };
                let memory = ResponseMemory::admit(&mut batch, &queue.memory);
                let own = stages[stages.partition_point(|it| it.0 < origin)..].iter();
                let stages = own.take_while(|it| it.0 == origin).map(|it| it.1).collect();
                if let Err(mpsc::error::TrySendError::Full(_)) =
                    queue.sender.try_send(Batch { answers: batch, left_at, memory, stages })
                {
                    slow.push(origin);
                }
            };
            if answers.iter().all(|a| a.origin == first) {
                send(first, std::mem::take(answers));
            } else {
                let mut batches: BTreeMap<CallerId, Vec<ShardResponse>> = BTreeMap::new();
                for answer in answers.drain(..) {
                    batches.entry(answer.origin).or_default().push(answer);
                }
                for (origin, batch) in batches {
                    send(origin, batch);
                }
            }
        }
        for origin in &slow {
            tracing::warn!(
                origin = origin.0,
                limit = self.batches_max,
                "disconnecting a client that does not read its responses"
            );
            self.detach(*origin);
        }
        slow
    }
}

#[cfg(test)]
mod tests {
    use atoll_cluster::ResponseBody;

    use super::*;

    fn answer(origin: CallerId, id: u64) -> ShardResponse {
        ShardResponse { origin, id, body: Ok(ResponseBody::Transferred), place: None }
    }

    #[test]
    fn responses_keep_order_and_slow_callers_disconnect() {
        let origins = ResponseRouter::new(2);
        let (mut a, b) = (origins.attach(), origins.attach());
        drop(b.sender);
        let (one, two) = (a.origin, b.origin);
        for turn in 0..3 {
            let mut answers = vec![
                answer(one, turn),
                answer(two, turn),
                answer(one, turn + 10),
                answer(CallerId(99), 1),
            ];
            let slow = origins.route(&mut answers, Vec::new());
            assert_eq!(slow, if turn == 2 { vec![two] } else { vec![] });
            let ids: Vec<u64> =
                a.answers.try_recv().unwrap().answers.iter().map(|x| x.id).collect();
            assert_eq!(ids, [turn, turn + 10]);
        }
        assert_eq!(origins.len(), 1);
        let mut answers = b.answers;
        assert!(answers.try_recv().is_ok() && answers.try_recv().is_ok());
        assert_eq!(answers.try_recv().unwrap_err(), mpsc::error::TryRecvError::Disconnected);
    }
}
