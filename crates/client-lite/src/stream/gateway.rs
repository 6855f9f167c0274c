//! Single requests of a worker, for gateways whose callers keep the worker's state.

use std::time::Duration;

use atoll_api::queued_job::cut_error;
use atoll_api::{Delivery, DeliveryId, StreamOp, Token, Worker};
use atoll_base::{Failure, Feature};
use atoll_cluster::catalog::partitions::token_and_partition;
use atoll_cluster::{StreamQuery, StreamQueryResponse};
use bytes::Bytes;
use tokio::time::Instant;

use super::Stream;
use crate::rpc::call::unexpected;

#[doc(hidden)]
impl Stream {
    /// The partitions in this client's copy of the catalog; none for an ordinary stream.
    #[must_use]
    pub fn known_partitions(&self) -> Vec<Self> {
        self.known().map(|record| self.all(&record)).unwrap_or_default()
    }

    /// Applies a command to this ordinary stream or partition.
    pub async fn apply(&self, op: StreamOp) -> Result<(), Failure> {
        self.command(op).await.map(drop)
    }

    /// Fails unless the cluster's format has the feature.
    #[doc(hidden)]
    pub async fn require_feature(&self, feature: Feature) -> Result<(), Failure> {
        self.keyspace.inner().require_feature(feature, self.keyspace.deadline()).await
    }

    /// The command for a nak.
    #[must_use]
    pub fn nak_op(&self, delivery: DeliveryId, pause_ms: Option<u64>, reason: &str) -> StreamOp {
        if reason.is_empty() {
            return StreamOp::Nak { delivery, pause_ms };
        }
        StreamOp::Fail { delivery, pause_ms, reason: cut_error(reason).to_owned() }
    }

    /// Applies the command that `op` makes for a delivery, in the delivery's partition.
    pub async fn end_delivery(
        &self,
        delivery: &DeliveryId,
        op: impl Fn(DeliveryId) -> StreamOp,
    ) -> Result<(), Failure> {
        let op = &op;
        self.routed(|record| async move {
            let Some(record) = record else { return self.apply(op(delivery.clone())).await };
            let (token, partition) = token_and_partition(delivery.token);
            let part = self.at(&record, partition);
            part.apply(op(DeliveryId { stream: part.name.clone(), token, ..delivery.clone() }))
                .await
        })
        .await
    }

    /// Waits for a worker's deliveries after a token, in this ordinary stream or partition.
    pub async fn deliveries(
        &self,
        consumer: Bytes,
        (worker, after): (Worker, Token),
        wait: Duration,
    ) -> Result<Vec<Delivery>, Failure> {
        let query = StreamQuery::Deliveries { stream: self.name.clone(), consumer, worker, after };
        let poll = self.query_until(query, Instant::now() + wait);
        match self.keyspace.unless_renamed(poll).await? {
            StreamQueryResponse::Deliveries(all) => Ok(all),
            other => Err(unexpected("a delivery poll", &other)),
        }
    }
}
