//! Patroni and etcd3gw, which use etcd's API as JSON.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::installed;
use crate::harness::{Cluster, Ports, ProcessGroup, eventually, http_get, http_json};

const LONG: Duration = Duration::from_secs(180);
/// The shortest TTL that Patroni accepts for its leader key.
const TTL: Duration = Duration::from_secs(20);
/// PostgreSQL does not run as root, so root runs it as this user and group.
const NOBODY: u32 = 65534;

/// Returns the output of a command that succeeds, or its errors.
fn output(command: &mut Command) -> Result<String, String> {
    let done = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
}

/// Patroni with its PostgreSQL server. Both end without a shutdown when this is dropped.
struct Member {
    patroni: Option<ProcessGroup>,
    folder: TempDir,
    api: String,
    port: u16,
}

impl Member {
    fn start(name: &str, cluster: &Cluster, ports: &mut Ports) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (api, port) = (format!("127.0.0.1:{}", ports.reserve()), ports.reserve());
        let (address, at) = (format!("127.0.0.1:{port}"), folder.path());
        let config = json!({
            "scope": "test",
            "name": name,
            "etcd3": { "hosts": cluster.endpoints() },
            "restapi": { "listen": api, "connect_address": api },
            "watchdog": { "mode": "off" },
            "bootstrap": {
                "dcs": { "ttl": TTL.as_secs(), "loop_wait": 2, "retry_timeout": 9 },
                "initdb": ["no-sync"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": at.join("data"),
                "pgpass": at.join("pgpass"),
                "bin_dir": installed("ATOLL_CLIENTS_BIN"),
                "authentication": {
                    "superuser": { "username": "postgres" },
                    "replication": { "username": "replicator" },
                },
                "parameters": { "unix_socket_directories": at },
                "basebackup": { "checkpoint": "fast" },
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            },
        });
        fs::write(at.join("patroni.yml"), config.to_string()).expect("a file");
        let log = File::create(at.join("log")).expect("a file");
        let mut command = Command::new(installed("ATOLL_CLIENTS_PYTHON"));
        command.args(["-m", "patroni", "patroni.yml"]).current_dir(at).env("HOME", at);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a file")).stderr(log);
        if geteuid().is_root() {
            std::os::unix::fs::chown(at, Some(NOBODY), Some(NOBODY)).expect("a new owner");
            command.uid(NOBODY).gid(NOBODY);
        }
        Self { patroni: Some(ProcessGroup::start(&mut command)), folder, api, port }
    }

    /// Fails with Patroni's log unless it reports this role.
    fn check_role(&self, role: &str) -> Result<(), String> {
        match http_get(&self.api, &format!("/{role}")) {
            Ok((200, _)) => Ok(()),
            other => {
                let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
                Err(format!("{other:?}\n{log}"))
            }
        }
    }

    fn sql(&self, statement: &str) -> Result<String, String> {
        let server = format!("postgresql://postgres@127.0.0.1:{}", self.port);
        let psql = installed("ATOLL_CLIENTS_BIN").join("psql");
        output(Command::new(psql).args(["-XAtc", statement, &server]))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Patroni first, or it would restart the server, which has a process group of its own.
        self.patroni = None;
        let file = fs::read_to_string(self.folder.path().join("data/postmaster.pid"));
        let server = file.ok().and_then(|text| text.lines().next()?.parse::<u32>().ok());
        if let Some(server) = server.and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process(server, Signal::QUIT);
        }
    }
}

fn call(cluster: &Cluster, node: usize, route: &str, body: &Value) -> Value {
    let request = format!("POST /v3/{route}");
    let response = http_json(&cluster.client_address(node), &request, "", body);
    let (status, body) = response.expect("a response");
    assert_eq!(status, 200, "{body}");
    body
}

/// The node that leads etcd's keyspace.
fn leader(cluster: &Cluster) -> usize {
    let status = call(cluster, 1, "maintenance/status", &json!({}));
    status["leader"].as_str().and_then(|id| id.parse().ok()).expect("a leader")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Patroni and PostgreSQL, which `cargo x clients` installs"]
async fn patroni_keeps_its_leader_without_atolls_and_then_fails_over() {
    let mut ports = Ports::new();
    let mut cluster = Cluster::start(3, &[]).await;
    let first = Member::start("first", &cluster, &mut ports);
    eventually("the first is primary", LONG, async || first.check_role("primary")).await;
    let second = Member::start("second", &cluster, &mut ports);
    eventually("the second is a replica", LONG, async || second.check_role("replica")).await;

    // The key is `/service/test/leader`.
    let range = json!({ "key": "L3NlcnZpY2UvdGVzdC9sZWFkZXI=" });
    let killed = leader(&cluster);
    let before = call(&cluster, killed, "kv/range", &range)["kvs"][0].take();
    assert!(before["lease"].is_string(), "{before}");
    cluster.kill_node(killed);
    let killed_at = Instant::now();
    eventually("the leader key outlives its TTL", LONG, async || {
        assert_eq!(first.sql("select pg_is_in_recovery()").as_deref(), Ok("f"));
        (killed_at.elapsed() > TTL * 3 / 2).ok_or_else(String::new)
    })
    .await;
    assert_eq!(call(&cluster, killed % 3 + 1, "kv/range", &range)["kvs"][0], before);
    first.check_role("primary").unwrap();

    first.sql("create table t as select 1 as n").unwrap();
    eventually("the row is replicated", LONG, async || second.sql("table t")).await;
    drop(first);
    eventually("the second is primary", LONG, async || second.check_role("primary")).await;
    eventually("it takes writes", LONG, async || second.sql("insert into t values (2)")).await;
    assert_eq!(second.sql("select sum(n) from t").as_deref(), Ok("3"));
    cluster.check_sound();
}

/// Its arguments are a port and a prefix.
const ETCD3GW: &str = "
import sys, etcd3gw
client, prefix = etcd3gw.client(host='127.0.0.1', port=int(sys.argv[1])), sys.argv[2]
key = prefix + 'key'
assert len(client.members()) == 3 and client.status()['version']
events, cancel = client.watch_prefix(prefix)
try:
    lease = client.lease(ttl=600)
    assert client.create(key, '1', lease=lease) and not client.create(key, '2')
    assert lease.refresh() == 600 and lease.ttl() > 0 and lease.keys() == [key.encode()]
    assert lease.revoke() and client.get(key) == []
    assert next(events)['kv']['value'] == b'1' and next(events)['type'] == 'DELETE'
finally:
    cancel()
assert client.put(key, '3') and client.replace(key, '3', '4') and not client.replace(key, '3', '5')
with client.lock(prefix) as lock:
    assert lock.is_acquired() and not client.lock(prefix).acquire()
print([value for value, _ in client.get_prefix('run/')])
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd3gw, which `cargo x clients` installs"]
async fn etcd3gw_works_before_and_after_the_leader_is_killed() {
    let mut cluster = Cluster::start(3, &[]).await;
    let killed = leader(&cluster);
    let address = cluster.client_address(killed % 3 + 1);
    let run = |prefix| {
        let (_, port) = address.split_once(':').expect("a port");
        output(Command::new(installed("ATOLL_CLIENTS_PYTHON")).args(["-c", ETCD3GW, port, prefix]))
    };
    assert_eq!(run("run/1/").as_deref(), Ok("[b'4']"));
    cluster.kill_node(killed);
    assert_eq!(run("run/2/").as_deref(), Ok("[b'4', b'4']"));
    cluster.check_sound();
}
