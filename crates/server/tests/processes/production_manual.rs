//! Runs `docs/production.md`, from the certificates to a restore.
//!
//! The test stands in for the page's block that needs `sudo`: it starts the nodes with the page's
//! file of settings, and overrides their ids, folders and addresses, to use free ports of loopback.
//! All other `sh` blocks run as they are.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::harness::{Cluster, Seaweed, eventually, not_checked};

const PAGE: &str = include_str!("../../../../docs/production.md");
/// A command with this comment is repeated until it succeeds.
const REPEAT: &str = "# may need a second try";
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_leads_from_nothing_to_a_restored_cluster() {
    if Command::new("jq").arg("--version").output().is_err() {
        return not_checked("docs/production.md needs the program jq");
    }
    let Some(s3) = Seaweed::start().await else { return };
    let home = tempfile::tempdir().unwrap();
    let settings = home.path().join("atoll.toml");
    let flag = format!("--config={}", settings.display());
    let mut clusters =
        [("db", 3), ("spare", 1)].map(|(name, nodes)| (name, Cluster::prepare(nodes, &[&flag])));
    let mut page = PAGE.replace("vault/", "lake/");
    for (name, cluster) in &clusters {
        for node in cluster.all() {
            page = page.replace(&format!("{name}{node}.lan:7400"), &cluster.client_address(node));
            page = page.replace(&format!("{name}{node}.lan:7402"), &cluster.http_address(node));
        }
    }
    fs::write(&settings, blocks(&page, "toml").collect::<String>()).unwrap();

    let mut shell =
        Shell { home: home.path(), s3: &s3, exports: String::new(), log: String::new() };
    for line in blocks(&page, "sh").flat_map(str::lines) {
        shell.run(line).await;
        // A cluster starts as soon as it has its certificates.
        for (name, cluster) in &mut clusters {
            if line.contains(&format!("--node {name}1.lan")) {
                let certs = line.split(' ').nth(3).expect("the command names a folder");
                let bucket_keys = if *name == "db" { s3.variables() } else { Vec::new() };
                start(cluster, &home.path().join(certs).join(name), &bucket_keys);
            }
        }
    }
    let log = shell.log;
    for text in ["ok    nodes: all 3 respond", "atoll_backup_", "created stream expiry"] {
        assert!(log.contains(text), "no {text:?} in:\n{log}");
    }
    assert!(log.ends_with("paid"), "the application reads its key in the restored cluster:\n{log}");
    clusters.iter_mut().for_each(|(_, cluster)| cluster.check_sound());
}

/// The blocks of a language, without those that are marked as not run.
fn blocks<'a>(page: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    let parts: Vec<_> = page.split("```").collect();
    (1..parts.len()).step_by(2).filter_map(move |at| {
        let is_run = !parts[at - 1].ends_with("-->\n");
        parts[at].strip_prefix(language)?.strip_prefix('\n').filter(|_| is_run)
    })
}

/// `certs` is the path of a node's certificates, without the end of its host's name.
fn start(cluster: &mut Cluster, certs: &Path, bucket_keys: &[(&str, &str)]) {
    for node in cluster.all() {
        let tls_dir = format!("{}{node}.lan", certs.display());
        let variables = bucket_keys.iter().copied().chain([("ATOLL_TLS_DIR", tls_dir.as_str())]);
        cluster.set_variables(node, variables.map(|(name, it)| (name.into(), it.into())).collect());
    }
    cluster.start_all();
}

/// The operator's machine.
struct Shell<'a> {
    home: &'a Path,
    s3: &'a Seaweed,
    /// The lines so far that set variables.
    exports: String,
    log: String,
}

impl Shell<'_> {
    async fn run(&mut self, line: &str) {
        let binaries = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().expect("a folder");
        let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default());
        let mut bash = Command::new("bash");
        bash.args(["-o", "pipefail", "-ec", &format!("exec 2>&1\n{}{line}", self.exports)]);
        bash.current_dir(self.home).stdin(Stdio::null()).env_clear();
        bash.env("HOME", self.home).env("PATH", path).envs(self.s3.variables());
        let timeout = if line.contains(REPEAT) { TIMEOUT } else { Duration::ZERO };
        let output = eventually(line, timeout, async || {
            let output = bash.output().expect("bash starts");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() { Ok(text) } else { Err(text) }
        })
        .await;
        println!("$ {line}\n{output}");
        self.log += &output;
        if line.starts_with("export ") {
            self.exports += &format!("{line}\n");
        }
    }
}
