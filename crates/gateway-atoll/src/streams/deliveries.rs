//! The deliveries that a worker of `Streams.Consume` has not settled on its call.
//!
//! An acknowledgement in a transaction may pass through any node, and a timeout through none. So
//! entries have no content, and are compared with the consumer's state as their number grows.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Code, Failure};
use atoll_client::{Bytes, Delivery, Stream, Token};
use atoll_cluster::catalog::partitions::token_with_partition;
use atoll_wire::v1 as pb;

/// New entries between two comparisons.
const PRUNE_EVERY: usize = 1024;

pub(super) struct Deliveries {
    stream: Stream,
    consumer: Bytes,
    by_token: BTreeMap<u64, Delivery>,
    /// Deliveries up to this token may have been pruned, by partition.
    pruned_through: BTreeMap<u32, u64>,
    prune_at: usize,
}

impl Deliveries {
    pub(super) fn new(stream: Stream, consumer: Bytes) -> Self {
        Self {
            stream,
            consumer,
            by_token: BTreeMap::new(),
            pruned_through: BTreeMap::new(),
            prune_at: PRUNE_EVERY,
        }
    }

    pub(super) async fn insert(&mut self, delivery: Delivery) {
        self.by_token.insert(delivery.id().token.0, delivery);
        if self.by_token.len() >= self.prune_at {
            self.prune().await;
            self.prune_at = self.by_token.len() + PRUNE_EVERY;
        }
    }

    /// Removes the delivery that `ack` names; `None` if the worker has lost it.
    pub(super) fn take(&mut self, ack: &pb::StreamAck) -> Result<Option<Delivery>, Failure> {
        let token = ack.token;
        let Some(id) = self.by_token.get(&token).map(Delivery::id) else {
            let tokens = |(at, last): (&u32, &u64)| token_with_partition(Token(0), *at).0..=*last;
            if self.pruned_through.iter().map(tokens).any(|it| it.contains(&token)) {
                return Ok(None);
            }
            let text = format!("no message is held with token {token}");
            return Err(Failure::new(Code::PreconditionFailed, text));
        };
        let differs = |given: &Bytes, held| !given.is_empty() && given != held;
        if ![0, id.offset].contains(&ack.offset)
            || differs(&ack.stream, &id.stream)
            || differs(&ack.consumer, &id.consumer)
        {
            let text = format!(
                "token {token} belongs to offset {} of the stream and consumer of this call",
                id.offset
            );
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        Ok(self.by_token.remove(&token))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Delivery> + use<> {
        std::mem::take(&mut self.by_token).into_values()
    }

    /// Keeps the newest delivery of each message that is still unacknowledged.
    pub(super) async fn prune(&mut self) {
        let Ok((total, partitions)) = self.stream.status_without_deferred().await else { return };
        let mut open = BTreeSet::new();
        for (partition, status) in (0..).map(Some).zip(partitions).chain([(None, total)]) {
            let own = status.info.consumers.into_iter().filter(|it| it.name == self.consumer);
            open.extend(own.flat_map(|it| it.unacknowledged).map(|offset| (partition, offset)));
        }
        for (token, delivery) in std::mem::take(&mut self.by_token).into_iter().rev() {
            if open.remove(&(delivery.partition(), delivery.id().offset)) {
                self.by_token.insert(token, delivery);
            } else {
                let last =
                    self.pruned_through.entry(delivery.partition().unwrap_or(0)).or_default();
                *last = token.max(*last);
                delivery.forget();
            }
        }
    }
}
