//! `atoll doctor --bundle`: one JSON file with what a bug report needs.
//!
//! It is built from named fields only, never from a dump of the catalog, which has password hashes.
//! Each section is collected by itself, so an outage costs only the sections that need a leader.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atoll_client::diagnostics::{inspect, to_json};
use atoll_client::json::{add_regions, add_usage, placement_json, status_json};
use atoll_client::{Client, ClusterFormat, Descriptor, Failure, KeyspaceInfo, Placement};
use atoll_wire::v1::InspectRequest;
use futures_util::future::{FutureExt as _, LocalBoxFuture, join_all};
use serde_json::{Map, Value, json};
use tempfile::NamedTempFile;

use super::Finding;
use crate::cluster::usable_operations;
use crate::exit::Problem;
use crate::output::note;

/// How long the cluster may take for a section. All sections are collected at once.
const SECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// The name of a section, and the call that collects it.
type Section<'a> = (String, LocalBoxFuture<'a, Result<Value, Failure>>);

/// A bundle that is being collected.
pub(super) struct Bundle {
    path: PathBuf,
    /// Only its owner can read it, and it gets its name when it is complete.
    file: NamedTempFile,
    sections: Map<String, Value>,
    /// Why a section could not be collected, by its name.
    missing: Map<String, Value>,
}

impl Bundle {
    /// Fails before anything is collected if the file exists or can't be written.
    pub(super) fn create(path: &Path) -> Result<Self, Problem> {
        if path.symlink_metadata().is_ok() {
            let text = format!("{} exists: remove it, or give another name", path.display());
            return Err(Problem::usage(text));
        }
        let folder = path.parent().filter(|it| !it.is_empty());
        let file = NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))
            .map_err(Problem::file("creation of", path))?;
        Ok(Self { path: path.to_owned(), file, sections: Map::new(), missing: Map::new() })
    }

    /// Collects the sections about the cluster.
    pub(super) async fn collect(&mut self, client: &Client) {
        let collected = sections(client).into_iter().map(|(name, call)| async move {
            (name, tokio::time::timeout(SECTION_TIMEOUT, call).await)
        });
        for (name, result) in join_all(collected).await {
            match result {
                Ok(Ok(section)) => _ = self.sections.insert(name, section),
                Ok(Err(failure)) => self.add_missing(&name, &failure.message),
                Err(_) => self.add_missing(&name, &format!("no response in {SECTION_TIMEOUT:?}")),
            }
        }
    }

    pub(super) fn add_missing(&mut self, section: &str, why: &str) {
        self.missing.insert(section.to_owned(), why.into());
    }

    /// Writes the file, unless another one has got its name meanwhile.
    pub(super) fn finish(mut self, findings: &[Finding]) -> Result<(), Problem> {
        let findings = findings.iter().map(|Finding { level, check, message, .. }| {
            // The further lines of a syntax error quote the configuration file.
            json!({ "level": level.name(), "check": check, "message": message.lines().next() })
        });
        let mut all = Value::Object(self.sections);
        all["findings"] = findings.collect();
        all["missing"] = self.missing.clone().into();
        all["program"] = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "format_max": ClusterFormat::NEWEST.0,
            "os": std::env::consts::OS,
            "architecture": std::env::consts::ARCH,
            "time": atoll_client::rfc3339(SystemTime::now()),
        });
        let failed = Problem::file("write of", &self.path);
        self.file.write_all(format!("{all:#}\n").as_bytes()).map_err(&failed)?;
        self.file.persist_noclobber(&self.path).map_err(|it| failed(it.error))?;
        for (section, why) in &self.missing {
            note!("warning: the bundle lacks {section}: {}", why.as_str().unwrap_or_default());
        }
        note!(
            "wrote {}; it has names and addresses, but no values or secrets",
            self.path.display()
        );
        Ok(())
    }
}

fn sections(client: &Client) -> Vec<Section<'_>> {
    let mut all: Vec<Section<'_>> = vec![
        ("cluster".into(), cluster(client).boxed_local()),
        ("keyspaces".into(), async { Ok(keyspaces(client).await) }.boxed_local()),
        ("operations".into(), operations(client).boxed_local()),
        ("activity".into(), activity(client).boxed_local()),
    ];
    for it in client.known_nodes() {
        all.push((format!("node {}", it.id), node(client, it.client_address).boxed_local()));
    }
    all
}

/// The nodes with their versions and replicas.
async fn cluster(client: &Client) -> Result<Value, Failure> {
    let (status, usage) = tokio::join!(client.cluster_status(), client.usage());
    let mut cluster = status_json(&status?);
    add_usage(&mut cluster, &usage.unwrap_or_default());
    add_regions(&mut cluster, &client.catalog());
    Ok(cluster)
}

/// From the catalog of the node that the client has reached. The bounds of shards are left out,
/// because they are keys of users.
async fn keyspaces(client: &Client) -> Value {
    let usable = client.usable_names().await;
    let catalog = client.catalog();
    let shard = |it: &Descriptor| {
        let members = it.members.iter().map(|member| {
            json!({ "node": member.node.0, "role": format!("{:?}", member.role).to_lowercase() })
        });
        json!({
            "shard": it.shard.0,
            "epoch": it.epoch.0,
            "members": members.collect::<Value>(),
            "is_splitting": it.child.is_some(),
            "is_merging": it.merge.is_some(),
        })
    };
    let keyspace = |KeyspaceInfo { keyspace, shards, .. }: &KeyspaceInfo| {
        json!({
            "name": keyspace.name,
            "protocol": keyspace.protocol.name(),
            "replicas": keyspace.replicas,
            "regions": placement_json(&Placement::of(&catalog, keyspace.id)),
            "shards": shards.iter().map(shard).collect::<Value>(),
        })
    };
    let all = client.known_keyspaces();
    all.iter().filter(|it| usable.contains(&it.keyspace.name)).map(keyspace).collect()
}

async fn operations(client: &Client) -> Result<Value, Failure> {
    let all = usable_operations(client).await?.into_iter();
    Ok(all
        .map(|it| json!({ "id": it.id, "goal": it.goal, "state": it.state, "detail": it.detail }))
        .collect())
}

/// Slow requests, clients, hot keys and events, with a question mark in place of each key.
async fn activity(client: &Client) -> Result<Value, Failure> {
    let (slow, clients, hot_keys, events) = (true, true, true, true);
    let request =
        InspectRequest { slow, clients, hot_keys, events, limit: 1000, ..Default::default() };
    Ok(to_json(&inspect(client, request).await?, |_| "?".to_owned()))
}

/// The settings and the metrics of one node.
async fn node(client: &Client, address: String) -> Result<Value, Failure> {
    let node = client.describe_node(&address).await?;
    let settings = node.settings.into_iter();
    let settings = settings.map(|it| (it.name, json!({ "value": it.value, "from": it.source })));
    let metrics = node.metrics.lines().filter(|line| !line.starts_with('#'));
    Ok(json!({ "settings": Map::from_iter(settings), "metrics": Value::from_iter(metrics) }))
}
