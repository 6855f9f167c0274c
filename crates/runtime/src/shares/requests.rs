//! Limits the bytes of clients' requests that a node holds, over all ports and connections.
//!
//! Half of the memory is reserved: an eighth for each [`Pool`], and one for small requests. A call may
//! need a session of another node, so without that two busy nodes would block each other. A request
//! in its reserve counts for no holder, so a node with little load takes no lock. A reserve that is not
//! used up takes a request of any size, so that the largest ones fit into any setting.
//!
//! The other half is common. A request there needs a share of what its kind may have, and a share of
//! the whole. Without the second, one user could fill it with requests of several kinds.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_transport::budget::{Budget, Fraction, Held, Holder, Share};
use atoll_transport::memory;
use prometheus_client::metrics::counter::Counter;

/// Requests up to this size are a kind of their own, so that large ones don't block reads and
/// keepalives.
const SMALL_BYTES_MAX: usize = 16 << 10;
const RETRY_AFTER: Duration = Duration::from_millis(10);

/// The kind of a large request.
#[derive(Clone, Copy, Debug)]
pub enum Pool {
    /// gRPC and HTTP calls, until they are answered.
    Calls,
    /// Requests of the client library and of other nodes, until they are answered.
    Sessions,
    /// Messages on gRPC streams, while they arrive.
    Streams,
}

/// The memory for requests.
#[derive(Debug)]
pub struct RequestBudget {
    pools: [Kind; 3],
    small: Kind,
    /// What NATS messages may have of the common half while they arrive.
    nats_part: Arc<Budget>,
    common: Arc<Budget>,
    /// Watches, readers and calls that wait for other clients. They would use up any other kind.
    waiting_calls: Arc<Budget>,
    /// All other streams. They are apart, so that a user's watches can't stop the renewal of its leases.
    streams: Arc<Budget>,
    message_bytes_max: usize,
    rejected: Counter,
}

#[derive(Debug)]
struct Kind {
    reserve: Arc<Budget>,
    /// What the kind may have of the common half.
    part: Arc<Budget>,
}

/// Bytes that return to the budget when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    of_kind: Held,
    _of_common: Option<Box<Held>>,
}

impl RequestBudget {
    /// A message that has reserved its bytes must arrive within this time.
    pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

    /// What a running call of gRPC or JSON takes beside its message: its headers, its task, and the
    /// state of its retries.
    pub const CALL_BYTES: usize = 8 << 10;
    /// A stream also has buffers for both directions, and further tasks.
    pub const STREAM_BYTES: usize = 32 << 10;

    /// Creates a budget of `bytes_max`, which counts its refusals in `rejected`.
    pub fn new(bytes_max: usize, message_bytes_max: usize, rejected: Counter) -> Self {
        let part = || Arc::new(Budget::with_fraction(bytes_max / 16 * 7, Fraction::Half));
        let kind = || Kind { reserve: Arc::new(Budget::new(bytes_max / 8)), part: part() };
        Self {
            pools: std::array::from_fn(|_| kind()),
            small: kind(),
            nats_part: part(),
            common: Arc::new(Budget::new(bytes_max / 2)),
            waiting_calls: Arc::new(Budget::new((memory::bytes() / 4) as usize)),
            streams: Arc::new(Budget::new((memory::bytes() / 8) as usize)),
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

    /// Reserves bytes for a caller. It asks for the keyspace only if the reserve has no room.
    ///
    /// # Errors
    /// `Overloaded` if the bytes would exceed a share of the caller or of the keyspace.
    pub fn reserve(
        &self,
        pool: Pool,
        bytes: usize,
        caller: Holder,
        keyspace: impl FnOnce() -> Option<Holder>,
    ) -> Result<Reservation, Failure> {
        let kind = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.pools[pool as usize] };
        if let Some(of_kind) = kind.reserve.take_below(kind.reserve.limit(), bytes) {
            return Ok(Reservation { of_kind, _of_common: None });
        }
        self.take_common(&kind.part, bytes, caller, keyspace())
            .map_err(|it| self.refusal(bytes, it))
    }

    /// Counts a call that waits for another client or follows its changes.
    ///
    /// # Errors
    /// `Overloaded` if the caller has its share of such calls.
    pub fn open_waiting_call(&self, caller: Holder, bytes: usize) -> Result<Held, Failure> {
        self.open_in(&self.waiting_calls, "watches and waiting calls", caller, bytes)
    }

    /// Counts any other stream.
    ///
    /// # Errors
    /// `Overloaded` if the caller has its share of streams.
    pub fn open_stream(&self, caller: Holder) -> Result<Held, Failure> {
        self.open_in(&self.streams, "open streams", caller, Self::STREAM_BYTES)
    }

    fn open_in(
        &self,
        budget: &Arc<Budget>,
        what: &str,
        caller: Holder,
        bytes: usize,
    ) -> Result<Held, Failure> {
        if caller == Holder::Rest {
            // Clients must not keep the sessions of other nodes out.
            return Ok(Held::new(budget.clone(), bytes));
        }
        budget.take(caller, None, bytes).map_err(|Share { holder, own, .. }| {
            self.rejected.inc();
            let text = format!(
                "call refused: the {what} of its {} have {own} bytes, which is their share of the \
                 node's memory",
                holder.kind()
            );
            Failure::new(Code::Overloaded, text)
        })
    }

    /// Waits until the bytes of a NATS message can be reserved. Cancel safe: yes.
    pub async fn wait_for(&self, bytes: usize, caller: Holder) -> Reservation {
        let bytes = self.bytes_of_message(bytes);
        loop {
            if let Some(of_kind) = self.borrow_reserve(bytes) {
                return Reservation { of_kind, _of_common: None };
            }
            match self.take_common(&self.nats_part, bytes, caller, None) {
                Ok(reservation) => return reservation,
                Err(_) => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    /// NATS messages may use the first half of two reserves, so that other kinds of request can't
    /// stall them by filling the common half. They never take more from small requests.
    fn borrow_reserve(&self, bytes: usize) -> Option<Held> {
        let calls = &self.pools[Pool::Calls as usize].reserve;
        let half = calls.limit() / 2;
        let of_small = || self.small.reserve.take_below((half + 1).checked_sub(bytes)?, bytes);
        calls.take_below(half, bytes).or_else(of_small)
    }

    fn take_common(
        &self,
        part: &Arc<Budget>,
        bytes: usize,
        caller: Holder,
        keyspace: Option<Holder>,
    ) -> Result<Reservation, Share> {
        // With a small setting, a large request would never fit into a share of its kind's part.
        // It counts as a third of that part, so one fits and two don't.
        let counted = if caller == Holder::Rest { bytes } else { bytes.min(part.limit() / 3) };
        let of_kind = part.take(caller, keyspace, counted)?;
        let of_common = self.common.take(caller, keyspace, bytes)?;
        Ok(Reservation { of_kind, _of_common: Some(Box::new(of_common)) })
    }

    fn refusal(&self, bytes: usize, share: Share) -> Failure {
        self.rejected.inc();
        let text = format!(
            "request of {bytes} bytes refused: its {} has its share of request_memory_bytes, which \
             is {} bytes",
            share.holder.kind(),
            share.limit()
        );
        Failure::new(Code::Overloaded, text)
    }
}

impl Reservation {
    /// Whether the bytes count against shares, because the reserve had no room.
    #[must_use]
    pub fn has_holder(&self) -> bool {
        self.of_kind.has_holder()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const POOLS: [Pool; 3] = [Pool::Calls, Pool::Sessions, Pool::Streams];

    fn fill(budget: &RequestBudget, pool: Pool, bytes: usize, caller: Holder) -> Vec<Reservation> {
        std::iter::from_fn(|| budget.reserve(pool, bytes, caller, || None).ok()).collect()
    }

    fn default_budget() -> RequestBudget {
        RequestBudget::new(256 * MIB, 16 * MIB, Counter::default())
    }

    #[test]
    fn all_kinds_stay_within_the_setting_and_each_keeps_its_reserve() {
        let budget = default_budget();
        let large = POOLS.map(|pool| fill(&budget, pool, MIB, Holder::Rest));
        assert_eq!(large.each_ref().map(Vec::len), [32 + 112, 32 + 16, 32]);
        assert_eq!(large[0].iter().filter(|it| !it.has_holder()).count(), 32, "these take no lock");
        let small = fill(&budget, Pool::Calls, SMALL_BYTES_MAX, Holder::Rest);
        assert_eq!(small.len() * SMALL_BYTES_MAX, 32 * MIB);
    }

    #[test]
    fn caller_that_uses_all_kinds_leaves_room_in_each() {
        let budget = default_budget();
        let [first, second] = [1, 2].map(Holder::Connection);
        let _large = POOLS.map(|pool| fill(&budget, pool, MIB, first));
        let _small = fill(&budget, Pool::Calls, SMALL_BYTES_MAX, first);
        assert_eq!(POOLS.map(|pool| fill(&budget, pool, MIB, second).len()), [11; 3]);
    }

    #[test]
    fn caller_at_its_share_leaves_room_for_the_largest_request() {
        let budget = default_budget();
        let held = [1, 2].map(|n| fill(&budget, Pool::Calls, 16 * MIB, Holder::Connection(n)));
        assert_eq!(held.each_ref().map(Vec::len), [5, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_wait_leave_room_for_others() {
        let budget = default_budget();
        let wait = |connection| {
            let waiting = budget.wait_for(2 * MIB, Holder::Connection(connection));
            tokio::time::timeout(RETRY_AFTER * 9, waiting)
        };
        let mut held = Vec::new();
        while let Ok(next) = wait(held.len() as u64).await {
            held.push(next);
        }
        assert_eq!(held.len(), 8 + 8 + 55);
        assert_eq!(fill(&budget, Pool::Calls, MIB, Holder::Connection(100)).len(), 16 + 16);
        let _calls = fill(&budget, Pool::Calls, MIB, Holder::Rest);
        let small = fill(&budget, Pool::Calls, SMALL_BYTES_MAX, Holder::Rest);
        assert_eq!(small.len() * SMALL_BYTES_MAX, 16 * MIB);
        drop(held);
        assert!(wait(1).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn largest_messages_fit_into_the_smallest_setting() {
        let budget = RequestBudget::new(4 * MIB, 16 * MIB, Counter::default());
        let caller = Holder::Connection(1);
        assert!(tokio::time::timeout(RETRY_AFTER, budget.wait_for(2 * MIB, caller)).await.is_ok());
        assert_eq!(fill(&budget, Pool::Calls, 16 * MIB, caller).len(), 1);
    }

    #[test]
    fn large_requests_count_with_all_their_bytes() {
        let admitted = |setting, bytes, caller| {
            let budget = RequestBudget::new(setting, 16 * MIB, Counter::default());
            fill(&budget, Pool::Streams, bytes, caller).len()
        };
        let connection = Holder::Connection(1);
        assert_eq!(admitted(256 * MIB, 96 * MIB, connection), 2);
        assert_eq!(admitted(64 * MIB, 15 * MIB, connection), 2);
        assert_eq!(admitted(32 * MIB, 8 * MIB, connection), 2);
        assert_eq!(admitted(32 * MIB, 16 * MIB, connection), 1);
        assert_eq!(admitted(64 * MIB, 16 * MIB, Holder::Rest), 2);
        assert_eq!(admitted(64 * MIB, 15 * MIB / 2, connection), 3);
        assert_eq!(admitted(64 * MIB, 14 * MIB, connection), 2);

        let budget = RequestBudget::new(32 * MIB, 16 * MIB, Counter::default());
        let _stalled = fill(&budget, Pool::Calls, 14 * MIB, connection);
        assert_eq!(fill(&budget, Pool::Calls, MIB, Holder::Connection(2)).len(), 1);
    }
}
