//! `backup create --from-data`: a backup from the data folders of stopped nodes.

mod folder;
mod keyspace;
mod stream;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use atoll_backup_files::blocks::failed;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::local;
use atoll_backup_files::manifest::Manifest;
use atoll_backup_files::names::COPIES;
use atoll_client::backup::{Recipient, offline};
use atoll_client::{
    Bytes, Descriptor, KeyEnd, KeyspaceId, KeyspaceInfo, KeyspaceRecord, Protocol, RangeQuery,
    Role, ShardId,
};
use atoll_cluster::Catalog;
use atoll_node::offline::{OfflineCluster, Stored};

use self::folder::StoppedNode;
use self::keyspace::KeyspaceWriter;
use crate::exit::Problem;
use crate::expiry;

/// Writes a backup of all that can be read. If data is known to be missing, that is an error
/// although the backup is usable.
pub(super) fn create(
    folder: &Path,
    data: &[PathBuf],
    recipients: Vec<Recipient>,
) -> Result<(), Problem> {
    Recipient::check_together(&recipients)?;
    let folder = &Folder::new(folder).encrypted_to(recipients);
    if folder.to_str().is_some_and(atoll_fs::objects::is_url) {
        let text = "--from-data works on copies inside the backup's folder: give a local folder, \
                    then copy its files to the bucket";
        return Err(Problem::usage(text));
    }
    let nodes: Vec<_> =
        data.iter().map(|path| StoppedNode::open(path)).collect::<Result<_, _>>()?;
    check_folders(folder, &nodes)?;
    let _lock = local::lock(folder)?;
    let mut manifest = local::clear(folder)?;
    let copies = folder.join(COPIES);
    fs::DirBuilder::new().mode(0o700).create(&copies).map_err(failed("creation", &copies))?;
    let missing = write(folder, &nodes, &mut manifest);
    fs::remove_dir_all(&copies).map_err(failed("removal", &copies))?;
    let missing = missing?;
    manifest.warnings.extend(missing.iter().map(|what| format!("missing: {what}")));
    manifest.encrypt(folder)?;
    manifest.save_complete(folder)?;
    super::report_contents(&manifest.into());
    if missing.is_empty() {
        return Ok(());
    }
    let text = "the backup is written and can be restored, but lacks the data named above";
    Err(Problem::Local(text.to_owned()))
}

fn check_folders(backup: &Path, nodes: &[StoppedNode]) -> Result<(), Problem> {
    let backup = std::path::absolute(backup).map_err(failed("read", backup))?;
    let parent = backup.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    for node in nodes {
        let differs = |other: &&StoppedNode| {
            other.cluster != node.cluster
                || other.founding.zip(node.founding).is_some_and(|(a, b)| a != b)
        };
        let cause = if let Some(other) = nodes.iter().find(differs) {
            format!(
                "belongs to another cluster than {}, or one missed an upgrade",
                other.path.display()
            )
        } else if node.path.canonicalize().is_ok_and(|path| parent.starts_with(path)) {
            "must not contain the backup".to_owned()
        } else {
            continue;
        };
        return Err(Problem::usage(format!("backup refused: {} {cause}", node.path.display())));
    }
    Ok(())
}

/// Writes the data files. Returns what is missing.
fn write(
    folder: &Folder,
    nodes: &[StoppedNode],
    manifest: &mut Manifest,
) -> Result<Vec<String>, Problem> {
    let mut cluster = OfflineCluster::default();
    for (number, node) in nodes.iter().enumerate() {
        node.read(&folder.join(COPIES).join(number.to_string()), &mut cluster)?;
        manifest.cluster = node.cluster;
    }
    let mut missing = cluster.settle_transactions();
    missing.append(&mut cluster.lost_writes);
    missing.extend(cluster.merge_damaged_replicas());
    manifest.warnings.append(&mut cluster.warnings);
    manifest.taken_at = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;

    let catalog = read_catalog(&cluster).unwrap_or_else(|cause| {
        missing.push(format!("users and the names of keyspaces: {cause}"));
        Catalog::new()
    });
    let folder = &folder.clone().compressed();
    let mut writer = KeyspaceWriter::new(folder, &cluster, &catalog);
    offline::save_users(folder, catalog.auth(), manifest)?;
    let all = keyspaces(&catalog, &cluster);
    for info in &all {
        let is_saved = !offline::is_internal(&info.keyspace.name);
        if is_saved || info.keyspace.id == KeyspaceId::SYSTEM {
            manifest.warnings.extend(possible_loss(info, &catalog, &cluster));
        }
        if is_saved {
            let mut saved = offline::describe(&catalog, info);
            writer.write(info, &mut saved)?;
            for record in catalog.partitioned().visible_in(info.keyspace.id) {
                let Some(hidden) = all.iter().find(|it| it.keyspace.id == record.keyspace) else {
                    continue;
                };
                manifest.warnings.extend(possible_loss(hidden, &catalog, &cluster));
                saved.partitioned.push(writer.write_partitions(hidden, record)?);
            }
            manifest.keyspaces.push(saved);
        }
    }
    Ok([missing, writer.missing].concat())
}

fn read_catalog(cluster: &OfflineCluster) -> Result<Catalog, Box<dyn std::error::Error>> {
    let Stored { state, engine } =
        cluster.strict.get(&ShardId::SYSTEM).ok_or("no folder has the catalog")?;
    let (mut catalog, mut next) = (Catalog::new(), Some(Bytes::new()));
    while let Some(start) = next {
        let page = state.range(&*engine.view(), &RangeQuery::new(start, KeyEnd::ToEnd))?;
        for kv in page.kvs {
            catalog.put(&kv.key, &kv.value, kv.mod_revision)?;
        }
        next = page.more;
    }
    Ok(catalog)
}

/// The keyspaces of the catalog, and under the name `keyspace-ID` those that are newer than it.
fn keyspaces(catalog: &Catalog, cluster: &OfflineCluster) -> Vec<KeyspaceInfo> {
    let known = catalog.keyspaces().map(|record| {
        let shards = catalog.shards_in(record.id, b"", None).cloned().collect();
        KeyspaceInfo { keyspace: record.clone(), shards }
    });
    let first_unknown = catalog.next_ids().map_or(KeyspaceId::DEFAULT, |next| next.record.keyspace);
    let unknown = cluster.descriptors.range(first_unknown..).filter_map(|(&id, shards)| {
        let shards: Vec<_> = shards.values().filter(|shard| !shard.dropped).cloned().collect();
        let Descriptor { protocol, options, ref members, .. } = *shards.first()?;
        let (name, replicas, unknown) =
            (format!("keyspace-{id}"), members.len() as u32, Bytes::new());
        let keyspace = KeyspaceRecord { name, id, protocol, replicas, options, unknown };
        Some(KeyspaceInfo { keyspace, shards })
    });
    known.chain(unknown).collect()
}

/// A warning unless every acknowledged write of the keyspace must be in one of the folders.
fn possible_loss(
    info: &KeyspaceInfo,
    catalog: &Catalog,
    cluster: &OfflineCluster,
) -> Option<String> {
    let unsure: Vec<_> =
        info.shards.iter().filter(|it| !is_covered(it, catalog, cluster)).collect();
    let (name, count, all) = (&info.keyspace.name, unsure.len(), info.shards.len());
    let clocks =
        unsure.iter().filter_map(|it| Some(cluster.strict.get(&it.shard)?.state.clock().0));
    let writes = match clocks.filter(|ms| *ms > 0).min() {
        Some(ms) => format!("writes after {}", expiry::show(expiry::from_millis(ms))),
        None => "recent writes".to_owned(),
    };
    (count > 0).then(|| {
        format!(
            "{name}: {writes} may be missing: too few replicas of {count} of {all} shards were read"
        )
    })
}

/// Whether the replicas that were read meet every set of replicas that can acknowledge a write.
fn is_covered(shard: &Descriptor, catalog: &Catalog, cluster: &OfflineCluster) -> bool {
    let read: BTreeSet<_> = cluster.complete.get(&shard.shard).into_iter().flatten().collect();
    let voters = shard.members.iter().filter(|member| member.role != Role::Learner);
    let unread = voters.clone().filter(|member| !read.contains(&member.node)).count();
    match shard.protocol {
        Protocol::Raft => unread <= voters.count() / 2,
        Protocol::PrimaryBackup if unread > 0 => {
            // The in-sync set is only as current as the catalog.
            let system =
                catalog.live_shard(ShardId::SYSTEM).filter(|it| it.protocol == Protocol::Raft);
            let mut in_sync = catalog.in_sync(shard.shard).into_iter().flat_map(|it| &it.nodes);
            in_sync.any(|node| read.contains(node))
                && system.is_some_and(|it| is_covered(it, catalog, cluster))
        }
        Protocol::PrimaryBackup | Protocol::Leaderless => unread == 0,
    }
}
