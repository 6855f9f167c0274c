//! The chunks of a snapshot that are in flight, for all protocols.
//!
//! A receiver pulls the first chunk that it lacks, which acknowledges all before it, and repeats
//! that pull while nothing arrives. The sender responds with as many chunks as its window allows.
//! So either side works with a build that has one chunk in flight.
//!
//! The window starts with one chunk. It follows twice the number that the link delivers in its
//! shortest round trip, as in BBR (Cardwell et al., 2016), so it stays small on a local network and
//! on a slow link. A repeated pull causes a retransmission only after a timeout, which follows the
//! measured time of a chunk and doubles (RFC 6298).
//!
//! - **REGION-5** A snapshot finishes on any link that is faster than the shard's writes, which
//!   CATCH-UP-3 slows down if needed (`log_hold`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_base::{Time, injected_bug};
use bytes::Bytes;

use crate::knobs;

/// A receiver repeats its pull after this time.
pub(crate) const PULL_INTERVAL: Duration = Duration::from_millis(500);
/// Below [`PULL_INTERVAL`], so that on a fast link the first repeated pull is served.
const TIMEOUT_MIN: Duration = Duration::from_millis(400);
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// An encoded chunk. `P` is a position in the snapshot.
#[derive(Clone)]
pub(crate) struct WindowChunk<P> {
    pub(crate) at: P,
    pub(crate) data: Bytes,
    /// `None` in the last chunk.
    pub(crate) next: Option<P>,
}

struct Sent<P> {
    chunk: WindowChunk<P>,
    at: Time,
    /// The chunks in flight at that time, with this one.
    in_flight: usize,
    is_resent: bool,
}

/// The sender's side.
pub(crate) struct SendWindow<P> {
    unacknowledged: VecDeque<Sent<P>>,
    /// Where the next chunk is read; `None` after the last one.
    unread: Option<P>,
    /// How many of the unacknowledged chunks were sent since the last timeout.
    in_flight: usize,
    size: usize,
    fastest: Duration,
    timeout: Duration,
    /// The last acknowledgement or timeout.
    waiting_since: Time,
    /// The last acknowledgement, or the start.
    pub(crate) progress_at: Time,
    /// Bytes of all chunks so far, without retransmissions.
    pub(crate) sent_bytes: u64,
}

/// The receiver's side: chunks that have overtaken a missing one.
pub(crate) struct EarlyChunks<P, C>(BTreeMap<P, (C, usize)>);

impl<P: Clone + Ord> SendWindow<P> {
    pub(crate) fn new(start: P, now: Time) -> Self {
        Self {
            unacknowledged: VecDeque::new(),
            unread: Some(start),
            in_flight: 0,
            size: 1,
            fastest: Duration::MAX,
            timeout: TIMEOUT_MIN,
            waiting_since: now,
            progress_at: now,
            sent_bytes: 0,
        }
    }

    /// Whether the receiver has acknowledged the chunk at this position.
    pub(crate) fn is_past(&self, at: &P) -> bool {
        let first = self.unacknowledged.front().map(|it| &it.chunk.at).or(self.unread.as_ref());
        first.is_some_and(|first| at < first)
    }

    pub(crate) fn acknowledged_bytes(&self) -> u64 {
        self.sent_bytes - self.unacknowledged_bytes() as u64
    }

    fn unacknowledged_bytes(&self) -> usize {
        self.unacknowledged.iter().map(|it| it.chunk.data.len()).sum()
    }

    /// Whether the last chunk was sent.
    pub(crate) fn has_sent_all(&self) -> bool {
        self.unread.is_none()
    }

    /// Takes a pull. Returns false, without effect, if its chunk is neither in flight nor the next.
    pub(crate) fn on_pull(&mut self, at: &P, now: Time) -> bool {
        let positions = self.unacknowledged.iter().map(|it| &it.chunk.at);
        let Some(count) = positions.chain(&self.unread).position(|it| it == at) else {
            return false;
        };
        let newest = self.unacknowledged.drain(..count).next_back();
        if let Some(newest) = newest {
            self.in_flight = self.in_flight.saturating_sub(count);
            self.measure(&newest, count, now);
        } else if self.in_flight == 0 {
            self.progress_at = now;
        } else if now.since(self.waiting_since) >= self.timeout_of_first() {
            (self.in_flight, self.size) = (0, 1);
            self.timeout = TIMEOUT_MAX.min(self.timeout * 2);
        } else {
            return true;
        }
        self.waiting_since = now;
        true
    }

    /// A small chunk is cheap to repeat. A receiver may refuse the head of a snapshot for long.
    fn timeout_of_first(&self) -> Duration {
        match self.unacknowledged.front() {
            Some(it) if it.chunk.data.len() < knobs::small_chunk_bytes() => {
                self.timeout.min(2 * TIMEOUT_MIN)
            }
            _ => self.timeout,
        }
    }

    /// Adapts size and timeout to the acknowledgement of `count` chunks.
    fn measure(&mut self, newest: &Sent<P>, count: usize, now: Time) {
        let took = now.since(newest.at);
        let waited = now.since(std::mem::replace(&mut self.progress_at, now));
        let timeout = if newest.is_resent {
            // It is unknown which copy has arrived, so the timeout can only grow.
            (waited * 3).clamp(self.timeout, self.timeout * 4)
        } else {
            self.fastest = self.fastest.min(took);
            took * 3
        };
        self.timeout = timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        if injected_bug!(ChunkTimeoutFixed) {
            self.timeout = TIMEOUT_MIN;
        }
        let wanted = 2 * newest.in_flight as u128 * self.fastest.min(took).as_nanos();
        let largest = knobs::window_chunks_max().min(self.size + count) as u128;
        let wanted = if took.is_zero() { largest } else { wanted.div_ceil(took.as_nanos()) };
        self.size = wanted.clamp(1, largest) as usize;
    }

    /// The chunks to send after a pull. `read` returns the one at a position.
    pub(crate) fn fill(
        &mut self,
        now: Time,
        mut read: impl FnMut(P) -> Result<WindowChunk<P>, String>,
    ) -> Result<Vec<WindowChunk<P>>, String> {
        let mut chunks = Vec::new();
        while self.in_flight < self.size && chunks.len() < knobs::chunks_per_pull() {
            let in_flight = self.in_flight + 1;
            if let Some(sent) = self.unacknowledged.get_mut(self.in_flight) {
                atoll_base::cov_mark!("a snapshot chunk was sent again");
                (sent.at, sent.in_flight, sent.is_resent) = (now, in_flight, true);
                chunks.push(sent.chunk.clone());
            } else {
                let bytes = self.unacknowledged_bytes();
                let Some(at) = self.unread.clone().filter(|_| bytes < knobs::window_bytes_max())
                else {
                    break;
                };
                let chunk = read(at)?;
                self.unread.clone_from(&chunk.next);
                self.sent_bytes += chunk.data.len() as u64;
                chunks.push(chunk.clone());
                self.unacknowledged.push_back(Sent { chunk, at: now, in_flight, is_resent: false });
            }
            self.in_flight = in_flight;
        }
        Ok(chunks)
    }
}

impl<P: Ord, C> EarlyChunks<P, C> {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Keeps a chunk of this many bytes, unless a whole window is here.
    pub(crate) fn keep(&mut self, at: P, chunk: C, bytes: usize) {
        let held: usize = self.0.values().map(|(_, bytes)| bytes).sum();
        if self.0.len() < knobs::window_chunks_max() && held < knobs::window_bytes_max() {
            atoll_base::cov_mark!("a snapshot chunk overtook another one");
            self.0.insert(at, (chunk, bytes));
        }
    }

    pub(crate) fn take(&mut self, at: &P) -> Option<C> {
        self.0.remove(at).map(|(chunk, _)| chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The chunks of 256 KiB that are sent for a pull at this millisecond.
    fn pull(window: &mut SendWindow<u64>, at: u64, ms: u64) -> Vec<u64> {
        static DATA: [u8; 256 << 10] = [0; 256 << 10];
        let read = |at| Ok(WindowChunk { at, data: Bytes::from_static(&DATA), next: Some(at + 1) });
        assert!(window.on_pull(&at, Time::from_millis(ms)));
        window.fill(Time::from_millis(ms), read).unwrap().iter().map(|it| it.at).collect()
    }

    #[test]
    fn window_nearly_doubles_in_each_round_trip_up_to_its_limit() {
        let (mut window, mut pulls, mut sizes) = (SendWindow::new(0, Time::ZERO), vec![0], vec![]);
        for round in 0..8 {
            let sent = pulls.iter().flat_map(|at| pull(&mut window, *at, round * 100));
            pulls = sent.map(|at| at + 1).collect();
            sizes.push(pulls.len());
        }
        assert_eq!(sizes, [1, 2, 3, 5, 9, 17, 32, 32]);
        assert!(window.is_past(&0) && !window.on_pull(&0, Time::ZERO));
        assert!(!window.is_past(&1000) && !window.on_pull(&1000, Time::ZERO));
    }

    #[test]
    fn repeated_pulls_are_served_after_a_timeout_that_doubles() {
        let mut window = SendWindow::new(0, Time::ZERO);
        assert_eq!(pull(&mut window, 0, 0), [0]);
        assert_eq!(pull(&mut window, 1, 300), [1, 2]);
        let pulls = (800..8000).step_by(500);
        let served: Vec<_> = pulls.filter(|ms| pull(&mut window, 1, *ms) == [1]).collect();
        assert_eq!(served, [1300, 3300, 7300]);
        // Chunk 2 had arrived before chunk 1.
        assert_eq!(pull(&mut window, 3, 7600), [3]);
    }
}
