//! Restores a backup.
//!
//! Keyspaces are filled under hidden names and get their own in one catalog transaction, which also
//! has their split policies and the users. So no client sees a part of a backup. The hidden
//! keyspaces are the only record of progress.

use std::time::{Duration, SystemTime};

use atoll_api::TxnOp;
use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::{DataFile, Manifest, SavedKeyspace, SavedLease};
use atoll_backup_files::merge::Part;
use atoll_cluster::catalog::balance::KeyspacePolicy;
use atoll_cluster::{Catalog, plan};

use super::buckets::Buckets;
use super::transfer::{Backup, Progress, SHARDS_AT_ONCE, blocking, concurrently};
use super::users::{MissingUsers, Users};
use super::{fencing, leaderless, regions, settings};
use crate::kv::load::publish;
use crate::{
    Client, Code, Failure, Keys, Keyspace, KeyspaceSpec, LeaseId, LoadData, LoadedKeyspace, Loader,
    Protocol, PutOp, Quota, RegionPolicy, Revision,
};

const HIDDEN: &str = "atoll.restore.";
/// Covers what the original wrote after the backup, even if this machine's clock is behind.
const REVISION_GAP: u64 = 1_000_000_000;
/// Concurrent puts of keys that expire, per shard.
const PUTS_AT_ONCE: usize = 128;
/// As many of the longest keys are 1 MiB.
const KEYS_PER_LEASE_COMMAND: usize = 64;

/// What to do with existing keyspaces that were written to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Existing {
    /// Fails and changes nothing.
    Refuse,
    /// Drops them, with all their data.
    Replace,
}

/// Restores the keyspaces of a verified backup, resuming an interrupted restore if there is one.
pub(super) async fn restore(
    transfer: &Backup,
    manifest: &Manifest,
    existing: Existing,
    users: Users,
) -> Result<(), BackupError> {
    if !manifest.missing.is_empty() && transfer.selection.is_empty() && !transfer.allows_incomplete
    {
        return Err(BackupError::Refused(format!(
            "restore refused: the backup lacks keyspace {}; take another backup, or restore the rest \
             with --allow-incomplete",
            manifest.missing.join(", ")
        )));
    }
    let client = &transfer.client;
    let catalog = client.newest_catalog().await?;
    let manifest = &settings::with_those_of_replaced(manifest, &catalog);
    let prefix = hidden_prefix(manifest) + &transfer.selection_id();
    let started = hidden_keyspaces(client).await?;
    let is_own = |name: &str| name.strip_prefix(&prefix).is_some_and(|rest| !rest.contains('.'));
    if let Some(other) = started.iter().find(|name| !is_own(name)) {
        return Err(BackupError::Refused(format!(
            "restore refused: {other} belongs to a restore of another backup, or of other \
             keyspaces; --abort drops it"
        )));
    }
    if !started.is_empty() {
        transfer.note("continuing the interrupted restore");
    }
    let replaced = check_existing(client, manifest, existing).await?;
    let specs = specs(transfer, manifest, &prefix)?;
    super::users::enforce(transfer, manifest, users).await?;
    let ranges = manifest.keyspaces.iter().flat_map(|saved| &saved.ranges);
    let highest = ranges.map(|range| range.revision).fold(manifest.taken_at, u64::max);
    let revision = Revision(highest.max(replaced.0).saturating_add(REVISION_GAP));
    transfer.report(Progress::Total(manifest.unpacked_bytes()));
    let mut loaded = Vec::new();
    for (saved, (spec, policy)) in manifest.keyspaces.iter().zip(specs) {
        transfer.report(Progress::Keyspace(&saved.name));
        let (hidden, keyspace) = (spec.name.clone(), client.keyspace(&spec.name));
        let mut exists = started.contains(&hidden);
        let is_misplaced = exists && client.keyspace_placement(&hidden).await?.policy != policy;
        if is_misplaced || exists && (spec.protocol.is_hashed() || !saved.leases.is_empty()) {
            // Additions to counters cannot be repeated, and leases may have ended.
            client.drop_keyspace(&hidden).await?;
            exists = false;
        }
        if !exists {
            let min_in_sync = regions::min_in_sync(saved, &spec);
            if min_in_sync == Some(1) {
                let name = &saved.name;
                transfer.note(format!("{name}: with min-in-sync 1, a write may be on one disk"));
            }
            let spec = with_saved_goal(transfer, saved, spec, &policy);
            client.create_with_copies_of(&saved.name, &spec, min_in_sync, &policy).await?;
        }
        match fill(transfer, saved, &keyspace, revision).await? {
            0 => {}
            expired => transfer
                .note(format!("{}: {expired} keys have expired and are left out", saved.name)),
        }
        fill_partitioned(transfer, saved, &keyspace, revision).await?;
        restore_limits(saved, &keyspace).await?;
        client.pass_on_history(&hidden, &saved.name).await?;
        let subjects = saved.subjects.iter().cloned().map(|(name, all)| (name.0, all)).collect();
        loaded.push(LoadedKeyspace { hidden, name: saved.name.clone(), subjects });
    }
    fencing::refuse_old_tokens(transfer, &loaded).await?;
    client.await_resolved(&loaded.iter().map(|it| it.name.as_str()).collect::<Vec<_>>()).await;
    // Clients may have started to use the cluster meanwhile.
    check_existing(client, manifest, existing).await?;
    let users = match &manifest.users {
        Some(file) if transfer.selection.is_empty() || users == Users::Always => {
            Some(MissingUsers::find(transfer, file, users).await?)
        }
        _ => None,
    };
    let plan = |catalog: &Catalog, users: Option<&MissingUsers>| {
        let mut txn = publish(catalog, &loaded)?;
        let mut parts: Vec<_> = users.iter().filter_map(|users| users.plan(catalog)).collect();
        for (saved, LoadedKeyspace { hidden, name, .. }) in manifest.keyspaces.iter().zip(&loaded) {
            parts.extend(plan_settings(catalog, (hidden, name), saved));
        }
        for part in parts {
            txn.compares.extend(part.compares);
            txn.then.extend(part.then);
        }
        Ok(Some(txn))
    };
    let commit =
        |users| client.change_if_needed(move |it| plan(it, users), client.default_deadline());
    match commit(users.as_ref()).await {
        // A record of a user is too large for this cluster.
        Err(failure) if failure.code == Code::TooLarge => commit(None).await?,
        committed => committed?,
    }
    // The record of a hidden keyspace can't be changed.
    for saved in manifest.keyspaces.iter().filter(|it| it.last_writer_wins) {
        client.set_last_writer_wins(&saved.name, true).await?;
    }
    let Some(users) = users else { return Ok(()) };
    users.add(transfer).await.map_err(|mut failure| {
        failure.message += "; the keyspaces are restored, add users with --only-users";
        failure.into()
    })
}

/// Plans the split policy and the quota of a keyspace that gets its name.
fn plan_settings(catalog: &Catalog, names: (&str, &str), saved: &SavedKeyspace) -> Vec<TxnOp> {
    let (mut policy, mut quota) = (KeyspacePolicy::default(), Quota::default());
    (policy.auto_split, policy.target_shards) = (saved.auto_split, saved.target_shards);
    (quota.bytes, quota.rate) = (saved.quota_bytes, saved.quota_rate);
    let policy = plan::balance::restore_keyspace(catalog, names, policy);
    policy.into_iter().chain([plan::quota::restore(catalog, names, quota)]).collect()
}

/// Sets the limits of history.
async fn restore_limits(saved: &SavedKeyspace, keyspace: &Keyspace) -> Result<(), Failure> {
    if let Some(history) = saved.history.map(Into::into) {
        keyspace.set_history_limits(Some(history)).await?;
    }
    if let Some(window) = saved.undo_window_ms.map(Duration::from_millis) {
        keyspace.set_undo_window(Some(window)).await?;
    }
    Ok(())
}

fn hidden_prefix(manifest: &Manifest) -> String {
    format!("{HIDDEN}{:x}.", manifest.taken_at ^ manifest.cluster)
}

/// Drops what interrupted restores left, or `only` the restore of one backup.
pub(super) async fn abort(client: &Client, only: Option<&Manifest>) -> Result<usize, BackupError> {
    let mut hidden = hidden_keyspaces(client).await?;
    hidden.retain(|name| only.is_none_or(|backup| name.starts_with(&hidden_prefix(backup))));
    for name in &hidden {
        client.drop_keyspace(name).await?;
    }
    Ok(hidden.len())
}

async fn hidden_keyspaces(client: &Client) -> Result<Vec<String>, Failure> {
    let names = client.keyspaces().await?.into_iter().map(|info| info.keyspace.name);
    Ok(names.filter(|name| name.starts_with(HIDDEN)).collect())
}

/// Checks that existing keyspaces may be replaced and returns their highest revision.
async fn check_existing(
    client: &Client,
    manifest: &Manifest,
    existing: Existing,
) -> Result<Revision, BackupError> {
    let mut highest = Revision::ZERO;
    for info in client.keyspaces().await? {
        let name = &info.keyspace.name;
        if !manifest.keyspaces.iter().any(|saved| saved.name == *name) {
            continue;
        }
        let keyspace = client.keyspace(name);
        let is_used = if info.keyspace.protocol.is_hashed() {
            leaderless::has_data(keyspace).await?
        } else {
            let revision = keyspace.highest_revision().await?;
            highest = highest.max(revision);
            revision > Revision(1) || !keyspace.streams().await?.is_empty()
        };
        if is_used && existing == Existing::Refuse {
            return Err(BackupError::Refused(format!(
                "restore refused: keyspace {name} exists and was written to; --replace replaces it"
            )));
        }
    }
    Ok(highest)
}

/// The hidden keyspaces, if the cluster has room for their shards and the nodes for their policies.
fn specs(
    transfer: &Backup,
    manifest: &Manifest,
    prefix: &str,
) -> Result<Vec<(KeyspaceSpec, RegionPolicy)>, BackupError> {
    let (mut specs, mut shards, mut names) = (Vec::new(), 0, Vec::new());
    for (number, saved) in manifest.keyspaces.iter().enumerate() {
        let mut spec = spec(transfer, saved, &format!("{prefix}{number}"))?;
        let policy = regions::policy(transfer, &transfer.client.catalog(), saved, &mut spec)?;
        shards += spec.shards.map_or(spec.split_keys.len() + 1, |count| count as usize);
        shards += saved.partitioned.iter().map(|it| it.partitions as usize).sum::<usize>();
        names.push(saved.name.as_str());
        specs.push((spec, policy));
    }
    plan::check_room(&transfer.client.catalog(), shards, &names)
        .map_err(|full| BackupError::Refused(format!("restore refused: {}", full.message)))?;
    Ok(specs)
}

/// The saved options and shard bounds, with fewer replicas on fewer nodes.
fn spec(transfer: &Backup, saved: &SavedKeyspace, name: &str) -> Result<KeyspaceSpec, BackupError> {
    let mut spec = KeyspaceSpec::new(name);
    spec.protocol = Protocol::from_name(&saved.protocol).ok_or_else(|| {
        let SavedKeyspace { name, protocol, .. } = saved;
        BackupError::Refused(format!(
            "restore refused: keyspace {name} has unknown protocol {protocol}"
        ))
    })?;
    let nodes = atoll_cluster::placement::loads(&transfer.client.catalog()).len() as u32;
    let replicas = saved.replicas.min(nodes).min(spec.protocol.replicas_max()).max(1);
    if spec.protocol == Protocol::PrimaryBackup && replicas == 1 {
        transfer.note(format!(
            "{}: restored with protocol raft, since primary-backup needs two nodes",
            saved.name
        ));
        spec.protocol = Protocol::Raft;
    }
    let is_even = spec.protocol == Protocol::Raft && replicas.is_multiple_of(2);
    spec.replicas = Some(replicas - u32::from(is_even));
    spec.shards = spec.protocol.is_hashed().then_some(saved.shards);
    let starts = saved.ranges.iter().map(|range| range.start.0.clone());
    let starts: Vec<_> = starts.filter(|key| !key.is_empty()).collect();
    if let Some(fewer) = spec.split_at_most(&starts) {
        transfer.note(format!("{}: restored with {fewer}", saved.name));
    }
    spec.options.history_revisions = saved.history_revisions;
    spec.options.lease_reads = saved.lease_reads;
    Ok(spec)
}

/// Asks for the saved number of replicas although the cluster has too few nodes. The keyspace then
/// grows when they join.
fn with_saved_goal(
    transfer: &Backup,
    saved: &SavedKeyspace,
    spec: KeyspaceSpec,
    policy: &RegionPolicy,
) -> KeyspaceSpec {
    let goal = saved.replicas.min(spec.protocol.replicas_max());
    let goal = match spec.protocol {
        // A primary-backup keyspace of two replicas needs three to survive a failure with Raft.
        Protocol::Raft if goal == 2 && saved.protocol != Protocol::Raft.name() => 3,
        Protocol::Raft => goal.saturating_sub(1) | 1,
        _ => goal,
    };
    let catalog = transfer.client.catalog();
    let replaced = catalog.keyspace(&saved.name).filter(|at| at.record.protocol == spec.protocol);
    let keeps_more = replaced.and_then(|at| catalog.replicas_to_keep(at.record.id)) > Some(1);
    if goal == 1 && !keeps_more && saved.name != "default" && catalog.nodes().count() >= 3 {
        let remedy = "atoll keyspace set-replicas adds more";
        transfer
            .note(format!("{}: restored with 1 replica, as it was saved; {remedy}", saved.name));
    }
    let Some(first) = spec.replicas.filter(|first| *first < goal) else { return spec };
    let grows = policy.is_empty();
    let then = if grows { "it grows when nodes join" } else { "add nodes and replicas" };
    // With a goal, Raft takes two nodes too.
    let count = if grows && catalog.nodes().count() == 2 { 2 } else { first };
    transfer.note(format!("{}: restored with {count} of {goal} replicas; {then}", saved.name));
    KeyspaceSpec { replicas: Some(if grows { goal } else { first }), ..spec }
}

/// Returns the number of keys that had expired.
async fn fill(
    transfer: &Backup,
    saved: &SavedKeyspace,
    keyspace: &Keyspace,
    revision_min: Revision,
) -> Result<u64, BackupError> {
    if keyspace.protocol().await?.is_hashed() {
        let mut expired = 0;
        for range in &saved.ranges {
            expired += leaderless::restore(transfer, keyspace, &range.file).await?;
        }
        return Ok(expired);
    }
    match keyspace.loader(revision_min).await {
        // The puts below have ended the load of an earlier run, or another write has.
        Err(failure) if failure.code == Code::PreconditionFailed && saved.expiring() > 0 => {
            check_loaded(saved, keyspace).await?;
        }
        loader => load(transfer, saved, keyspace, loader?).await?,
    }
    let parts = saved.parts().into_iter().filter(Part::may_expire);
    let puts = parts.map(|part| put_expiring(transfer.clone(), keyspace.clone(), part));
    Ok(concurrently(SHARDS_AT_ONCE, puts.collect()).await?.into_iter().sum())
}

/// Writes the keys that expire. They can't be loaded: the first expiry would end the load.
async fn put_expiring(
    transfer: Backup,
    keyspace: Keyspace,
    part: Part,
) -> Result<u64, BackupError> {
    let (mut blocks, mut expired) = (part.open(&transfer.folder), 0);
    while let Some(pairs) = blocking(|| blocks.next_pairs())? {
        let (mut puts, mut bytes) = (Vec::new(), 0);
        for (pair, time) in pairs {
            let Some(time) = time else { continue };
            if time <= SystemTime::now() {
                expired += 1;
                continue;
            }
            bytes += pair.cost();
            let (keyspace, op) =
                (keyspace.clone(), PutOp { key: pair.key, value: pair.value, ..PutOp::default() });
            puts.push(async move { Ok(keyspace.put_op_until(op, time).await?) });
        }
        concurrently(PUTS_AT_ONCE, puts).await?;
        transfer.advance(bytes).await;
    }
    Ok(expired)
}

/// Their records name the hidden keyspace by its id, so they are published and dropped with it.
async fn fill_partitioned(
    transfer: &Backup,
    saved: &SavedKeyspace,
    keyspace: &Keyspace,
    revision_min: Revision,
) -> Result<(), BackupError> {
    for it in &saved.partitioned {
        let record = keyspace.stream(it.stream.0.clone()).write_record(it.partitions, None).await?;
        let partitions = transfer.client.keyspace(&record.keyspace_name());
        load_streams(transfer, &it.streams, &partitions.loader(revision_min).await?).await?;
    }
    Ok(())
}

async fn load_streams(
    transfer: &Backup,
    files: &[DataFile],
    loader: &Loader,
) -> Result<(), BackupError> {
    let mut buckets = Buckets::default();
    for file in files {
        let mut blocks = blocking(|| file.open(&transfer.folder))?;
        while let Some(mut block) = blocking(|| blocks.next_block())? {
            buckets.continue_at(loader.revision(), &mut block);
            loader.load(block).await?;
            transfer.advance(blocks.block_bytes()).await;
        }
    }
    Ok(())
}

/// Loads the streams, and the keys that don't expire.
async fn load(
    transfer: &Backup,
    saved: &SavedKeyspace,
    keyspace: &Keyspace,
    loader: Loader,
) -> Result<(), BackupError> {
    load_streams(transfer, &saved.streams, &loader).await?;
    let fill = |part| fill_part(transfer.clone(), keyspace.clone(), loader.clone(), part);
    concurrently(SHARDS_AT_ONCE, saved.parts().into_iter().map(fill).collect()).await?;
    check_loaded(saved, keyspace).await?;
    let mut attachments = Vec::new();
    for SavedLease { id, ttl_ms, keys } in &saved.leases {
        // A lease without keys is granted too.
        for some in keys.chunks(KEYS_PER_LEASE_COMMAND).chain(keys.is_empty().then_some(&[][..])) {
            let (loader, id, ttl_ms) = (loader.clone(), LeaseId(*id), *ttl_ms);
            let keys = some.iter().map(|key| key.0.clone()).collect();
            attachments.push(async move { Ok(loader.load_lease(id, ttl_ms, keys).await?) });
        }
    }
    concurrently(PUTS_AT_ONCE, attachments).await.map(drop)
}

/// Counts the keys that `load` writes last, so that no partly loaded keyspace is published.
async fn check_loaded(saved: &SavedKeyspace, keyspace: &Keyspace) -> Result<(), Failure> {
    let (mut scan, mut keys) = (keyspace.scan(Keys::all()).keys_only().with_stored_expiry(), 0);
    if saved.expiring() == 0 {
        keys = scan.count().await?;
    } else {
        while let Some(kv) = scan.next().await? {
            keys += u64::from(kv.lease.is_none() && scan.expires_at(&kv.key).is_none());
        }
    }
    let (name, expected) = (keyspace.name(), saved.keys().saturating_sub(saved.expiring()));
    if keys == expected {
        return Ok(());
    }
    let text = format!("{name} has {keys} keys, the backup {expected}: use --abort");
    Err(Failure::new(Code::PreconditionFailed, text))
}

/// Loads a range in key order, after the last key that it has.
async fn fill_part(
    transfer: Backup,
    keyspace: Keyspace,
    loader: Loader,
    part: Part,
) -> Result<(), BackupError> {
    let keys = Keys::new(part.keys.start.clone(), part.keys.end.clone());
    let mut loaded = keyspace.scan(keys).descending().keys_only().limit(1);
    let last = loaded.next().await?.map(|pair| pair.key).unwrap_or_default();
    let mut blocks = part.open(&transfer.folder);
    while let Some(mut pairs) = blocking(|| blocks.next_pairs())? {
        pairs.retain(|(pair, time)| pair.key > last && time.is_none());
        let pairs: Vec<_> = pairs.into_iter().map(|(pair, _)| pair).collect();
        if pairs.is_empty() {
            transfer.report(Progress::Bytes(blocks.take_bytes_read()));
        } else {
            loader.load(LoadData::Pairs(pairs)).await?;
            transfer.advance(blocks.take_bytes_read()).await;
        }
    }
    Ok(())
}
