//! Limits the bytes of clients' requests that a node holds, over all ports and connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use atoll_base::{Code, Failure};
use prometheus_client::metrics::counter::Counter;

use crate::diagnostics::Requester;
use crate::diagnostics::shares::{Holder, Shares};

/// Requests up to this size use [`Pool::Small`].
const SMALL_BYTES_MAX: usize = 16 << 10;
const POOLS: usize = 4;
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// An equal part of the budget. A call may need a stream and a session of another node, so with a
/// single pool two busy nodes would block each other.
#[derive(Clone, Copy, Debug)]
pub enum Pool {
    /// gRPC and HTTP calls until they are answered, and NATS messages while they arrive.
    Calls,
    /// Messages on gRPC streams, while they arrive.
    Streams,
    /// Requests of the client library, until they are answered.
    Sessions,
    /// Small requests of any kind, so that large ones don't block reads and keep-alives.
    Small,
}

/// The bytes in use.
#[derive(Debug)]
pub struct RequestBudget {
    used: [Arc<AtomicUsize>; POOLS],
    shares: [Arc<Shares>; POOLS],
    bytes_max: usize,
    message_bytes_max: usize,
    rejected: Counter,
}

/// Bytes that return to the budget when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    used: Arc<AtomicUsize>,
    bytes: usize,
    /// `None` within the first quarter of the pool.
    share: Option<Share>,
}

/// Whose shares a reservation counts against.
#[derive(Debug)]
struct Share {
    shares: Arc<Shares>,
    holders: Vec<Holder>,
    /// What was left of the pool, or of its overflow.
    free_bytes: usize,
    is_overflow: bool,
    /// Its connection and its user held nothing before.
    is_first_of_caller: bool,
}

impl RequestBudget {
    /// A message that has reserved its bytes must arrive within this time.
    pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates a budget of `bytes_max`, which counts its refusals in `rejected`.
    pub fn new(bytes_max: usize, message_bytes_max: usize, rejected: Counter) -> Self {
        let (used, shares) = Default::default();
        Self { used, shares, bytes_max, message_bytes_max, rejected }
    }

    /// Reserves bytes, or refuses the request as `Overloaded`. Only a request with a `requester` can
    /// use the overflow of its pool.
    pub fn reserve(
        &self,
        pool: Pool,
        bytes: usize,
        requester: Option<&Requester>,
    ) -> Result<Reservation, Failure> {
        // A larger message is refused before it is read.
        self.reserve_exact(pool, bytes.min(self.message_bytes_max), requester)
    }

    /// As [`Self::reserve`], for a text that is read even if it is larger than any message.
    pub fn reserve_exact(
        &self,
        pool: Pool,
        bytes: usize,
        requester: Option<&Requester>,
    ) -> Result<Reservation, Failure> {
        self.try_reserve(pool, bytes, self.bytes_max / POOLS, requester).ok_or_else(|| {
            self.rejected.inc();
            let text = format!(
                "request of {bytes} bytes refused: the node holds {} bytes of such requests, a \
                 quarter of request_memory_bytes",
                self.bytes_max / POOLS
            );
            Failure::new(Code::Overloaded, text)
        })
    }

    /// Counts a reservation in `pool` against the share of its keyspace, whose requests may wait for
    /// long, as for a shard without a majority. Fails with `Overloaded` if that share is used up.
    pub fn assign(
        &self,
        pool: Pool,
        reservation: &mut Reservation,
        keyspace: impl FnOnce() -> Option<String>,
    ) -> Result<(), Failure> {
        let bytes = reservation.bytes;
        let Some(share) = &mut reservation.share else { return Ok(()) };
        let Some(holder) = keyspace().map(Holder::Keyspace) else { return Ok(()) };
        // The client library retries, so it can be refused before its pool is full.
        let is_limited = share.is_overflow || matches!(pool, Pool::Sessions);
        // Otherwise one caller could lock all others out of its keyspace.
        let half_overflow = self.bytes_max / POOLS / 4;
        let is_exempt = share.is_first_of_caller && share.free_bytes > half_overflow + bytes;
        if is_limited && !is_exempt && share.is_used_up(&holder) {
            self.rejected.inc();
            let text = format!(
                "request of {bytes} bytes refused: its keyspace has its share of a quarter of \
                 request_memory_bytes"
            );
            return Err(Failure::new(Code::Overloaded, text));
        }
        share.add(holder, bytes);
        Ok(())
    }

    /// Waits until the bytes can be reserved in the first half of the pool or of its overflow. Callers
    /// that can wait may also keep their bytes for long, and must leave room for the others.
    /// Cancel safe: yes.
    pub async fn wait_for(
        &self,
        pool: Pool,
        bytes: usize,
        requester: Option<&Requester>,
    ) -> Reservation {
        let bytes = bytes.min(self.message_bytes_max);
        loop {
            match self.try_reserve(pool, bytes, self.bytes_max / POOLS / 2, requester) {
                Some(reservation) => return reservation,
                None => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    fn try_reserve(
        &self,
        pool: Pool,
        bytes: usize,
        used_max: usize,
        requester: Option<&Requester>,
    ) -> Option<Reservation> {
        let at = place(pool, bytes);
        let mut reservation = self
            .take(at, bytes, used_max)
            .or_else(|| requester.and_then(|_| self.take_overflow(at, bytes, used_max / 2)))?;
        if let (Some(share), Some(requester)) = (&mut reservation.share, requester) {
            share.is_first_of_caller = share.shares.holds_nothing(requester);
            for holder in Holder::all_of(requester) {
                if share.is_overflow && share.is_used_up(&holder) {
                    return None;
                }
                share.add(holder, bytes);
            }
        }
        Some(reservation)
    }

    /// A pool that is not exhausted takes a request of any size, so the largest ones don't starve.
    fn take(&self, at: usize, bytes: usize, used_max: usize) -> Option<Reservation> {
        let used = &self.used[at];
        let add = |before| (before < used_max).then_some(before + bytes);
        let before = used.fetch_update(Relaxed, Relaxed, add).ok()?;
        let share = (before > used_max / 4).then(|| self.share(at, used_max - before));
        Some(Reservation { used: used.clone(), bytes, share })
    }

    /// The overflow of a pool is a part of another pool, so that it adds nothing to the budget.
    fn take_overflow(&self, at: usize, bytes: usize, used_max: usize) -> Option<Reservation> {
        let other = if at == Pool::Small as usize { Pool::Streams } else { Pool::Small };
        let used = &self.used[other as usize];
        let add = |before| Some(before + bytes).filter(|after| *after <= used_max);
        let before = used.fetch_update(Relaxed, Relaxed, add).ok()?;
        let share = Share { is_overflow: true, ..self.share(at, used_max - before) };
        Some(Reservation { used: used.clone(), bytes, share: Some(share) })
    }

    fn share(&self, at: usize, free_bytes: usize) -> Share {
        let shares = self.shares[at].clone();
        Share {
            shares,
            holders: Vec::new(),
            free_bytes,
            is_overflow: false,
            is_first_of_caller: false,
        }
    }
}

impl Reservation {
    /// Whether [`RequestBudget::assign`] asks for its keyspace.
    #[must_use]
    pub fn needs_keyspace(&self) -> bool {
        self.share.is_some()
    }
}

impl Share {
    fn is_used_up(&self, holder: &Holder) -> bool {
        self.shares.is_used_up(holder, self.free_bytes)
    }

    fn add(&mut self, holder: Holder, bytes: usize) {
        self.shares.add(&holder, bytes);
        self.holders.push(holder);
    }
}

fn place(pool: Pool, bytes: usize) -> usize {
    (if bytes <= SMALL_BYTES_MAX { Pool::Small } else { pool }) as usize
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Relaxed);
        let Some(share) = self.share.take() else { return };
        for holder in share.holders {
            share.shares.remove(holder, self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_leave_room_for_others() {
        let budget = RequestBudget::new(64 << 20, 1 << 20, Counter::default());
        let fill = |keyspace: &str| {
            let reserve = || {
                let mut reservation = budget.reserve(Pool::Sessions, 100_000, None).ok()?;
                budget.assign(Pool::Sessions, &mut reservation, || Some(keyspace.into())).ok()?;
                Some(reservation)
            };
            Vec::from_iter(std::iter::from_fn(reserve))
        };
        let held = ["a", "b", "c"].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [105, 32, 16]);
        drop(held);
        assert!(budget.shares.iter().all(|it| it.is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_wait_leave_room_for_others() {
        let budget = RequestBudget::new(16 << 20, 1 << 20, Counter::default());
        let wait =
            || tokio::time::timeout(RETRY_AFTER * 9, budget.wait_for(Pool::Calls, 1 << 20, None));
        let held = [wait().await.unwrap(), wait().await.unwrap()];
        assert!(wait().await.is_err());
        assert!(budget.reserve(Pool::Calls, 1 << 20, None).is_ok());
        drop(held);
        assert!(wait().await.is_ok());
    }
}
