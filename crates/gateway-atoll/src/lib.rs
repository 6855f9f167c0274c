//! Atoll's own gRPC services.

mod admin;
mod auth;
mod command_id;
mod coordination;
mod diagnostics;
mod expiry;
mod kv;
mod mapreduce;
mod range_snapshot;
mod refused_step;
mod request;
mod response_size;
mod session;
pub mod single_shard;
mod snapshots;
mod streams;
mod subjects;
mod transact;
mod txn_read;
mod watch;

use std::path::PathBuf;
use std::sync::Arc;

use atoll_client::Client;
use atoll_gateway::cut_off::{Awaited, cut_off};
use atoll_gateway::in_flight::InFlight;
use atoll_gateway::site::Site;
use atoll_runtime::config::SettingText;
use atoll_runtime::config::buckets::Buckets;
use atoll_runtime::driver::NodeContext;
use atoll_transport::grpc_service::GrpcService;
use atoll_transport::stub::v1 as stub;
use tonic::Status;

use self::single_shard::SingleShardCalls;
pub use self::streams::LateReports;

/// Implements all services of `atoll.v1`.
pub struct Services {
    /// The node.
    pub ctx: Arc<NodeContext>,
    /// Carries out calls, and forwards the requests of sessions to other nodes.
    pub client: Client,
    /// Stops the splits of keyspaces whose clients need one shard.
    pub single_shard: SingleShardCalls,
    /// The limit on the calls in flight of one session.
    pub requests_in_flight_max: usize,
    /// The limit on one gRPC message.
    pub message_bytes_max: usize,
    /// The buckets that jobs may use.
    pub job_buckets: Buckets,
    /// The folders that jobs may use.
    pub job_folders: Vec<PathBuf>,
    /// The folder with the results of jobs.
    pub job_results: PathBuf,
    /// The name, text and source of each setting.
    pub settings: Vec<SettingText>,
    /// The node's metrics.
    pub site: Arc<Site>,
    /// What `Streams.Fetch` has yet to tell the shards.
    pub late_reports: LateReports,
    /// The calls that a shutdown waits for.
    pub flight: InFlight,
    /// Becomes true when the node stops.
    pub stop: tokio::sync::watch::Receiver<bool>,
}

impl Services {
    /// Returns the services. They are registered here, so that this crate compiles their handlers.
    pub fn grpc_services(self: &Arc<Self>) -> Vec<GrpcService> {
        let bytes_max = self.message_bytes_max;
        let limited = [
            stub::session_server::service(self.clone()).response_bytes_max(bytes_max),
            stub::kv_server::service(self.clone()).response_bytes_max(bytes_max),
            stub::coordination_server::service(self.clone()).response_bytes_max(bytes_max),
            stub::streams_server::service(self.clone()).response_bytes_max(bytes_max),
            stub::snapshots_server::service(self.clone()),
            stub::subjects_server::service(self.clone()),
            stub::auth_server::service(self.clone()),
            stub::admin_server::service(self.clone()),
            stub::jobs_server::service(self.clone()),
        ];
        let limited = limited.into_iter().map(|service| service.request_bytes_max(bytes_max));
        limited.chain([stub::diagnostics_server::service(self.clone())]).collect()
    }

    /// Returns the status that ends a long-lived call: `stopping` when the node stops, or another
    /// when it is cut off from what the call waits for.
    fn call_end(&self, awaited: Awaited, stopping: Status) -> impl Future<Output = Status> + use<> {
        let cut_off = cut_off(self.ctx.clone(), self.client.clone(), awaited);
        let stopped = atoll_gateway::deadline::stopped(self.stop.clone());
        async move {
            tokio::select! {
                failure = cut_off => request::refused(failure),
                () = stopped => stopping,
            }
        }
    }
}
