//! A write buffer that many tasks share for one connection.
//!
//! A publisher appends messages to the buffers of many connections and then writes each buffer
//! inline, without blocking ([`Outbox::flush`]), so a small write wakes no other task. The task
//! that owns the connection writes the remainder ([`Outbox::carry`]).
//!
//! Invariants:
//! - One task writes at a time, and a partial write is finished first, so bytes stay in order.
//! - The caller that gets [`Appended::First`] flushes soon; others rely on it.

use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

use crate::budget::{Budget, Held, Holder, Share};
use crate::shared_stream::SharedStream;

/// A buffer up to this size is exempt from the node-wide limit.
const FREE_BYTES: usize = 64 << 10;
/// Maximum capacity of an empty buffer kept for reuse.
const SPARE_BYTES_MAX: usize = 256 << 10;

/// Limits on buffered bytes.
#[derive(Clone, Copy, Debug)]
pub struct OutboxLimits {
    /// Bytes for one connection.
    pub one_bytes_max: usize,
    /// Bytes for all together; buffers below 64 KiB don't count.
    pub all_bytes_max: usize,
}

impl Default for OutboxLimits {
    fn default() -> Self {
        Self { one_bytes_max: 32 << 20, all_bytes_max: crate::memory::scaled(256 << 20) }
    }
}

/// Accounts for the bytes in all outboxes of a node.
#[derive(Debug)]
pub struct Buffered {
    one_bytes_max: usize,
    bytes: Arc<Budget>,
}

impl Default for Buffered {
    fn default() -> Self {
        Self::new(OutboxLimits::default())
    }
}

impl Buffered {
    /// Starts with a total of zero.
    #[must_use]
    pub fn new(limits: OutboxLimits) -> Self {
        let bytes = Arc::new(Budget::new(limits.all_bytes_max));
        Self { one_bytes_max: limits.one_bytes_max, bytes }
    }

    /// Returns the total bytes in buffers above 64 KiB.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.total()
    }

    /// Whether a buffer of `held` bytes may take `size` more.
    #[must_use]
    pub fn fits(&self, counted: &Held, held: usize, size: usize) -> bool {
        let held = held + size;
        let fits_share = || {
            let share = counted.share();
            share.own + size <= self.limit_of(share)
        };
        held <= self.one_bytes_max && (held <= FREE_BYTES || fits_share())
    }

    /// Returns the fill level of a buffer that holds `bytes`, or that of its share if it is higher.
    #[must_use]
    pub fn fill(&self, counted: &Held, bytes: usize) -> Fill {
        let of_buffer = Fill::of(bytes, self.one_bytes_max);
        if bytes <= FREE_BYTES {
            return of_buffer;
        }
        let share = counted.share();
        of_buffer.max(Fill::of(share.own, self.limit_of(share)))
    }

    /// A user gets at most half, because a tenth is less than one connection may need.
    fn limit_of(&self, share: Share) -> usize {
        match share.holder {
            Holder::Rest => share.limit(),
            _ => share.limit().min(self.bytes.limit() / 2),
        }
    }

    /// Updates the totals for a buffer that now holds `bytes`. It counts only after [`Self::assign`].
    pub fn hold(&self, counted: &mut Held, bytes: usize) {
        counted.resize(if bytes > FREE_BYTES { bytes } else { 0 });
    }

    /// Counts a buffer against the share of this user from now on, or against no share.
    pub fn assign(&self, counted: &mut Held, user: Option<&str>) {
        *counted = Held::new(self.bytes.clone(), counted.amount());
        counted.add_holder(Holder::user(user));
    }
}

/// The result of an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Appended {
    /// Buffered; the caller must flush.
    First,
    /// Buffered after other bytes, and flushed with them.
    Behind,
    /// The buffer is full: nothing was appended.
    Full,
    /// There is no connection: nothing was appended.
    Closed,
}

/// How full a buffer is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fill {
    /// Below three quarters.
    Low,
    /// Writers should slow down.
    High,
    /// Full.
    Full,
}

impl Fill {
    fn of(bytes: usize, limit: usize) -> Self {
        if bytes >= limit {
            Self::Full
        } else if bytes >= limit / 4 * 3 {
            Self::High
        } else {
            Self::Low
        }
    }
}

/// A bounded buffer and the connection that drains it.
#[derive(Debug)]
pub struct Outbox {
    all: Arc<Buffered>,
    state: Mutex<State>,
    /// Notified when a full buffer has space again, or its connection ended.
    has_space: Notify,
}

#[derive(Debug, Default)]
struct State {
    connection: Option<Arc<SharedStream>>,
    waiting: Vec<u8>,
    /// A partly written buffer, and the number of bytes sent.
    unsent: (Vec<u8>, usize),
    /// An empty buffer, kept for reuse.
    spare: Vec<u8>,
    /// Size of the write in progress, which excludes other writers.
    writing: Option<usize>,
    held: Held,
    is_flush_due: bool,
    /// A publisher waits for space.
    is_awaited: bool,
    /// Wakes the task that owns the connection while it is idle.
    owner: Option<Waker>,
}

/// The data of one write. On drop, the unwritten remainder returns to the front of the outbox.
struct Chunk<'a> {
    outbox: &'a Outbox,
    connection: Arc<SharedStream>,
    bytes: Vec<u8>,
    sent: usize,
}

impl Outbox {
    /// An outbox without a connection.
    #[must_use]
    pub fn new(all: Arc<Buffered>) -> Self {
        let mut state = State::default();
        all.assign(&mut state.held, None);
        Self { all, state: Mutex::new(state), has_space: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Attaches a connection; `first` is written before any other bytes.
    pub fn connected(&self, connection: Arc<SharedStream>, first: Vec<u8>) {
        let mut state = self.lock();
        state.waiting = first;
        state.connection = Some(connection);
        state.is_flush_due = false;
        state.wake_owner();
    }

    /// Detaches the connection and drops the buffered bytes.
    pub fn disconnected(&self) {
        let mut state = self.lock();
        state.connection = None;
        (state.waiting, state.unsent, state.writing) = (Vec::new(), (Vec::new(), 0), None);
        state.is_flush_due = false;
        state.count(&self.all);
        drop(state);
        self.has_space.notify_waiters();
    }

    /// Appends about `size` bytes, if they fit.
    pub fn append(&self, size: usize, write: impl FnOnce(&mut Vec<u8>)) -> Appended {
        let mut state = self.lock();
        if !self.all.fits(&state.held, state.bytes(), size) {
            return if state.connection.is_some() { Appended::Full } else { Appended::Closed };
        }
        state.append(write)
    }

    /// Appends regardless of limits. For small writes, or callers that then await
    /// [`Self::has_space`].
    pub fn append_always(&self, write: impl FnOnce(&mut Vec<u8>)) -> Appended {
        self.lock().append(write)
    }

    /// Returns the bytes that the socket has not accepted yet.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.lock().bytes()
    }

    /// Counts the buffer against the share of this user from now on, or against no share.
    pub fn assign(&self, user: Option<&str>) {
        self.all.assign(&mut self.lock().held, user);
    }

    /// Returns the fill level that the buffer would have with so many bytes.
    #[must_use]
    pub fn fill_at(&self, bytes: usize) -> Fill {
        self.all.fill(&self.lock().held, bytes)
    }

    /// Writes as many buffered bytes as the socket accepts. Never blocks.
    pub fn flush(&self) -> Fill {
        let mut state = self.lock();
        state.is_flush_due = false;
        if let Some(mut chunk) = self.take_chunk(&mut state) {
            drop(state);
            // The task that owns the connection will get the same error and handle it.
            chunk.sent += chunk.connection.try_write(chunk.rest()).unwrap_or(0);
            drop(chunk);
            state = self.lock();
        }
        state.count(&self.all);
        self.all.fill(&state.held, state.bytes())
    }

    /// Takes the next bytes to write, unless a write is in progress.
    fn take_chunk(&self, state: &mut State) -> Option<Chunk<'_>> {
        let connection = state.connection.clone().filter(|_| state.writing.is_none())?;
        let (bytes, sent) = state.take_next()?;
        state.writing = Some(bytes.len() - sent);
        Some(Chunk { outbox: self, connection, bytes, sent })
    }

    /// Ready when the buffer is not full, or has no connection. Cancel safe: yes.
    pub async fn has_space(&self) {
        loop {
            let notified = self.has_space.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !self.is_awaited() {
                return;
            }
            notified.await;
        }
    }

    /// Whether the buffer is full; then `has_space` is notified when that changes.
    fn is_awaited(&self) -> bool {
        let mut state = self.lock();
        let is_full = state.bytes() >= self.all.one_bytes_max;
        state.is_awaited = is_full && state.connection.is_some();
        state.is_awaited
    }

    /// Writes what [`Self::flush`] leaves, until the connection breaks. For the one task that owns
    /// the connection.
    pub async fn carry(&self) -> io::Error {
        loop {
            let chunk = poll_fn(|cx| self.poll_chunk(cx)).await;
            if let Err(error) = Self::write(chunk).await {
                return error;
            }
        }
    }

    /// Writes all buffered bytes. The task that owns the connection calls it before closing.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn drain(&self) -> io::Result<()> {
        loop {
            let chunk = self.take_chunk(&mut self.lock());
            let Some(chunk) = chunk else { return Ok(()) };
            Self::write(chunk).await?;
        }
    }

    async fn write(mut chunk: Chunk<'_>) -> io::Result<()> {
        while !chunk.rest().is_empty() {
            consume_budget().await;
            match chunk.connection.try_write(chunk.rest()) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => {
                    chunk.sent += sent;
                    chunk.outbox.lock().writing = Some(chunk.rest().len());
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    chunk.connection.writable().await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn poll_chunk(&self, cx: &Context<'_>) -> Poll<Chunk<'_>> {
        let mut state = self.lock();
        // If a flush is due, leave the write to the publisher.
        if !state.is_flush_due
            && let Some(chunk) = self.take_chunk(&mut state)
        {
            return Poll::Ready(chunk);
        }
        state.owner = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.disconnected();
    }
}

impl State {
    fn bytes(&self) -> usize {
        self.waiting.len() + self.unsent.0.len() - self.unsent.1 + self.writing.unwrap_or(0)
    }

    fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Appended {
        if self.connection.is_none() {
            return Appended::Closed;
        }
        write(&mut self.waiting);
        if std::mem::replace(&mut self.is_flush_due, true) {
            Appended::Behind
        } else {
            Appended::First
        }
    }

    /// Takes the remainder of the last write, or else the buffered bytes.
    fn take_next(&mut self) -> Option<(Vec<u8>, usize)> {
        if !self.unsent.0.is_empty() {
            return Some(std::mem::take(&mut self.unsent));
        }
        let spare = std::mem::take(&mut self.spare);
        let waiting = std::mem::replace(&mut self.waiting, spare);
        Some((waiting, 0)).filter(|(bytes, _)| !bytes.is_empty())
    }

    /// Updates the node-wide total.
    fn count(&mut self, all: &Buffered) {
        let bytes = self.bytes();
        all.hold(&mut self.held, bytes);
    }

    fn wake_owner(&mut self) {
        if let Some(owner) = self.owner.take() {
            owner.wake();
        }
    }
}

impl Chunk<'_> {
    fn rest(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }
}

impl Drop for Chunk<'_> {
    fn drop(&mut self) {
        let outbox = self.outbox;
        let mut state = outbox.lock();
        let is_current = |current| Arc::ptr_eq(current, &self.connection);
        if !state.connection.as_ref().is_some_and(is_current) {
            return;
        }
        state.writing = None;
        let mut bytes = std::mem::take(&mut self.bytes);
        if self.sent < bytes.len() {
            state.unsent = (bytes, self.sent);
        } else if bytes.capacity() <= SPARE_BYTES_MAX {
            bytes.clear();
            state.spare = bytes;
        }
        state.count(&outbox.all);
        if !state.unsent.0.is_empty() || (!state.waiting.is_empty() && !state.is_flush_due) {
            state.wake_owner();
        }
        if std::mem::take(&mut state.is_awaited) {
            drop(state);
            outbox.has_space.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests;
