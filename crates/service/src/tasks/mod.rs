//! The background tasks of a node. Each has a name, and its panic aborts the node (FATAL-2).

mod auto_compaction;
mod backup_regions;
mod backup_run;
pub(crate) mod backups;
mod dropped_shards;
mod erasure;
pub(crate) mod event_file;
mod fencing_marks;
pub(crate) mod register_node;
pub(crate) mod scrub;
mod unfinished_streams;

use std::sync::Arc;

use atoll_client::Client;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::diagnostics::Background;
use atoll_runtime::driver::{NodeContext, balance, follow_quotas, write_in_sync};
use atoll_runtime::mapreduce;
use atoll_runtime::spawn::{Scope, spawn_in};
use tokio::task::JoinSet;

use crate::remote_catalog;

/// Running tasks. They are cancelled when this is dropped.
pub(crate) struct Tasks(JoinSet<()>);

impl Tasks {
    /// Starts the tasks that belong to no gateway. `client` is the node's internal one.
    pub(crate) fn start(config: &NodeConfig, ctx: &Arc<NodeContext>, client: &Client) -> Self {
        let (config, ctx, client) = (|| config.clone(), || ctx.clone(), || client.clone());
        let mut tasks = Self(JoinSet::new());
        tasks.spawn("the catalog follower", remote_catalog::follow(config(), ctx()));
        tasks.spawn("transaction recovery", ctx().settle_reported(client()));
        tasks.spawn("the writer of in-sync records", write_in_sync(config(), ctx(), client()));
        tasks.spawn("the stream feed task", ctx().subjects.clone().feed_streams(client()));
        tasks.spawn("the completion of streams", unfinished_streams::run(ctx(), client()));
        tasks.spawn("the job worker", mapreduce::run(config(), ctx(), client()));
        tasks.spawn("the scrub", scrub::run(config(), ctx(), client()));
        tasks.spawn("scheduled backups", backups::run(config(), ctx(), client()));
        tasks.spawn("automatic compaction", auto_compaction::run(config(), ctx()));
        tasks.spawn("the erasure of messages", erasure::run(ctx(), client()));
        tasks.spawn("the sweep of fencing marks", fencing_marks::run(ctx(), client()));
        tasks.spawn("the cleanup of dropped shards", dropped_shards::run(ctx(), client()));
        let balancer = balance(config(), ctx(), client());
        tasks.spawn("the balancer", Background::run(&ctx().diagnostics, balancer));
        tasks.spawn("the exchange of quota reports", follow_quotas(config(), ctx(), client()));
        tasks
    }

    /// Starts a task. It may return when it has nothing left to do.
    pub(crate) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        spawn_in(&mut self.0, Scope::Shared(name), task);
    }

    /// Cancels all tasks and waits until they are gone.
    pub(crate) async fn stop(mut self) {
        self.0.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    /// Set in the child process, which runs this test again and aborts.
    const IS_CHILD: &str = "ATOLL_TEST_PANICKING_TASK";

    #[tokio::test]
    async fn panic_of_a_task_aborts_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            let mut tasks = Tasks(JoinSet::new());
            tasks.spawn("the broken task", async { panic!("injected") });
            tasks.0.join_next().await;
            return;
        }
        // A core dump would go into this folder.
        let folder = tempfile::tempdir().unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("panic_of_a_task_aborts_the_process").env(IS_CHILD, "1").current_dir(&folder);
        let child = child.output().unwrap();
        let abort = rustix::process::Signal::ABORT.as_raw();
        assert_eq!(child.status.signal(), Some(abort), "{child:?}");
        let stderr = String::from_utf8_lossy(&child.stderr);
        assert!(stderr.contains("atoll: the broken task panicked"), "{stderr}");
    }
}
