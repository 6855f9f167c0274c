//! `etcdctl user`, `role` and `auth` print the same with Atoll as with etcd.

use std::path::Path;
use std::process::Command;

use atoll_base::Rng;

use super::peer::{Peer, program};
use crate::harness::{Cluster, sized};

const SCRIPT: &str = "auth enable; user add root:pw; user add root:pw; user add app:pw; \
    user add cert --no-password; role add app; user grant-role app app; \
    role grant-permission app readwrite --prefix app/; role grant-permission app write drop; \
    role grant-permission app read --from-key x; role get app; put secret 1; auth enable; \
    get secret; get secret --user=app:wrong; get secret --user=none:pw; get secret APP; \
    put app/1 v APP; get --prefix app/ APP; get --prefix app APP; get --from-key y APP; \
    put y 1 APP; put drop 1 APP; put drop 2 --prev-kv APP; del drop APP; del a z APP; \
    lock app/lock true APP; user list APP; user get app APP; user get root APP; role get app APP; \
    role add more APP; auth disable APP; user delete root ROOT; user revoke-role root root ROOT; \
    role delete root ROOT; user get app --detail ROOT; user passwd app --interactive=false ROOT; \
    get app/1 APP; get app/1 --user=app:new; auth disable ROOT; get secret; get secret APP";

/// Returns the output, without the client's own log lines.
fn run(etcdctl: &Path, address: &str, line: &str, input: &Path) -> (bool, Vec<String>) {
    let done = Command::new(etcdctl)
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", address, "--dial-timeout=60s", "--command-timeout=60s"])
        .args(line.replace("APP", "--user=app:pw").replace("ROOT", "--user=root:pw").split(' '))
        .stdin(std::fs::File::open(input).expect("the input"))
        .output()
        .expect("etcdctl runs");
    let text = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    let lines = text.lines().filter(|line| !line.starts_with('{')).map(str::to_owned);
    (done.status.success(), lines.collect())
}

fn random_line(rng: &mut Rng) -> String {
    let mut pick = |all: &[&'static str]| all[rng.below(all.len() as u64) as usize];
    let (user, role) = (pick(&["app", "u"]), pick(&["app", "r"]));
    let (action, keys) = (pick(&["read", "write", "readwrite"]), pick(&["b", "c e", "--prefix f"]));
    match rng.below(16) {
        0 | 1 => format!("user add {user} --no-password"),
        2 => format!("user delete {user}"),
        3 | 4 => format!("user grant-role {user} {role}"),
        5 => format!("user revoke-role {user} {role}"),
        6 => format!("user get {user} --detail"),
        7 | 8 => format!("role add {role}"),
        9 => format!("role delete {role}"),
        10 | 11 => format!("role grant-permission {role} {action} {keys}"),
        12 => format!("role revoke-permission {role} {keys}"),
        13 => format!("role get {role}"),
        14 => "user list".to_owned(),
        _ => "role list".to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_auth_commands_match_etcd() {
    let programs = program("etcd", "ETCD_BIN").zip(program("etcdctl", "ETCDCTL_BIN"));
    let Some((etcd, etcdctl)) = programs else { return };
    let (peer, cluster) = (Peer::start(&etcd).await, Cluster::start(1, &[]).await);
    let input = cluster.folder().join("input");
    std::fs::write(&input, "new\n").unwrap();
    let mut rng = Rng::new(1);
    let random = (0..sized(80, 2000)).map(|_| random_line(&mut rng));
    let mut differences = Vec::new();
    for line in SCRIPT.split("; ").map(str::to_owned).chain(random) {
        let addresses = [&peer.address, &cluster.client_address(1)];
        let [theirs, ours] = addresses.map(|address| run(&etcdctl, address, &line, &input));
        if theirs != ours {
            differences.push(format!("{line}: etcd {theirs:?}, Atoll {ours:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
