//! The reports that are sent after a call has returned its messages.
//!
//! A report is a log entry, so a worker with one message at a time would wait for two syncs for
//! each. A late report stands for all deliveries that its worker has got meanwhile.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_api::{StreamOp, WorkerReport};
use atoll_base::LeaseId;
use atoll_client_connection::observer::inherited;
use bytes::Bytes;

use crate::stream::Stream;

const DELAY: Duration = Duration::from_millis(50);

/// A lease, and the names of a keyspace, a stream and a consumer.
type Reporter = (LeaseId, Arc<str>, Bytes, Bytes);

/// The reports that wait: at most one for each worker and part.
#[derive(Clone, Default)]
pub struct LateReports(Arc<Mutex<BTreeMap<Reporter, WorkerReport>>>);

impl LateReports {
    /// Sends `report` to `part` soon, unless a later one replaces it. `guard` lives until then.
    pub fn add(&self, (part, report): (Stream, WorkerReport), guard: impl Send + 'static) {
        let keyspace = Arc::clone(&part.keyspace.name);
        let reporter = (report.worker.lease, keyspace, part.name.clone(), report.consumer.clone());
        let mut waiting = self.lock();
        if let Some(earlier) = waiting.get_mut(&reporter) {
            if report.started >= earlier.started {
                *earlier = report;
            }
            return;
        }
        waiting.insert(reporter.clone(), report);
        let reports = self.clone();
        tokio::spawn(inherited(async move {
            let _guard = guard;
            tokio::time::sleep(DELAY).await;
            let Some(report) = reports.lock().remove(&reporter) else { return };
            // If this fails, a later call notices that the shard lacks the report.
            let _ = part.apply(StreamOp::Report(report)).await;
        }));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Reporter, WorkerReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
