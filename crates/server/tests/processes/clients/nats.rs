//! JetStream through nats-py, FastStream and the npm client.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::installed;
use crate::etcd::program;
use crate::jetstream::{Nodes, Peer, stream_leader};

const LONG: Duration = Duration::from_secs(60);

/// Runs a script, which gets one address in `NATS_URL` and limits its own time. It prints `kill`
/// halfway, and continues when that node, which leads its streams, has been killed.
async fn run_through_a_kill(mut command: Command) {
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

/// Returns the standard output of a command that must succeed.
fn must(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output().expect("it starts");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{}: {said}", output.status);
    said
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the packages that `cargo x clients` installs"]
async fn streams_move_from_nats_server_and_back() {
    let Some(binary) = program("nats-server", "NATS_SERVER_BIN") else { return };
    let (peer, mut nodes) = (Peer::start(&binary).await, Nodes::start(3).await);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/copy_jetstream.py");
    let urls = [&peer.address, &nodes.addresses[0]].map(|it| format!("nats://{it}"));
    must(python(include_str!("nats/moving.py")).arg(script).args(urls));
    nodes.cluster.check_sound();
}

/// The last release whose source package has its tests.
const WITH_TESTS: &str = "2.12.0";

#[test]
#[ignore = "needs the packages that `cargo x clients` installs"]
fn the_jetstream_tests_of_nats_py_pass() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let module = |args: &str| {
        let mut command = Command::new(installed("ATOLL_CLIENTS_PYTHON"));
        command.arg("-m").args(args.split(' ')).current_dir(folder.path());
        command
    };
    let source = format!("nats_py-{WITH_TESTS}");
    must(
        module("pip download --quiet --no-deps --no-binary nats-py")
            .arg(format!("nats-py=={WITH_TESTS}")),
    );
    must(module("tarfile --filter=data --extract").arg(format!("{source}.tar.gz")));
    let source = folder.path().join(source);
    std::fs::write(source.join("tests/utils.py"), include_str!("nats/utils.py")).expect("a file");
    std::fs::write(source.join("conftest.py"), include_str!("nats/conftest.py")).expect("a file");
    let mut pytest = module("pytest -q -W ignore --tb=short tests/test_js.py");
    let said = must(pytest.current_dir(source).env("NODE_BINARY", env!("CARGO_BIN_EXE_atoll")));
    eprintln!("{}", said.lines().last().unwrap_or_default());
    assert!(said.contains("69 passed"), "{said}");
}
