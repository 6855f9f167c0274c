//! The pending calls of a connection, in a slab. A call id has the slot index in its lower 32 bits
//! and the slot's generation in the upper 32.

use std::sync::Arc;

use atoll_base::{Failure, Happened, ShardId};
use atoll_cluster::ResponseBody;
use atoll_cluster::routing::LeaderSearch;
use atoll_wire::v1::StageTimes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::watch::WatchFeed;

/// The slot index of calls whose response is ignored.
const UNATTENDED: u32 = u32::MAX;

/// What a caller receives.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are responses")]
pub(super) enum Notice {
    Response(Result<ResponseBody, Failure>, StageTimes),
    /// The call is slow, and its response will arrive here. This saves a timer per call.
    Slow(oneshot::Receiver<Notice>),
}

/// The receiver of the responses to one call id.
#[derive(Debug)]
pub(super) enum Slot {
    /// A single response.
    Call {
        deadline: Instant,
        sent: bool,
        /// Set by the first sweep.
        slow_at: Option<Instant>,
        tx: oneshot::Sender<Notice>,
    },
    /// A stream of responses, ended by a failure.
    Watch { feed: Arc<WatchFeed>, shard: ShardId },
}

impl Slot {
    /// Delivers the final response.
    pub(super) fn finish(self, response: Result<ResponseBody, Failure>) {
        self.finish_with(response, StageTimes::default());
    }

    /// As `finish`, with the times that the node has reported.
    pub(super) fn finish_with(self, response: Result<ResponseBody, Failure>, stages: StageTimes) {
        match self {
            // The caller may be gone.
            Self::Call { tx, .. } => drop(tx.send(Notice::Response(response, stages))),
            Self::Watch { feed, .. } => _ = feed.push(response),
        }
    }

    /// Whether the request may have had an effect.
    pub(super) fn happened(&self) -> Happened {
        match self {
            Self::Call { sent: true, .. } => Happened::Maybe,
            Self::Call { sent: false, .. } | Self::Watch { .. } => Happened::No,
        }
    }
}

#[derive(Debug)]
struct Entry {
    generation: u32,
    slot: Option<Slot>,
}

/// The slab.
#[derive(Debug, Default)]
pub(super) struct Slots {
    entries: Vec<Entry>,
    free: Vec<u32>,
    calls: usize,
    unattended: u32,
}

impl Slots {
    /// The number of pending calls, excluding watches.
    pub(super) fn calls(&self) -> usize {
        self.calls
    }

    /// Inserts a slot and returns its call id.
    pub(super) fn insert(&mut self, slot: Slot) -> u64 {
        self.calls += usize::from(matches!(slot, Slot::Call { .. }));
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(Entry { generation: 0, slot: None });
            u32::try_from(self.entries.len() - 1)
                .expect("calls in flight are bounded far below 2^32")
        });
        let entry = &mut self.entries[index as usize];
        entry.generation = entry.generation.wrapping_add(1);
        entry.slot = Some(slot);
        u64::from(entry.generation) << 32 | u64::from(index)
    }

    /// Returns an id for a call whose response is ignored.
    pub(super) fn unattended(&mut self) -> u64 {
        self.unattended = self.unattended.wrapping_add(1);
        u64::from(self.unattended) << 32 | u64::from(UNATTENDED)
    }

    fn entry(&mut self, id: u64) -> Option<&mut Entry> {
        let entry = self.entries.get_mut((id & u64::from(u32::MAX)) as usize)?;
        (u64::from(entry.generation) == id >> 32).then_some(entry)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Slot> {
        self.entry(id)?.slot.as_mut()
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Slot> {
        let slot = self.entry(id)?.slot.take()?;
        self.free.push((id & u64::from(u32::MAX)) as u32);
        self.calls -= usize::from(matches!(slot, Slot::Call { .. }));
        Some(slot)
    }

    /// Marks the call as sent. Returns false if it was cancelled or timed out.
    pub(super) fn mark_sent(&mut self, id: u64) -> bool {
        if id & u64::from(u32::MAX) == u64::from(UNATTENDED) {
            return true;
        }
        match self.get_mut(id) {
            Some(Slot::Call { sent, .. }) => {
                *sent = true;
                true
            }
            Some(Slot::Watch { .. }) => true,
            None => false,
        }
    }

    /// Takes the calls whose deadline is not after `now`.
    pub(super) fn take_overdue(&mut self, now: Instant) -> Vec<Slot> {
        if self.calls == 0 {
            return Vec::new();
        }
        self.take_if(|slot| matches!(slot, Slot::Call { deadline, .. } if *deadline <= now))
    }

    /// Sends each slow call one notice.
    pub(super) fn notify_slow(&mut self, now: Instant) {
        for slot in self.entries.iter_mut().filter_map(|entry| entry.slot.as_mut()) {
            if let Slot::Call { deadline, slow_at, tx, .. } = slot
                && *slow_at.get_or_insert(now + LeaderSearch::SLOW_AFTER) <= now
            {
                *slow_at = Some(*deadline);
                let (sender, receiver) = oneshot::channel();
                let _ = std::mem::replace(tx, sender).send(Notice::Slow(receiver));
            }
        }
    }

    /// The buffers and shards of the watches, except that of the catalog, which every client has.
    pub(super) fn watches(&self) -> impl Iterator<Item = (&WatchFeed, ShardId)> {
        self.entries.iter().filter_map(|entry| match &entry.slot {
            Some(Slot::Watch { feed, shard }) if *shard != ShardId::SYSTEM => {
                Some((&**feed, *shard))
            }
            _ => None,
        })
    }

    pub(super) fn take_all(&mut self) -> Vec<Slot> {
        self.take_if(|_| true)
    }

    fn take_if(&mut self, condition: impl Fn(&Slot) -> bool) -> Vec<Slot> {
        let mut taken = Vec::new();
        for (index, entry) in self.entries.iter_mut().enumerate() {
            let Some(slot) = entry.slot.take_if(|slot| condition(slot)) else { continue };
            self.calls -= usize::from(matches!(slot, Slot::Call { .. }));
            self.free.push(index as u32);
            taken.push(slot);
        }
        taken
    }
}
