//! The input queues of a node's lanes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use atoll_base::{Code, Failure, LaneId, NodeId, ShardId};
use atoll_cluster::{CallerId, Descriptor, ShardRequest};
use atoll_node::Input;
use atoll_replica::PeerMessage;
use atoll_transport::link::Links;

use super::mailbox::{Mailbox, Refused, Urgency};
use crate::driver::threads::scheduler::Scheduler;
use crate::mutex::lock;

/// What a lane does: nothing, a turn, or a turn that the health monitor has already seen.
const IDLE: u8 = 0;
const IN_TURN: u8 = 1;
const SEEN_IN_TURN: u8 = 2;

/// The input queues of all lanes of a node.
pub struct Lanes {
    boxes: Vec<Arc<Scheduler>>,
    /// The nodes that share a shard with each lane.
    partners: Mutex<Vec<BTreeSet<NodeId>>>,
    activities: Vec<AtomicU8>,
}

impl Lanes {
    /// Creates `count` queues, each for `queue_max` requests or messages.
    pub(crate) fn new(count: u16, queue_max: usize) -> Self {
        let boxes: Vec<_> = (0..count.max(1)).map(|_| Scheduler::new(queue_max)).collect();
        let activities = boxes.iter().map(|_| AtomicU8::new(IDLE)).collect();
        Self { partners: Mutex::new(vec![BTreeSet::new(); boxes.len()]), activities, boxes }
    }

    /// Runs a turn of a lane, so that [`Self::has_blocked_lane`] sees it.
    pub(crate) fn during_turn<T>(&self, lane: LaneId, turn: impl FnOnce() -> T) -> T {
        let activity = &self.activities[usize::from(lane.0)];
        activity.store(IN_TURN, Relaxed);
        let result = turn();
        activity.store(IDLE, Relaxed);
        result
    }

    /// Whether a lane is still in the turn in which it was at the last call.
    pub(crate) fn has_blocked_lane(&self) -> bool {
        let see = |it: &AtomicU8| it.compare_exchange(IN_TURN, SEEN_IN_TURN, Relaxed, Relaxed);
        self.activities.iter().filter(|it| see(it) == Err(SEEN_IN_TURN)).count() > 0
    }

    /// Records the partners of one lane, and gives those of all lanes to the links.
    pub(crate) fn on_partners(&self, lane: LaneId, nodes: BTreeSet<NodeId>, links: &Links) {
        let mut partners = lock(&self.partners);
        partners[usize::from(lane.0)] = nodes;
        // Under the lock, so that an older set can't follow it.
        links.set_partners(partners.iter().flatten().copied().collect());
    }

    pub(crate) fn count(&self) -> u16 {
        self.boxes.len() as u16
    }

    /// The lane that owns this shard.
    pub(crate) fn lane_of(&self, shard: ShardId) -> LaneId {
        LaneId((shard.0 % self.boxes.len() as u64) as u16)
    }

    /// The queue of one lane.
    pub(crate) fn mailbox(&self, lane: LaneId) -> &Mailbox<Input> {
        &self.scheduler(lane).mailbox
    }

    pub(crate) fn scheduler(&self, lane: LaneId) -> &Arc<Scheduler> {
        &self.boxes[usize::from(lane.0)]
    }

    /// The lane of `items`, if all have the same.
    fn only_lane<T>(&self, items: &[T], shard: impl Fn(&T) -> ShardId) -> Option<LaneId> {
        let mut lanes = items.iter().map(|it| self.lane_of(shard(it)));
        lanes.next().filter(|first| lanes.all(|lane| lane == *first))
    }

    /// Splits `items` by lane and keeps their order: one push per lane.
    fn split<T>(&self, items: Vec<T>, shard: impl Fn(&T) -> ShardId) -> Vec<(LaneId, Vec<T>)> {
        if items.is_empty() {
            return Vec::new();
        }
        let mut lanes: Vec<(LaneId, Vec<T>)> =
            (0..self.count()).map(|lane| (LaneId(lane), Vec::new())).collect();
        for item in items {
            lanes[usize::from(self.lane_of(shard(&item)).0)].1.push(item);
        }
        lanes.retain(|(_, items)| !items.is_empty());
        lanes
    }

    /// Enqueues all requests for their lanes, or none.
    ///
    /// # Errors
    /// `Overloaded` when a lane's queue is full, `ShuttingDown` when the node stops.
    pub(crate) fn submit(&self, requests: Vec<ShardRequest>) -> Result<(), Failure> {
        if let Some(lane) = self.only_lane(&requests, |r| r.shard) {
            // Common case: with one lane, a single bounded push is atomic.
            let weight = requests.len();
            let pushed =
                self.scheduler(lane).submit(Input::Requests(requests), weight, Urgency::Normal);
            return pushed.map_err(|refused| refusal(lane, refused));
        }
        let parts = self.split(requests, |r| r.shard);
        for (lane, part) in &parts {
            let refused = self.mailbox(*lane).would_refuse(part.len());
            if let Some(refused) = refused {
                return Err(refusal(*lane, refused));
            }
        }
        for (lane, part) in parts {
            // Capacity was just checked. Slightly exceeding it is better than a partial batch.
            self.mailbox(lane).push(Input::Requests(part));
        }
        Ok(())
    }

    /// Enqueues an [`Input::RefusedUnlessRepeated`]. Fails as [`Self::submit`] does.
    pub(crate) fn submit_refused(
        &self,
        request: ShardRequest,
        failure: Failure,
    ) -> Result<(), Failure> {
        let lane = self.lane_of(request.shard);
        let input = Input::RefusedUnlessRepeated(Box::new((request, failure)));
        self.scheduler(lane).submit(input, 1, Urgency::Normal).map_err(|it| refusal(lane, it))
    }

    /// Enqueues without a capacity check. The caller must bound these requests.
    pub(crate) fn submit_always(&self, requests: Vec<ShardRequest>) {
        for (lane, part) in self.split(requests, |r| r.shard) {
            self.mailbox(lane).push(Input::Requests(part));
        }
    }

    /// Enqueues a peer's messages. Returns how many were dropped at full queues.
    pub(crate) fn deliver(&self, from: NodeId, messages: Vec<PeerMessage>) -> usize {
        let deliver = |(lane, messages): (LaneId, Vec<PeerMessage>)| {
            let weight = messages.len();
            let input = Input::Peer { from, messages };
            self.scheduler(lane).submit(input, weight, Urgency::Urgent).map_or(weight, |()| 0)
        };
        match self.only_lane(&messages, |m| m.shard) {
            Some(lane) => deliver((lane, messages)),
            None => self.split(messages, |m| m.shard).into_iter().map(deliver).sum(),
        }
    }

    /// Sends an input to every lane.
    pub(crate) fn broadcast(&self, input: impl Fn() -> Input) {
        for lane in &self.boxes {
            lane.mailbox.push(input());
        }
    }

    /// Sends shard descriptors to every lane.
    pub(crate) fn describe(&self, descriptors: &[Descriptor]) {
        self.broadcast(|| Input::Catalog(descriptors.to_vec()));
    }

    /// Notifies every lane that a caller disconnected.
    pub(crate) fn caller_gone(&self, origin: CallerId) {
        self.broadcast(|| Input::CallerGone(origin));
    }

    /// Wakes every lane without an input, so that it checks its request flags.
    pub(crate) fn nudge(&self) {
        self.boxes.iter().for_each(|lane| lane.mailbox.nudge());
    }

    /// Rejects further inputs. Lanes exit after draining their queues.
    pub(crate) fn close(&self) {
        self.boxes.iter().for_each(|lane| lane.mailbox.close());
    }
}

fn refusal(lane: LaneId, refused: Refused) -> Failure {
    match refused {
        Refused::Full { waiting, limit } => Failure::new(
            Code::Overloaded,
            format!(
                "request rejected: {waiting} inputs wait for lane {lane}, the limit is {limit}"
            ),
        ),
        Refused::Closed => Failure::new(Code::ShuttingDown, "call refused: this node is stopping"),
    }
}
