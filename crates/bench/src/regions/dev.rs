//! An `atoll dev` with three regions of three nodes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_client::{Client, NodeId, Options};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::process::{self, Server};
use crate::scale::cluster::http_get;

const START_MAX: Duration = Duration::from_secs(120);

pub(super) struct Dev {
    server: Server,
    binary: PathBuf,
    /// What it has printed.
    output: String,
    folder: TempDir,
}

impl Dev {
    pub(super) async fn start(binary: PathBuf, folder: &Path, rtt: &str) -> Result<Self> {
        let folder = tempfile::tempdir_in(folder)?;
        let (log, mut command) = (folder.path().join("dev.log"), Command::new(&binary));
        command.args(["dev", "--port=0", "--regions=eu,us,ap", "--rtt", rtt, "--data"]);
        let mut server = Server::start(command.arg(folder.path().join("data")), &log)?;
        let deadline = Instant::now() + START_MAX;
        loop {
            let (state, output) = (server.check(), std::fs::read_to_string(&log)?);
            if output.contains("Ctrl-C") {
                return Ok(Self { server, binary, output, folder });
            }
            state.with_context(|| output.clone())?;
            ensure!(Instant::now() < deadline, "no cluster after {START_MAX:?}: {output}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// The addresses that follow a label in the output.
    fn addresses<'a>(&'a self, label: &'a str) -> impl Iterator<Item = &'a str> {
        self.output.split(label).skip(1).filter_map(|rest| rest.split([',', '\n']).next())
    }

    /// A client in a region. Without one, its connections are not delayed.
    pub(super) async fn client(&self, region: Option<&str>) -> Result<Client> {
        let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
        let builder = Client::builder().addresses(self.addresses(": clients ")).options(options);
        Ok(builder.region(region.map(str::parse).transpose()?).connect().await?)
    }

    /// Runs `atoll dev ACTION --region REGION`.
    pub(super) fn act(&self, action: &str, region: &str) -> Result<()> {
        let console = self.addresses("console: http://").next().context("there is no console")?;
        let args = ["dev", action, "--region", region, "--console", console];
        let output = Command::new(&self.binary).args(args).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Runs `atoll backup create`. In this process its file IO would delay the measured writes.
    pub(super) async fn backup_from(&self, region: &str) -> Result<()> {
        let endpoints = self.addresses(": clients ").collect::<Vec<_>>().join(",");
        let mut command = Command::new(&self.binary);
        command.args(["backup", "create"]).arg(self.folder.path().join("backup"));
        command.args(["--timeout=60", "--region", region, "--endpoints", &endpoints]);
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// The bytes of all snapshots that a node has sent.
    pub(super) async fn snapshot_bytes(&self, node: NodeId) -> Result<u64> {
        let port = self.addresses(", http://127.0.0.1:").nth(node.0 as usize - 1);
        let metrics = http_get(port.context("no such node")?.parse()?, "/metrics").await?;
        let value =
            |line: &str| line.strip_prefix("atoll_snapshot_sent_bytes_total ")?.parse().ok();
        metrics.lines().find_map(value).context("the metrics lack the bytes of snapshots")
    }

    pub(super) async fn stop(self) -> Result<()> {
        process::stop_all(vec![self.server]).await
    }
}
