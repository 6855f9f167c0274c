//! Limits the bytes of clients' requests that a node holds, over all ports and connections.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_base::{Code, Failure, KeyspaceId};
use prometheus_client::metrics::counter::Counter;

use crate::mutex::lock;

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
    shares: [Shares; POOLS],
    bytes_max: usize,
    message_bytes_max: usize,
    rejected: Counter,
}

/// The bytes that each keyspace has in a pool, beyond the pool's first quarter.
type Shares = Arc<Mutex<BTreeMap<KeyspaceId, usize>>>;

/// Bytes that return to the budget when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    used: Arc<AtomicUsize>,
    bytes: usize,
    share: Option<(Shares, KeyspaceId)>,
}

impl RequestBudget {
    /// A message that has reserved its bytes must arrive within this time.
    pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates a budget of `bytes_max`, which counts its refusals in `rejected`.
    pub fn new(bytes_max: usize, message_bytes_max: usize, rejected: Counter) -> Self {
        let (used, shares) = Default::default();
        Self { used, shares, bytes_max, message_bytes_max, rejected }
    }

    /// Reserves bytes, or refuses the request as `Overloaded`.
    pub fn reserve(&self, pool: Pool, bytes: usize) -> Result<Reservation, Failure> {
        self.try_reserve(pool, bytes, self.bytes_max / POOLS).ok_or_else(|| {
            self.rejected.inc();
            let text = format!(
                "request of {bytes} bytes refused: the node holds {} bytes of such requests, a \
                 quarter of request_memory_bytes",
                self.bytes_max / POOLS
            );
            Failure::new(Code::Overloaded, text)
        })
    }

    /// As [`Self::reserve`]. Beyond the first quarter of the pool, a keyspace gets only as much as it
    /// leaves to the others: its requests may wait for long, as for a shard without a majority.
    pub fn reserve_for(
        &self,
        pool: Pool,
        bytes: usize,
        keyspace: impl FnOnce() -> Option<KeyspaceId>,
    ) -> Result<Reservation, Failure> {
        let (mut reservation, pool_bytes) = (self.reserve(pool, bytes)?, self.bytes_max / POOLS);
        let before = reservation.used.load(Relaxed) - reservation.bytes;
        let Some(keyspace) = (before > pool_bytes / 4).then(keyspace).flatten() else {
            return Ok(reservation);
        };
        let shares = &self.shares[place(pool, reservation.bytes)];
        let mut by_keyspace = lock(shares);
        let held = by_keyspace.entry(keyspace).or_default();
        if *held > pool_bytes.saturating_sub(before) {
            self.rejected.inc();
            let text = format!(
                "request of {bytes} bytes refused: its keyspace has its share of a quarter of \
                 request_memory_bytes"
            );
            return Err(Failure::new(Code::Overloaded, text));
        }
        *held += reservation.bytes;
        reservation.share = Some((shares.clone(), keyspace));
        Ok(reservation)
    }

    /// Waits until the bytes can be reserved in the first half of the pool. Callers that can wait
    /// may also keep their bytes for long, and must leave room for the others. Cancel safe: yes.
    pub async fn wait_for(&self, pool: Pool, bytes: usize) -> Reservation {
        loop {
            match self.try_reserve(pool, bytes, self.bytes_max / POOLS / 2) {
                Some(reservation) => return reservation,
                None => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    /// A pool that is not exhausted takes a request of any size, so the largest ones don't starve.
    fn try_reserve(&self, pool: Pool, bytes: usize, used_max: usize) -> Option<Reservation> {
        // A larger message is refused before it is read.
        let bytes = bytes.min(self.message_bytes_max);
        let used = &self.used[place(pool, bytes)];
        let add = |before| (before < used_max).then_some(before + bytes);
        used.fetch_update(Relaxed, Relaxed, add).ok()?;
        Some(Reservation { used: used.clone(), bytes, share: None })
    }
}

fn place(pool: Pool, bytes: usize) -> usize {
    (if bytes <= SMALL_BYTES_MAX { Pool::Small } else { pool }) as usize
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Relaxed);
        if let Some((shares, keyspace)) = &self.share
            && let Entry::Occupied(mut held) = lock(shares).entry(*keyspace)
        {
            *held.get_mut() -= self.bytes;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_leave_room_for_others() {
        let budget = RequestBudget::new(64 << 20, 1 << 20, Counter::default());
        let fill = |keyspace| {
            let reserve = || budget.reserve_for(Pool::Sessions, 100_000, || Some(keyspace)).ok();
            Vec::from_iter(std::iter::from_fn(reserve))
        };
        let held = [1, 2, 3].map(KeyspaceId).map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [105, 32, 16]);
        drop(held);
        assert!(budget.shares.iter().all(|it| lock(it).is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_wait_leave_room_for_others() {
        let budget = RequestBudget::new(16 << 20, 1 << 20, Counter::default());
        let wait = || tokio::time::timeout(RETRY_AFTER * 9, budget.wait_for(Pool::Calls, 1 << 20));
        let held = [wait().await.unwrap(), wait().await.unwrap()];
        assert!(wait().await.is_err());
        assert!(budget.reserve(Pool::Calls, 1 << 20).is_ok());
        drop(held);
        assert!(wait().await.is_ok());
    }
}
