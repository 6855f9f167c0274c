//! The order in which a worker's program gets the messages of several partitions.
//!
//! The partitions take turns, from a random one on. In the order of arrival, a program that takes
//! a few messages and ends would always get them from the partitions that respond first.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::Failure;
use atoll_client_connection::ids::random;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::poller::Received;

/// How long after the first delivery the partition with the first turn may take to respond. A
/// partition without messages does not respond at all.
const FIRST_TURN_WAIT: Duration = Duration::from_millis(100);

/// The deliveries that wait for the program.
pub(super) struct Turns {
    receiver: mpsc::Receiver<Result<Received, Failure>>,
    /// By partition and order of arrival. It holds as many as the channel at most.
    waiting: BTreeMap<(u32, u64), Received>,
    arrived: u64,
    partitions: u32,
    /// The partition whose turn it is.
    next: u32,
    /// The end of the wait for the first turn, once a delivery has arrived.
    first_turn_ends: Option<Instant>,
    has_started: bool,
}

impl Turns {
    pub(super) fn new(
        receiver: mpsc::Receiver<Result<Received, Failure>>,
        partitions: u32,
    ) -> Self {
        Self {
            receiver,
            waiting: BTreeMap::new(),
            arrived: 0,
            partitions,
            next: (random() % u64::from(partitions.max(1))) as u32,
            first_turn_ends: None,
            has_started: false,
        }
    }

    /// Returns the next delivery; `None` when all senders are gone.
    ///
    /// Cancel safe: yes.
    pub(super) async fn next(&mut self) -> Result<Option<Received>, Failure> {
        if self.partitions <= 1 {
            return self.receiver.recv().await.transpose();
        }
        if self.waiting.is_empty() {
            let Some(received) = self.receiver.recv().await else { return Ok(None) };
            self.add(received?);
        }
        if !self.has_started {
            self.wait_for_first_turn().await?;
            self.has_started = true;
        }
        while self.has_room()
            && let Ok(received) = self.receiver.try_recv()
        {
            self.add(received?);
        }
        let key = self.waiting.range((self.next, 0)..).chain(&self.waiting).next().map(|it| *it.0);
        Ok(key.and_then(|key| {
            self.next = key.0 + 1;
            self.waiting.remove(&key)
        }))
    }

    async fn wait_for_first_turn(&mut self) -> Result<(), Failure> {
        let end = *self.first_turn_ends.get_or_insert_with(|| Instant::now() + FIRST_TURN_WAIT);
        while self.has_room()
            && self.waiting.range((self.next, 0)..(self.next + 1, 0)).next().is_none()
            && let Ok(Some(received)) = timeout_at(end, self.receiver.recv()).await
        {
            self.add(received?);
        }
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.waiting.len() < self.receiver.max_capacity()
    }

    fn add(&mut self, received: Received) {
        self.arrived += 1;
        self.waiting.insert((received.at, self.arrived), received);
    }

    /// Makes the senders stop.
    pub(super) fn close(&mut self) {
        self.receiver.close();
    }
}
