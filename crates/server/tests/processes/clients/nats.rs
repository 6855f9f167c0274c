//! JetStream through nats-py, FastStream and the npm client. Each script prints `kill` halfway, and
//! continues when the node that it is connected to, which leads its streams, has been killed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::harness::Turn;
use crate::jetstream::{Nodes, stream_leader};

const LONG: Duration = Duration::from_secs(60);

fn installed(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("{variable} is not set: run `cargo x clients`")).into()
}

/// Runs a script, which gets one address in `NATS_URL` and limits its own time.
async fn run_through_a_kill(mut command: Command) {
    let _turn = Turn::alone();
    let mut nodes = Nodes::start(3).await;
    let client = nodes.cluster.client(LONG).await;
    let leader = stream_leader(&client).await;
    command.env("NATS_URL", format!("nats://{}", nodes.addresses[leader - 1]));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a script");
    let mut said = Vec::new();
    for line in BufReader::new(child.stdout.take().expect("a pipe")).lines().map_while(Result::ok) {
        if line == "kill" {
            nodes.cluster.kill_node(leader);
            let _ = child.stdin.take().map(|mut it| it.write_all(b"\n"));
        }
        said.push(line);
    }
    let status = child.wait().expect("the script ends");
    assert!(status.success() && said == ["kill", "ok"], "{status}: {said:?}");
    nodes.cluster.check_sound();
}

fn python(script: &str) -> Command {
    let mut command = Command::new(installed("ATOLL_CLIENTS_PYTHON"));
    command.args(["-u", "-c", script]);
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the packages that `cargo x clients` installs"]
async fn nats_py_survives_the_kill_of_a_leader() {
    run_through_a_kill(python(include_str!("nats/nats_py.py"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the packages that `cargo x clients` installs"]
async fn faststream_survives_the_kill_of_a_leader() {
    run_through_a_kill(python(include_str!("nats/faststream_app.py"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the packages that `cargo x clients` installs"]
async fn npm_client_survives_the_kill_of_a_leader() {
    let mut command = Command::new("node");
    command.current_dir(installed("ATOLL_CLIENTS_NODE"));
    command.args(["--input-type=module", "--eval", include_str!("nats/npm.mjs")]);
    run_through_a_kill(command).await;
}
