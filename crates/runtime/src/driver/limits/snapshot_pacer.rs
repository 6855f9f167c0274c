//! Limits the rate at which this node sends snapshots (`cluster balance --move-rate`).
//!
//! The chunks of all lanes wait in one queue. It holds no chunk twice, and so at most the window of
//! each snapshot.
//!
//! If a shard's log was cut while its snapshot was sent, another one follows. That one is not
//! delayed, or the move of a busy shard might never end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use atoll_base::{LogIndex, NodeId, ShardId};
use atoll_replica::{ChunkEnd, PeerBody, PeerMessage};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::mutex::lock;

/// No snapshot waits longer for its next chunk, whatever the rate:
/// a receiver may start over after ten seconds.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Time that went unused is made up for up to this long, because timers fire late.
const BURST: Duration = Duration::from_millis(50);
/// A snapshot counts as a repetition for this long after the end of the one before.
const REPEAT_WITHIN: Duration = Duration::from_secs(600);

/// The chunks that wait for their turn.
#[derive(Default)]
pub struct SnapshotPacer {
    /// Bytes per second; 0: no limit.
    pub(crate) rate: AtomicU64,
    /// Writers wait for a snapshot, so the limit would harm them.
    pub(crate) is_suspended: AtomicBool,
    pub sent_bytes: AtomicU64,
    queue: Mutex<VecDeque<(Instant, NodeId, PeerMessage)>>,
    added: Notify,
    /// The index of the last snapshot that was delayed to its end, and when that was.
    ended: Mutex<BTreeMap<(NodeId, ShardId), (LogIndex, Instant)>>,
}

impl SnapshotPacer {
    /// Takes the chunks that must wait out of `messages`. Those of the catalog never do.
    pub(crate) fn hold(&self, to: NodeId, messages: &mut Vec<PeerMessage>) {
        let bytes: u64 = messages.iter().filter_map(chunk_bytes).sum();
        if bytes == 0 {
            return;
        }
        let is_limited = self.rate.load(Relaxed) > 0 && !self.is_suspended.load(Relaxed);
        let waits = |it: &mut PeerMessage| {
            is_limited
                && it.shard != ShardId::SYSTEM
                && chunk_bytes(it).is_some()
                && !self.repeats(to, it)
        };
        for chunk in messages.extract_if(.., waits) {
            let mut queue = lock(&self.queue);
            if !queue.iter().any(|it| it.1 == to && it.2.is_same_chunk(&chunk)) {
                queue.push_back((Instant::now(), to, chunk));
            }
            self.added.notify_one();
        }
        self.sent_bytes.fetch_add(messages.iter().filter_map(chunk_bytes).sum(), Relaxed);
    }

    /// Whether the chunk's snapshot follows one that was delayed. Notes the ends of those.
    fn repeats(&self, to: NodeId, chunk: &PeerMessage) -> bool {
        let PeerBody::SnapshotChunk { index, end, .. } = chunk.body else { return false };
        let mut ended = lock(&self.ended);
        ended.retain(|_, (_, at)| at.elapsed() < REPEAT_WITHIN);
        let repeats = ended.get(&(to, chunk.shard)).is_some_and(|(last, _)| *last < index);
        if end == ChunkEnd::Last && !repeats {
            ended.insert((to, chunk.shard), (index, Instant::now()));
        }
        repeats
    }

    /// The number of snapshots that have a chunk in the queue.
    pub fn waiting(&self) -> usize {
        lock(&self.queue).iter().map(|it| (it.1, it.2.shard)).collect::<BTreeSet<_>>().len()
    }

    /// Takes the chunk that has waited longest. The others of its snapshot wait from now on, so
    /// snapshots take turns whatever their windows.
    fn take_next(&self) -> Option<(Instant, NodeId, PeerMessage)> {
        let mut queue = lock(&self.queue);
        let at = (0..queue.len()).min_by_key(|at| queue[*at].0)?;
        let (next, now) = (queue.remove(at)?, Instant::now());
        let same = queue.iter_mut().filter(|it| (it.1, it.2.shard) == (next.1, next.2.shard));
        same.for_each(|it| it.0 = now);
        Some(next)
    }

    /// Passes the chunks to `send`, until it is aborted.
    pub(crate) async fn run(&self, mut send: impl FnMut(NodeId, PeerMessage)) {
        let mut free_at = Instant::now();
        loop {
            let first = lock(&self.queue).iter().map(|(queued_at, ..)| *queued_at).min();
            let Some(queued_at) = first else {
                self.added.notified().await;
                continue;
            };
            tokio::time::sleep_until(free_at.min(queued_at + WAIT_MAX)).await;
            let Some((_, to, chunk)) = self.take_next() else { continue };
            let (bytes, now) = (chunk_bytes(&chunk).unwrap_or(0), Instant::now());
            let micros = (bytes * 1_000_000).checked_div(self.rate.load(Relaxed)).unwrap_or(0);
            let began = free_at.max(now.checked_sub(BURST).unwrap_or(now));
            free_at = (began + Duration::from_micros(micros)).min(now + WAIT_MAX);
            self.sent_bytes.fetch_add(bytes, Relaxed);
            send(to, chunk);
        }
    }
}

fn chunk_bytes(message: &PeerMessage) -> Option<u64> {
    message.chunk_bytes().map(|bytes| bytes as u64)
}

#[cfg(test)]
mod tests {
    use atoll_base::{Epoch, Term};

    use super::*;

    fn chunk(shard: u64) -> PeerMessage {
        let (index, term, data) = (LogIndex(1), Term(1), vec![0; 1 << 20].into());
        let body =
            PeerBody::SnapshotChunk { index, term, chunk: 0, data, crc32c: 0, end: ChunkEnd::Last };
        PeerMessage { shard: ShardId(shard), epoch: Epoch(1), body }
    }

    #[tokio::test(start_paused = true)]
    async fn windows_of_several_snapshots_do_not_raise_the_rate() {
        let (pacer, mut sent) = (SnapshotPacer::default(), Vec::new());
        pacer.rate.store(1 << 20, Relaxed);
        for number in 0..32 {
            let mut next = chunk(2 + number / 8);
            let PeerBody::SnapshotChunk { chunk, .. } = &mut next.body else { unreachable!() };
            *chunk = number;
            pacer.hold(NodeId(2), &mut vec![next]);
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        let run = pacer.run(|_, it| sent.push(it.shard.0));
        assert!(tokio::time::timeout(Duration::from_millis(7500), run).await.is_err());
        assert_eq!(sent, [2, 3, 4, 5, 2, 3, 4, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_leave_at_the_rate_and_before_their_receivers_give_up() {
        let (pacer, start, mut sent) = (SnapshotPacer::default(), Instant::now(), Vec::new());
        let mut messages: Vec<_> = [1, 2, 3, 3, 4, 5, 6].map(chunk).into();
        pacer.hold(NodeId(2), &mut messages);
        assert_eq!(messages.len(), 7, "there is no limit");
        pacer.rate.store(512 << 10, Relaxed);
        pacer.hold(NodeId(2), &mut messages);
        assert_eq!((messages.len(), pacer.waiting()), (1, 5));
        let run = pacer.run(|_, it| sent.push((it.shard.0, start.elapsed().as_secs())));
        assert!(tokio::time::timeout(2 * WAIT_MAX, run).await.is_err());
        assert_eq!(sent, [(2, 0), (3, 2), (4, 4), (5, 5), (6, 5)]);
        assert_eq!(pacer.sent_bytes.load(Relaxed), 13 << 20);
        let mut later = vec![chunk(2)];
        let PeerBody::SnapshotChunk { index, .. } = &mut later[0].body else { unreachable!() };
        *index = LogIndex(9);
        pacer.hold(NodeId(2), &mut later);
        assert_eq!(later.len(), 1, "a repeated snapshot is not delayed");
    }
}
