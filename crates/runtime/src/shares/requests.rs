//! Limits the bytes of clients' requests that a node holds, over all ports and connections.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_transport::budget::{Budget, Held, Holder, Share};
use prometheus_client::metrics::counter::Counter;

/// Requests up to this size use [`Pool::Streams`], and then the reserve.
const SMALL_BYTES_MAX: usize = 16 << 10;
const POOLS: usize = 3;
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// Five sixteenths of the memory. A call may need a stream and a session of another node, so with a
/// single pool two busy nodes would block each other.
#[derive(Clone, Copy, Debug)]
pub enum Pool {
    /// gRPC and HTTP calls until they are answered, and NATS messages while they arrive.
    Calls,
    /// Requests of the client library and of other nodes, until they are answered.
    Sessions,
    /// Messages on gRPC streams, while they arrive. Small requests of any kind are here too, so
    /// that large ones that wait for a shard don't block reads and keepalives.
    Streams,
}

/// The memory for requests.
#[derive(Debug)]
pub struct RequestBudget {
    pools: [Arc<Budget>; POOLS],
    /// Each pool has one extra place for a request that is too large for a share.
    extra_places: [Arc<Budget>; POOLS],
    /// The last sixteenth. It serves the small requests for which large messages leave no room.
    reserve: Arc<Budget>,
    /// The part of [`Pool::Calls`] that NATS messages may have.
    nats: Arc<Budget>,
    message_bytes_max: usize,
    rejected: Counter,
}

impl RequestBudget {
    /// A message that has reserved its bytes must arrive within this time.
    pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates a budget of `bytes_max`, which counts its refusals in `rejected`.
    pub fn new(bytes_max: usize, message_bytes_max: usize, rejected: Counter) -> Self {
        let budget = |limit| Arc::new(Budget::new(limit));
        let pool_bytes = bytes_max / 16 * 5;
        Self {
            pools: std::array::from_fn(|_| budget(pool_bytes)),
            extra_places: std::array::from_fn(|_| budget(1)),
            reserve: budget(bytes_max / 16),
            nats: budget(pool_bytes / 5 * 3),
            message_bytes_max,
            rejected,
        }
    }

    /// Returns how much a message of this announced size needs. One that exceeds
    /// `message_bytes_max` is refused before it is read.
    #[must_use]
    pub fn bytes_of_message(&self, bytes: usize) -> usize {
        bytes.min(self.message_bytes_max)
    }

    /// Reserves bytes for a caller. It asks for the keyspace only if memory is not plentiful.
    ///
    /// # Errors
    /// `Overloaded` if the bytes would exceed the share of the caller or of the keyspace.
    pub fn reserve(
        &self,
        pool: Pool,
        bytes: usize,
        caller: Holder,
        keyspace: impl FnOnce() -> Option<Holder>,
    ) -> Result<Held, Failure> {
        self.take(pool, bytes, caller, keyspace).map_err(|share| self.refusal(bytes, share))
    }

    /// Waits until the bytes of a NATS message can be reserved. Such messages get only a part of
    /// their pool, so that they leave room for the callers that can't wait. Cancel safe: yes.
    pub async fn wait_for(&self, bytes: usize, caller: Holder) -> [Held; 2] {
        let bytes = self.bytes_of_message(bytes);
        loop {
            // With little memory, a whole message would never fit.
            if let Ok(of_nats) = self.nats.take(caller, None, bytes.min(self.nats.limit() / 4))
                && let Ok(of_pool) = self.take(Pool::Calls, bytes, caller, || None)
            {
                return [of_nats, of_pool];
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    fn take(
        &self,
        pool: Pool,
        bytes: usize,
        caller: Holder,
        keyspace: impl FnOnce() -> Option<Holder>,
    ) -> Result<Held, Share> {
        let is_small = bytes <= SMALL_BYTES_MAX;
        let at = (if is_small { Pool::Streams } else { pool }) as usize;
        let budget = &self.pools[at];
        // The first fifth counts for no holder, so that a node with little load takes no lock.
        if (budget.total() + bytes) * 5 <= budget.limit() {
            return Ok(Held::new(budget.clone(), bytes));
        }
        let keyspace = keyspace();
        match budget.take(caller, keyspace, bytes) {
            Err(_) if is_small => self.reserve.take(caller, keyspace, bytes),
            // Such a request would starve beside a caller that keeps its share full.
            Err(share) if bytes > budget.limit() / 16 && budget.share(caller).own < bytes => {
                self.extra_places[at].take(Holder::Rest, None, 1).map_err(|_| share)
            }
            taken => taken,
        }
    }

    fn refusal(&self, bytes: usize, share: Share) -> Failure {
        self.rejected.inc();
        let text = format!(
            "request of {bytes} bytes refused: its {} has its share of the {} bytes for such \
             requests, a part of request_memory_bytes",
            share.holder.kind(),
            self.pools[0].limit()
        );
        Failure::new(Code::Overloaded, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn fill(budget: &RequestBudget, bytes: usize, connection: u64, keyspace: &str) -> Vec<Held> {
        let (caller, keyspace) = (Holder::Connection(connection), Holder::keyspace(keyspace));
        let reserve = || budget.reserve(Pool::Calls, bytes, caller, || Some(keyspace)).ok();
        std::iter::from_fn(reserve).collect()
    }

    fn default_budget() -> RequestBudget {
        RequestBudget::new(256 * MIB, 16 * MIB, Counter::default())
    }

    #[test]
    fn caller_gets_over_a_quarter_of_the_setting_and_leaves_room_for_others() {
        let budget = default_budget();
        let callers = [(1, "a"), (2, "a"), (3, "b")];
        let held = callers.map(|(connection, keyspace)| fill(&budget, MIB, connection, keyspace));
        assert_eq!(held.each_ref().map(Vec::len), [67, 5, 6]);
        assert_eq!(held[0].iter().filter(|it| !it.has_holder()).count(), 16, "these take no lock");
        assert!(!fill(&budget, SMALL_BYTES_MAX, 1, "a").is_empty());
    }

    #[test]
    fn caller_at_its_share_leaves_the_extra_place_to_another() {
        let budget = default_budget();
        let held = [1, 2].map(|connection| fill(&budget, 16 * MIB, connection, "a"));
        assert_eq!(held.each_ref().map(Vec::len), [4, 1]);
    }

    #[test]
    fn arriving_messages_leave_room_for_small_requests() {
        let budget = default_budget();
        let upload = |connection| {
            budget.reserve(Pool::Streams, MIB, Holder::Connection(connection), || None).ok()
        };
        let of_one = Vec::from_iter(std::iter::from_fn(|| upload(0)));
        let of_others = Vec::from_iter((1..).map_while(upload));
        assert_eq!((of_one.len(), of_others.len()), (73, 6));
        assert!(fill(&budget, SMALL_BYTES_MAX, 0, "a").len() > 800);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_wait_leave_room_for_others() {
        let budget = default_budget();
        let wait = |connection| {
            let waiting = budget.wait_for(2 * MIB, Holder::Connection(connection));
            tokio::time::timeout(RETRY_AFTER * 9, waiting)
        };
        let mut held = Vec::new();
        for (connection, expected) in [(1, 21), (2, 23)] {
            while let Ok(next) = wait(connection).await {
                held.push(next);
            }
            assert_eq!(held.len(), expected);
        }
        assert_eq!(fill(&budget, MIB, 100, "a").len(), 27);
        drop(held);
        assert!(wait(1).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn largest_nats_message_fits_into_the_smallest_setting() {
        let budget = RequestBudget::new(4 * MIB, 16 * MIB, Counter::default());
        let waiting = budget.wait_for(2 * MIB, Holder::Connection(1));
        assert!(tokio::time::timeout(RETRY_AFTER, waiting).await.is_ok());
    }
}
