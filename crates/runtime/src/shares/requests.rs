//! Limits the bytes of clients' requests that a node holds, over all ports and connections.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_transport::budget::{Budget, Held, Holder, Share};
use prometheus_client::metrics::counter::Counter;

/// Requests up to this size use [`Pool::Streams`].
const SMALL_BYTES_MAX: usize = 16 << 10;
const POOLS: usize = 3;
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// An equal part of the memory. A call may need a stream and a session of another node, so with a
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
    message_bytes_max: usize,
    rejected: Counter,
}

impl RequestBudget {
    /// A message that has reserved its bytes must arrive within this time.
    pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates a budget of `bytes_max`, which counts its refusals in `rejected`.
    pub fn new(bytes_max: usize, message_bytes_max: usize, rejected: Counter) -> Self {
        let budgets = |limit| std::array::from_fn(|_| Arc::new(Budget::new(limit)));
        let (pools, extra_places) = (budgets(bytes_max / POOLS), budgets(1));
        Self { pools, extra_places, message_bytes_max, rejected }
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

    /// Waits until the bytes of a NATS message can be reserved. Such messages count as one keyspace,
    /// so that they leave room for the callers that can't wait. Cancel safe: yes.
    pub async fn wait_for(&self, bytes: usize, caller: Holder) -> Held {
        let bytes = self.bytes_of_message(bytes);
        loop {
            match self.take(Pool::Calls, bytes, caller, || Some(Holder::keyspace("(nats)"))) {
                Ok(held) => return held,
                Err(_) => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    fn take(
        &self,
        pool: Pool,
        bytes: usize,
        caller: Holder,
        keyspace: impl FnOnce() -> Option<Holder>,
    ) -> Result<Held, Share> {
        let at = (if bytes <= SMALL_BYTES_MAX { Pool::Streams } else { pool }) as usize;
        let budget = &self.pools[at];
        if budget.is_plentiful(bytes) {
            return Ok(Held::new(budget.clone(), bytes));
        }
        match budget.take(caller, keyspace(), bytes) {
            // Such a request would starve beside a caller that keeps its share full.
            Err(share) if bytes > budget.limit() / 16 => {
                self.extra_places[at].take(Holder::Rest, None, 1).map_err(|_| share)
            }
            taken => taken,
        }
    }

    fn refusal(&self, bytes: usize, share: Share) -> Failure {
        self.rejected.inc();
        let text = format!(
            "request of {bytes} bytes refused: its {} has its share of the {} bytes for such \
             requests, a third of request_memory_bytes",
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

    #[test]
    fn caller_gets_over_a_quarter_of_the_setting_and_leaves_room_for_others() {
        let budget = RequestBudget::new(256 * MIB, 16 * MIB, Counter::default());
        let callers = [(1, "a"), (2, "a"), (3, "b")];
        let held = callers.map(|(connection, keyspace)| fill(&budget, MIB, connection, keyspace));
        assert_eq!(held.each_ref().map(Vec::len), [70, 6, 7]);
        assert_eq!(fill(&budget, 16 * MIB, 1, "a").len(), 1, "the extra place is free");
        assert!(!fill(&budget, SMALL_BYTES_MAX, 1, "a").is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_wait_leave_room_for_others() {
        let budget = RequestBudget::new(96 * MIB, MIB, Counter::default());
        let wait = |connection| {
            let waiting = budget.wait_for(MIB, Holder::Connection(connection));
            tokio::time::timeout(RETRY_AFTER * 9, waiting)
        };
        let mut held = Vec::new();
        while let Ok(next) = wait(held.len() as u64).await {
            held.push(next);
        }
        assert_eq!((held.len(), fill(&budget, MIB, 100, "a").len()), (28, 3));
        drop(held);
        assert!(wait(0).await.is_ok());
    }
}
