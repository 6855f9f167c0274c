//! An `atoll dev` process on free ports.

use std::time::Duration;

use atoll_client::{Client, Options};
use tempfile::TempDir;

use super::process::{Process, command};
use super::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct DevCluster {
    pub(crate) process: Process,
    pub(crate) console: String,
    /// The client address of each node.
    pub(crate) endpoints: Vec<String>,
    pub(crate) folder: TempDir,
}

impl DevCluster {
    pub(crate) async fn start(nodes: usize) -> Self {
        Self::with(&[&format!("--nodes={nodes}")]).await
    }

    pub(crate) async fn with(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let args = ["dev", "--port=0"].iter().chain(flags);
        let args: Vec<_> = args.map(ToString::to_string).collect();
        // A killed process can't delete its data, so the data goes into this folder.
        let variables = [("TMPDIR", folder.path().to_str().expect("a UTF-8 path"))];
        let process = Process::start_with(folder.path(), "dev", &args, &variables);
        let output = eventually("the cluster is up", TIMEOUT, async || {
            let output = process.said();
            if output.contains("Ctrl-C") { Ok(output) } else { Err(output) }
        })
        .await;
        let addresses = |label| {
            let rests = output.split(label).skip(1);
            rests.filter_map(|rest| rest.split([',', '\n']).next()).map(str::to_owned)
        };
        let console = addresses("console: http://").next().expect("the console's address");
        Self { process, console, endpoints: addresses(": clients ").collect(), folder }
    }

    pub(crate) async fn client(&self) -> Client {
        let options = Options { timeout: TIMEOUT, ..Options::default() };
        let builder = Client::builder().addresses(&self.endpoints).options(options);
        builder.connect().await.expect("the cluster is up")
    }

    /// Runs a client command, given as words with spaces between them, that must succeed.
    pub(crate) fn run(&self, args: &str) {
        let mut command = command(self.folder.path());
        command.args(args.split(' ')).env("ATOLL_ENDPOINTS", self.endpoints.join(","));
        let output = command.output().expect("the binary starts");
        assert!(output.status.success(), "{args}: {output:?}");
    }
}
