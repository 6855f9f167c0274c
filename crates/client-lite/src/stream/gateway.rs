//! Single requests of a worker, for gateways whose callers keep the worker's state.

use atoll_api::queued_job::cut_error;
use atoll_api::{DeliveryId, StreamOp};
use atoll_base::{Failure, Feature};
use atoll_cluster::catalog::partitions::token_and_partition;

use super::Stream;

#[doc(hidden)]
impl Stream {
    /// Applies a command to this ordinary stream or partition.
    pub async fn apply(&self, op: StreamOp) -> Result<(), Failure> {
        self.command(op).await.map(drop)
    }

    /// Fails unless the cluster's format has the feature.
    #[doc(hidden)]
    pub async fn require_feature(&self, feature: Feature) -> Result<(), Failure> {
        self.keyspace.inner().require_feature(feature, self.keyspace.deadline()).await
    }

    /// Whether the cluster's format has the feature, as far as this client knows.
    pub(crate) fn has_feature(&self, feature: Feature) -> bool {
        self.keyspace.inner().map.load().catalog.format().has(feature)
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
}
