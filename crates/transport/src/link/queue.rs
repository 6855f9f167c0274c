//! The send queue of one peer connection.
//!
//! A sender writes to the connection inline, without blocking, which for a single message is faster
//! than waking another thread. Large batches and the remainder of a partial write are left to the
//! task that owns the connection.
//!
//! Invariant: there is one writer at a time, and a partly written frame is finished before the next
//! one, so frames stay intact and in order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use atoll_replica::PeerMessage;
use atoll_wire::peer::{self, encode};
use atoll_wire::peer_v1::{PeerFrame, Vitals};
use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until};

use super::PeerSink;
use super::generations::Generations;
use super::stats::{LinkStats, add};
use crate::shared_stream::SharedStream;

/// Messages kept while there is no connection: enough for an election to begin, too few to be
/// stale.
const DOWN_MESSAGES_MAX: usize = 64;
/// Maximum bytes that a sender writes inline; the owner task writes larger batches.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Frames with messages carry the node's vitals at most this often. Every keepalive does.
const VITALS_INTERVAL: Duration = Duration::from_millis(50);
/// A frame that leaves slowly is reported at most this often.
const LONG_FRAME_INTERVAL: Duration = Duration::from_millis(50);

/// Bounds of one queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueBounds {
    pub(super) messages_max: usize,
    pub(super) bytes_max: usize,
    pub(super) frame_bytes: usize,
    pub(super) message_bytes_max: usize,
}

/// A bounded queue for one peer, and the connection that drains it.
pub(super) struct Queue {
    bounds: QueueBounds,
    stats: Arc<LinkStats>,
    /// The source of the vitals, if the frames carry any.
    node: Option<(Arc<dyn PeerSink>, Arc<Generations>)>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    messages: VecDeque<PeerMessage>,
    bytes: usize,
    connection: Option<Connection>,
    /// Wakes the owner task while it is idle.
    owner: Option<Waker>,
}

/// The current connection and its write state.
#[derive(Debug)]
struct Connection {
    stream: Arc<SharedStream>,
    /// A write is in progress.
    is_writing: bool,
    /// The unwritten remainder of the last frame.
    unsent: Bytes,
    is_keepalive_due: bool,
    /// When messages were last written, or the connection was opened.
    used_at: Instant,
    /// When the last keepalive was due.
    keepalive_at: Instant,
    /// When messages were last written together with vitals.
    vitals_at: Instant,
}

/// The exclusive right to write, and the data to write.
struct PendingWrite {
    stream: Arc<SharedStream>,
    data: WriteData,
}

enum WriteData {
    Rest(Bytes),
    Messages { messages: Vec<PeerMessage>, has_vitals: bool },
    Keepalive,
}

impl Queue {
    pub(super) fn new(bounds: QueueBounds, stats: Arc<LinkStats>) -> Self {
        Self { bounds, stats, node: None, state: Mutex::default() }
    }

    /// Adds the vitals of this node to the frames.
    pub(super) fn with_vitals(
        self,
        node: Arc<dyn PeerSink>,
        generations: Arc<Generations>,
    ) -> Self {
        Self { node: Some((node, generations)), ..self }
    }

    pub(super) fn vitals(&self) -> Option<Vitals> {
        let (node, generations) = self.node.as_ref()?;
        Some(Vitals {
            generation: generations.own(),
            ..atoll_wire::vitals::encode(node.own_vitals()?)
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues the messages that fit and writes them inline if possible. Never blocks. Returns the
    /// size of the longest one that it has queued.
    pub(super) fn push(&self, messages: impl IntoIterator<Item = PeerMessage>) -> usize {
        let mut state = self.lock();
        let mut longest = 0;
        let (mut full, mut down, mut large) = (0, 0, 0);
        for message in messages {
            let bytes = peer::size_hint(&message);
            if bytes > self.bounds.message_bytes_max {
                large += 1;
                continue;
            }
            if state.connection.is_none() {
                if state.messages.len() >= DOWN_MESSAGES_MAX {
                    state.drop_oldest();
                    down += 1;
                }
            } else if state.messages.len() >= self.bounds.messages_max
                || (state.bytes + bytes > self.bounds.bytes_max && !state.messages.is_empty())
            {
                full += 1;
                continue;
            }
            longest = longest.max(bytes);
            state.bytes += bytes;
            state.messages.push_back(message);
        }
        add(&self.stats.dropped_full, full);
        add(&self.stats.dropped_down, down);
        add(&self.stats.dropped_too_large, large);
        if state.bytes <= INLINE_BYTES_MAX
            && let Some(next_write) = state.next_write(&self.bounds)
        {
            drop(state);
            let PendingWrite { stream, data } = next_write;
            let frame = self.frame(data);
            // The owner task will get the same error and handle it.
            let sent = stream.try_write(&frame).unwrap_or(0);
            state = self.lock();
            state.wrote(&stream, frame.slice(sent..));
        }
        let owner = state.owner_to_wake();
        drop(state);
        if let Some(owner) = owner {
            owner.wake();
        }
        longest
    }

    /// As `push`, without the snapshot chunks that are still queued.
    pub(super) fn push_chunks(&self, mut chunks: Vec<PeerMessage>) {
        let state = self.lock();
        chunks.retain(|chunk| !state.messages.iter().any(|queued| queued.is_same_chunk(chunk)));
        drop(state);
        self.push(chunks);
    }

    /// Encodes the data of a write.
    fn frame(&self, data: WriteData) -> Bytes {
        match data {
            WriteData::Rest(bytes) => bytes,
            WriteData::Keepalive => {
                framed(&PeerFrame { vitals: self.vitals(), ..PeerFrame::default() })
            }
            WriteData::Messages { messages, has_vitals } => {
                add(&self.stats.frames_sent, 1);
                add(&self.stats.messages_sent, messages.len());
                let messages = messages.into_iter().map(encode).collect();
                let vitals = if has_vitals { self.vitals() } else { None };
                framed(&PeerFrame { messages, vitals, ..PeerFrame::default() })
            }
        }
    }

    /// Attaches a connection; `first` is written before any message.
    pub(super) fn connected(&self, stream: Arc<SharedStream>, first: Bytes) {
        let now = Instant::now();
        self.lock().connection = Some(Connection {
            stream,
            is_writing: false,
            unsent: first,
            is_keepalive_due: false,
            used_at: now,
            keepalive_at: now,
            vitals_at: now,
        });
    }

    /// Detaches the connection and drops all but the newest few messages.
    pub(super) fn disconnected(&self) {
        let mut state = self.lock();
        state.connection = None;
        let mut dropped = 0;
        while state.messages.len() > DOWN_MESSAGES_MAX {
            state.drop_oldest();
            dropped += 1;
        }
        add(&self.stats.dropped_down, dropped);
    }

    /// Sends a frame without messages whenever the connection was idle for `interval`. Cancel safe: yes.
    pub(super) async fn keep_alive(&self, interval: Duration) -> ! {
        loop {
            let (due, owner) = {
                let mut state = self.lock();
                (state.queue_keepalive(interval), state.owner_to_wake())
            };
            owner.into_iter().for_each(Waker::wake);
            sleep_until(due).await;
        }
    }

    /// Detaches the connection once it has carried no message for `limit`. Cancel safe: yes.
    pub(super) async fn detach_when_unused(&self, limit: Duration) {
        loop {
            let due = {
                let mut state = self.lock();
                let is_drained = state.messages.is_empty();
                let Some(connection) = &state.connection else { return };
                let is_idle = is_drained && !connection.is_writing && connection.unsent.is_empty();
                let due = if is_idle { connection.used_at } else { Instant::now() } + limit;
                if due <= Instant::now() {
                    state.connection = None;
                    return;
                }
                due
            };
            sleep_until(due).await;
        }
    }

    /// Writes the data not written inline, until the connection breaks. Calls `on_long_frame` now and
    /// then while the peer takes a frame slowly (LINK-6).
    pub(super) async fn carry(&self, on_long_frame: impl Fn()) -> io::Error {
        loop {
            let PendingWrite { stream, data } = poll_fn(|cx| self.poll_next_write(cx)).await;
            let mut frame = self.frame(data);
            let mut waiting_since = None;
            while !frame.is_empty() {
                consume_budget().await;
                match stream.try_write(&frame) {
                    Ok(0) => return io::ErrorKind::WriteZero.into(),
                    Ok(sent) => frame.advance(sent),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        let since = waiting_since.get_or_insert_with(Instant::now);
                        if let Err(error) = stream.writable().await {
                            return error;
                        }
                        if since.elapsed() >= LONG_FRAME_INTERVAL {
                            *since = Instant::now();
                            on_long_frame();
                        }
                    }
                    Err(error) => return error,
                }
            }
            self.lock().wrote(&stream, frame);
        }
    }

    fn poll_next_write(&self, cx: &Context<'_>) -> Poll<PendingWrite> {
        let mut state = self.lock();
        if let Some(next_write) = state.next_write(&self.bounds) {
            return Poll::Ready(next_write);
        }
        state.owner = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Ready once a message is queued. Only for the owner task, while disconnected.
    pub(super) fn poll_waiting(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if !state.messages.is_empty() {
            return Poll::Ready(());
        }
        state.owner = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl State {
    fn drop_oldest(&mut self) {
        if let Some(message) = self.messages.pop_front() {
            self.bytes -= peer::size_hint(&message);
        }
    }

    /// Starts the next write, if there is data and no write is in progress.
    fn next_write(&mut self, bounds: &QueueBounds) -> Option<PendingWrite> {
        let connection = self.connection.as_mut().filter(|c| !c.is_writing)?;
        let is_keepalive_due = std::mem::take(&mut connection.is_keepalive_due);
        if connection.unsent.is_empty() && self.messages.is_empty() && !is_keepalive_due {
            return None;
        }
        connection.is_writing = true;
        let stream = connection.stream.clone();
        let rest = std::mem::take(&mut connection.unsent);
        if !rest.is_empty() {
            return Some(PendingWrite { stream, data: WriteData::Rest(rest) });
        }
        if self.messages.is_empty() {
            return Some(PendingWrite { stream, data: WriteData::Keepalive });
        }
        connection.used_at = Instant::now();
        let has_vitals = connection.used_at >= connection.vitals_at + VITALS_INTERVAL;
        if has_vitals {
            connection.vitals_at = connection.used_at;
        }
        let messages = self.take_frame(bounds.frame_bytes);
        Some(PendingWrite { stream, data: WriteData::Messages { messages, has_vitals } })
    }

    /// Ends a write to `stream` and stores its unwritten remainder.
    fn wrote(&mut self, stream: &Arc<SharedStream>, unsent: Bytes) {
        let connection = self.connection.as_mut().filter(|c| Arc::ptr_eq(&c.stream, stream));
        if let Some(connection) = connection {
            (connection.is_writing, connection.unsent) = (false, unsent);
        }
    }

    /// Asks for a keepalive if the link was idle for `interval`. Returns when to call again.
    fn queue_keepalive(&mut self, interval: Duration) -> Instant {
        let now = Instant::now();
        let Some(connection) = &mut self.connection else { return now + interval };
        let due = connection.used_at.max(connection.keepalive_at) + interval;
        if now < due {
            return due;
        }
        connection.keepalive_at = now;
        connection.is_keepalive_due = !connection.is_writing;
        now + interval
    }

    /// Returns the owner task's waker if data is pending and no write is in progress.
    fn owner_to_wake(&mut self) -> Option<Waker> {
        let has_work = match &self.connection {
            Some(c) if c.is_writing => false,
            Some(c) => !c.unsent.is_empty() || c.is_keepalive_due || !self.messages.is_empty(),
            None => !self.messages.is_empty(),
        };
        if has_work { self.owner.take() } else { None }
    }

    /// Takes from the front until a frame is full.
    fn take_frame(&mut self, frame_bytes: usize) -> Vec<PeerMessage> {
        let mut taken = 0;
        let mut bytes = 0;
        for message in &self.messages {
            let size = peer::size_hint(message);
            if taken > 0 && bytes + size > frame_bytes {
                break;
            }
            (taken, bytes) = (taken + 1, bytes + size);
        }
        self.bytes -= bytes;
        self.messages.drain(..taken).collect()
    }
}

/// Encodes a frame with its length prefix.
pub(super) fn framed(frame: &PeerFrame) -> Bytes {
    let length = frame.encoded_len();
    let mut bytes = Vec::with_capacity(4 + length);
    bytes.put_u32(u32::try_from(length).expect("messages are bounded far below 4 GiB"));
    // `encode` would compute the length again.
    frame.encode_raw(&mut bytes);
    bytes.into()
}
