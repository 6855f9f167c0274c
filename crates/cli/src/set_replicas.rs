//! `atoll keyspace set-replicas`.

use std::time::{Duration, Instant};

use atoll_client::{Client, Code, Failure};
use atoll_text::quantity;
use clap::Args;

use crate::balance::ProgressLines;
use crate::connect::ConnectArgs;
use crate::exit::Problem;
use crate::output::note;

#[derive(Args)]
pub(crate) struct SetReplicasArgs {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// Keyspace name
    pub(crate) name: String,
    /// Replicas of each shard, an odd number with raft
    replicas: u32,
    /// Stop waiting after this time; 0 returns at once [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    wait: Option<Duration>,
}

impl SetReplicasArgs {
    pub(crate) async fn run(&self, client: &Client) -> Result<(), Problem> {
        let (name, started) = (&self.name, Instant::now());
        let (mut moves, mut lines) = (client.follow_moves(), ProgressLines::default());
        client.set_replicas(name, self.replicas).await?;
        if self.wait == Some(Duration::ZERO) {
            return Ok(());
        }
        loop {
            let shards = client.shards_off_goal(name).await?;
            if shards.is_empty() {
                return Ok(());
            }
            if self.wait.is_some_and(|wait| started.elapsed() >= wait) {
                let text = format!(
                    "{} shards of keyspace {name} do not have {} replicas yet; the changes continue",
                    shards.len(),
                    self.replicas
                );
                return Err(Failure::new(Code::DeadlineExceeded, text).into());
            }
            let changes = moves.poll().await;
            for status in changes.iter().filter(|it| shards.contains(&it.shard)) {
                note!("{}", lines.line(status, Instant::now()));
            }
        }
    }
}
