//! Decides in which order a node's lanes send shards to replicas that catch up.
//!
//! * **CATCH-UP-2** A node sends one large shard at a time to each other node, and a few small ones
//!   beside it. The shard with the fewest copies is next, and of those the smallest.

mod audit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{NodeId, Time, injected_bug};
use atoll_cluster::Catalog;

use crate::catch_ups::{Receiver, Transfer};
use crate::health::CatchUpLoad;
use crate::knobs;
use crate::lane::Lane;

/// A node does bulk work if it sends or receives [`knobs::bulk_bytes`] within this time.
const BULK_WINDOW: Duration = Duration::from_secs(2);
/// The engine goes on writing them for about this long.
const BULK_LASTS: Duration = Duration::from_secs(5);

/// The transfers of all lanes of a node, which share this.
#[derive(Default, Debug)]
pub struct CatchUpQueue {
    transfers: BTreeMap<Receiver, Transfer>,
    /// The start of the current window, and the bytes since.
    window: (Time, u64),
    bulk_until: Time,
}

impl CatchUpQueue {
    /// Takes the transfers of a lane, and lets it begin those whose turn has come. Call this after
    /// each turn if [`Lane::needs_catch_up_queue`], before [`Lane::next_deadline`].
    pub fn exchange(&mut self, lane: &mut Lane) {
        let now = lane.turn.now;
        self.count(lane.turn.catch_ups.begin_exchange(now), now);
        let own = &lane.turn.catch_ups.transfers;
        self.transfers.retain(|receiver, _| !lane.owns(receiver.0));
        self.transfers.extend(own);
        // Each lane comes to the same choice, and begins its own part of it.
        for receiver in self.next(lane.turn.config.limits.catch_up_bytes, now) {
            if let Some(transfer) = lane.turn.catch_ups.transfers.get_mut(&receiver) {
                transfer.admit(now);
                self.transfers.insert(receiver, *transfer);
                lane.on_admitted(receiver);
            }
        }
    }

    /// What the node's health monitor needs to know.
    #[must_use]
    pub fn load(&self, now: Time, catalog: &Catalog) -> CatchUpLoad {
        // CATCH-UP-3. The shards that wait behind a running transfer need their logs too.
        let all = || self.transfers.iter().map(|((_, node), it)| (*node, it));
        let running = all().filter(|(_, it)| it.makes_progress(now));
        let mut nodes: BTreeSet<NodeId> = running.map(|(node, _)| node).collect();
        nodes.retain(|node| self.must_catch_up(*node, now, catalog));
        let awaited = all().filter(|(node, it)| nodes.contains(node) && it.is_alive(now));
        let log_pressure = awaited.map(|(_, it)| it.lag.log_pressure).max();
        let log_pressure = log_pressure.filter(|_| !injected_bug!(WritersOutrunReceiver));
        CatchUpLoad { log_pressure: log_pressure.unwrap_or(0), is_bulk: now < self.bulk_until }
    }

    /// Whether a limit on the rate of snapshots would slow writers down, or keep a shard without a quorum.
    #[must_use]
    pub fn delays_writers(&self, now: Time, catalog: &Catalog) -> bool {
        let blocks =
            |it: &Transfer| it.lag.needs_snapshot && it.lag.blocks_quorum && it.is_running(now);
        self.transfers.values().any(blocks) || self.load(now, catalog).log_pressure > 0
    }

    /// Read replicas may stay behind. But their transfers must end if the node also lacks another shard,
    /// which may wait behind them.
    fn must_catch_up(&self, node: NodeId, now: Time, catalog: &Catalog) -> bool {
        let mut alive =
            self.transfers.iter().filter(|((_, to), it)| *to == node && it.is_alive(now));
        alive.any(|((shard, _), _)| !catalog.is_read_replica(*shard, node))
            || injected_bug!(LearnerSlowsWriters)
    }

    fn count(&mut self, bytes: u64, now: Time) {
        if now.since(self.window.0) > BULK_WINDOW {
            self.window = (now, 0);
        }
        self.window.1 += bytes;
        if self.window.1 >= knobs::bulk_bytes() {
            self.bulk_until = now.after(BULK_LASTS);
        }
    }

    /// The waiting transfers that may begin. A large one becomes small before its end, so the link is
    /// not idle between two.
    fn next(&self, bytes_max: u64, now: Time) -> Vec<Receiver> {
        // A shard counts as large until it is measured.
        let bytes = |it: &Transfer| it.lag.left_bytes.unwrap_or(bytes_max + 1);
        let is_waiting = |it: &Transfer| it.lag.is_ready && !it.is_admitted();
        let mut order: Vec<_> =
            self.transfers.iter().filter(|(_, it)| it.is_running(now) || is_waiting(it)).collect();
        order.sort_by_key(|(_, it)| (!it.is_admitted(), it.lag.copies, bytes(it)));
        let (mut running, mut next) = (BTreeMap::<(NodeId, bool), u64>::new(), Vec::new());
        for (receiver, transfer) in order {
            let is_large = bytes(transfer) > bytes_max;
            let sum = running.entry((receiver.1, is_large)).or_default();
            match (transfer.is_admitted(), *sum < bytes_max) {
                (true, _) => {}
                (false, true) => next.push(*receiver),
                (false, false) => {
                    atoll_base::cov_mark!("a replica waited for its turn to catch up")
                }
            }
            *sum += bytes(transfer);
        }
        next
    }
}

impl Lane {
    /// Whether to call [`CatchUpQueue::exchange`] now.
    #[must_use]
    pub fn needs_catch_up_queue(&self) -> bool {
        self.turn.catch_ups.exchange_at.is_some_and(|at| at <= self.turn.now)
    }

    fn on_admitted(&mut self, (shard, _): Receiver) {
        self.guarded(shard, |replica, _| replica.lagging.review_soon());
        self.leaderless.guarded(shard, &mut self.turn, |_, _| {});
        self.work_left = true;
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::ShardId;

    use super::*;
    use crate::catch_ups::Lag;

    /// Shards from 0 on wait for a node, each with its copies and bytes.
    fn queue(shards: &[(u64, usize, u64)]) -> CatchUpQueue {
        let mut queue = CatchUpQueue::default();
        for (shard, &(node, copies, bytes)) in (0..).zip(shards) {
            queue.transfers.entry((ShardId(shard), NodeId(node))).or_default().lag =
                Lag { copies, left_bytes: Some(bytes), is_ready: true, ..Lag::default() };
        }
        queue
    }

    fn admit(queue: &mut CatchUpQueue, ms: u64) -> Vec<u64> {
        let now = Time::from_millis(ms);
        let next = queue.next(100, now);
        next.iter().for_each(|it| queue.transfers.get_mut(it).unwrap().admit(now));
        next.iter().map(|(shard, _)| shard.0).collect()
    }

    #[test]
    fn shard_with_the_fewest_copies_is_first_and_a_stalled_one_gives_way() {
        let mut queue = queue(&[(3, 2, 300), (3, 2, 200), (3, 1, 900)]);
        let order = [0, 1_000, 2_000, 4_000].map(|ms| admit(&mut queue, ms));
        assert_eq!(order, [vec![2], vec![], vec![1], vec![0]]);
    }

    #[test]
    fn stalled_or_silent_voter_is_no_reason_to_wait_for_its_node() {
        let mut queue = queue(&[(3, 2, 300), (4, 2, 300)]);
        queue.transfers.last_entry().unwrap().get_mut().lag.is_ready = false;
        admit(&mut queue, 0);
        let must_catch_up =
            |node, ms| queue.must_catch_up(NodeId(node), Time::from_millis(ms), &Catalog::new());
        assert!(must_catch_up(3, 1_000));
        assert!(!must_catch_up(3, 10_000));
        assert!(!must_catch_up(4, 1_000));
    }

    #[test]
    fn small_shards_and_other_nodes_do_not_wait_for_a_large_shard() {
        let mut queue = queue(&[(3, 1, 900), (3, 2, 50), (3, 2, 60), (3, 2, 70), (4, 2, 900)]);
        assert_eq!(admit(&mut queue, 0), [0, 1, 2, 4]);
    }
}
