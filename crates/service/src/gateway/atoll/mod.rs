//! Atoll's own gRPC services.

mod admin;
pub(crate) mod compat;
mod coordination;
mod diagnostics;
mod expiry;
mod jobs;
mod kv;
mod session;
mod snapshots;
mod streams;
mod subjects;
mod transact;

use std::path::PathBuf;
use std::sync::Arc;

use atoll_client::Client;
use tokio::sync::watch;
use tonic::Status;

use self::compat::OldClients;
use super::cut_off::{Awaited, cut_off};
use crate::config::buckets::Buckets;
use crate::driver::NodeContext;
use crate::rpc::in_flight::InFlight;

/// Implements all services of `atoll.v1`.
pub(super) struct Services {
    pub(super) ctx: Arc<NodeContext>,
    /// Carries out calls, and forwards the requests of sessions to other nodes.
    pub(super) client: Client,
    pub(super) old_clients: OldClients,
    pub(super) requests_in_flight_max: usize,
    pub(super) message_bytes_max: usize,
    pub(super) job_buckets: Buckets,
    pub(super) job_folders: Vec<PathBuf>,
    pub(super) job_results: PathBuf,
    /// The name, text and source of each setting.
    pub(super) settings: Vec<(&'static str, String, String)>,
    pub(super) site: Arc<super::http::Site>,
    pub(super) flight: InFlight,
    pub(super) stop: watch::Receiver<bool>,
}

impl Services {
    /// Returns the status that ends a long-lived call: `stopping` when the node stops, or another
    /// when it is cut off from what the call waits for.
    fn call_end(&self, awaited: Awaited, stopping: Status) -> impl Future<Output = Status> + use<> {
        let cut_off = cut_off(self.ctx.clone(), self.client.clone(), awaited);
        let stopped = crate::rpc::deadline::stopped(self.stop.clone());
        async move {
            tokio::select! {
                failure = cut_off => kv::refused(failure),
                () = stopped => stopping,
            }
        }
    }
}
