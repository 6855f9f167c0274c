//! Runs tasks of MapReduce jobs on this node.
//!
//! Which task is next is decided by `atoll_cluster::mapreduce` from records that every node watches; this
//! module claims it, runs it on a thread of low priority (a *slot*), and commits the result. A node
//! that stops or dies leaves nothing to be cleaned up but its claims, which end with its lease.
//!
//! ```text
//!   worker    one task: follows the records, claims, commits
//!     input   what a job's tasks need, and whether this node may and can read it
//!     slot    one attempt on a thread of its own
//!       keyspace, results, collect   its input from shards and other tasks; the job's output
//!     cleanup what finished jobs left
//! ```

mod cleanup;
mod collect;
mod input;
mod keyspace;
pub(crate) mod limits;
mod results;
mod slot;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use atoll_client::Client;
use atoll_cluster::mapreduce::KEYSPACE;

pub use collect::load_result;
pub use results::{read_result, results_folder};

use crate::config::NodeConfig;
use crate::driver::NodeContext;
use limits::MapReduceLimits;
use worker::Worker;

/// The pause after the keyspace of jobs was dropped.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs tasks until it is dropped.
pub async fn run(config: NodeConfig, ctx: Arc<NodeContext>, client: Client) {
    let limits = MapReduceLimits {
        slots: slots(&config),
        region: config.region.clone(),
        memory: config.job_memory,
        results: results_folder(&config.data),
        folders: config.job_folders,
        buckets: config.job_buckets,
        store: atoll_s3::store(),
        allows_programs: config.job_programs,
        variables: config.job_variables,
    };
    let mut catalog = ctx.catalog.readiness();
    loop {
        let has_jobs = |_: &_| ctx.catalog.with(|catalog| catalog.keyspace(KEYSPACE).is_some());
        // Every catalog change wakes this wait.
        if catalog.wait_for(has_jobs).await.is_err() {
            return;
        }
        Worker::new(&client, ctx.node, &limits).run().await;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// How many tasks a node runs at once.
pub fn slots(config: &NodeConfig) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    if config.job_slots == 0 { cores() } else { config.job_slots }
}
