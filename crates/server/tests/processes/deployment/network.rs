//! Hosts and a name server in namespaces, which have no route to the machine's own network.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use crate::harness::{BINARY, Process, is_second_run, not_checked, run_again};

/// The namespace of processes ends them all with the test.
const UNSHARE: &str = "--map-root-user --net --mount --pid --fork --kill-child --mount-proc";
/// The name server never answers for this name.
pub(super) const UNANSWERED: &str = "unanswered";

pub(super) struct Network {
    folder: TempDir,
    names: Arc<Mutex<BTreeMap<String, IpAddr>>>,
    _name_server: JoinSet<()>,
}

impl Network {
    /// Runs the calling test again in namespaces, and returns `None`. In that run it returns the
    /// network, whose name server takes `delay` for each answer.
    pub(super) async fn enter(test: &str, delay: Duration) -> Option<Self> {
        if !is_second_run() {
            if has_namespaces() {
                let mut unshare = Command::new("unshare");
                unshare.args(UNSHARE.split(' '));
                run_again(unshare, test);
            }
            return None;
        }
        let folder = tempfile::tempdir().expect("a folder");
        // Each host reaches the name server at one of its two addresses.
        let resolver =
            "nameserver 10.77.0.254\nnameserver fd77::254\noptions timeout:30 attempts:5\n";
        for (name, text) in [("resolv.conf", resolver), ("nsswitch.conf", "hosts: dns\n")] {
            let file = folder.path().join(name);
            std::fs::write(&file, text).expect("a file");
            run(&format!("mount --bind {} /etc/{name}", file.display()));
        }
        run("ip link set lo up");
        run("ip link add bridge0 up type bridge");
        run("ip address add 10.77.0.254/24 dev bridge0");
        run("ip address add fd77::254/64 dev bridge0 nodad");
        let socket = UdpSocket::bind("[::]:53").await.expect("the port of DNS");
        let (names, mut _name_server) = (Arc::default(), JoinSet::new());
        _name_server.spawn(serve_names(Arc::new(socket), Arc::clone(&names), delay));
        Some(Self { folder, names, _name_server })
    }

    pub(super) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Adds a host that has only this address.
    pub(super) fn add_host(&self, host: usize, address: IpAddr) {
        let file = self.folder().join(format!("host-{host}"));
        std::fs::write(&file, "").expect("a file");
        let (file, suffix) = (file.display(), if address.is_ipv4() { "24" } else { "64 nodad" });
        run(&format!("unshare --net={file} ip link set lo up"));
        run(&format!("ip link add v{host} up master bridge0 type veth peer eth0 netns {file}"));
        run(&format!("nsenter --net={file} ip link set eth0 up"));
        run(&format!("nsenter --net={file} ip address add dev eth0 {address}/{suffix}"));
    }

    pub(super) fn set_name(&self, name: &str, address: IpAddr) {
        self.names.lock().expect("no panic").insert(name.to_owned(), address);
    }

    /// Starts a node with the default ports on a host. Its data and its log have this name.
    pub(super) fn serve(&self, host: usize, name: &str, flags: &str) -> Process {
        let small = "--wal-segment-bytes=32MiB --disk-reserve-bytes=0";
        let line = format!("serve --data={name} --insecure-listen {small} {flags}");
        let mut args = vec![format!("--net=host-{host}"), BINARY.to_owned()];
        args.extend(line.split(' ').map(str::to_owned));
        Process::start_binary(Path::new("nsenter"), self.folder(), name, &args, &[])
    }
}

/// Whether this host lets a test make namespaces.
pub(super) fn has_namespaces() -> bool {
    let probe = Command::new("unshare").args(UNSHARE.split(' ')).args(["ip", "link"]).output();
    let works = probe.is_ok_and(|it| it.status.success());
    if !works {
        not_checked("this needs the programs unshare and ip, and the right to make namespaces");
    }
    works
}

fn run(line: &str) {
    let (program, args) = line.split_once(' ').expect("it has arguments");
    let output = Command::new(program).args(args.split(' ')).output().expect("it starts");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

async fn serve_names(
    socket: Arc<UdpSocket>,
    names: Arc<Mutex<BTreeMap<String, IpAddr>>>,
    delay: Duration,
) {
    let (mut query, mut answers) = ([0; 512], JoinSet::new());
    while let Ok((_, caller)) = socket.recv_from(&mut query).await {
        let Some(answer) = answer_to(&query, &names.lock().expect("no panic")) else { continue };
        let socket = socket.clone();
        answers.spawn(async move {
            // The delay is the fault under test. No assertion waits for it.
            tokio::time::sleep(delay).await;
            socket.send_to(&answer, caller).await
        });
    }
}

/// Answers a query for the address of a name by its first label (RFC 1035, 4.1).
fn answer_to(query: &[u8], names: &BTreeMap<String, IpAddr>) -> Option<Vec<u8>> {
    const HEADER: usize = 12;
    let name = str::from_utf8(&query[HEADER + 1..][..query[HEADER].into()]).ok()?;
    let end = HEADER + query[HEADER..].iter().position(|it| *it == 0)? + 5;
    let (question, kind) = (&query[HEADER..end], query[end - 3]);
    let address = match (names.get(name), kind) {
        _ if name == UNANSWERED => return None,
        (Some(IpAddr::V4(address)), 1) => address.octets().to_vec(),
        (Some(IpAddr::V6(address)), 28) => address.octets().to_vec(),
        _ => Vec::new(),
    };
    let count = u8::from(!address.is_empty());
    let mut answer = [&query[..2], &[0x81, 0x80, 0, 1, 0, count, 0, 0, 0, 0], question].concat();
    if count > 0 {
        answer.extend([0xc0, HEADER as u8, 0, kind, 0, 1, 0, 0, 0, 0, 0, address.len() as u8]);
        answer.extend(address);
    }
    Some(answer)
}
