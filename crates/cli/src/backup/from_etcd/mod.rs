//! Converts a snapshot of etcd into a backup, which is then restored like any other.
//!
//! etcd orders pairs by revision and keeps their history. So the newest version of each key is
//! found first; memory holds the keys, and values are read from the file when they are written.

mod bbolt;
mod users;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use atoll_backup_files::blocks::BlockWriter;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{
    DataFile, Key, Manifest, SavedKeyspace, SavedLease, SavedRange,
};
use atoll_client::backup::offline;
use atoll_client::{Bytes, KeyValue, LoadData, Protocol, Revision, ShardOptions};
use atoll_cluster::plan::validate_name;
use atoll_state_machine::MachineLimits;
use atoll_wire::etcd::mvccpb;
use prost::Message;
use tempfile::TempDir;

use self::bbolt::{Database, invalid};
use crate::exit::Problem;

const BLOCK_BYTES: u64 = 256 << 10;
const WARNINGS_MAX: usize = 100;
/// A key of the bucket `key`: revision, `_`, number within the revision, and `t` for a delete.
const REVISION_KEY_BYTES: usize = 17;

/// `leasepb.Lease`, in seconds.
#[derive(Message)]
struct StoredLease {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    ttl: u64,
}

/// The keys and leases of a snapshot.
#[derive(Default)]
struct Contents {
    revision: u64,
    /// Offset and length of each key's newest version.
    keys: BTreeMap<Bytes, (u64, usize)>,
    leases: BTreeMap<u64, SavedLease>,
}

/// Returns a temporary folder with a backup that holds the snapshot as `keyspace`.
pub(super) fn convert(snapshot: &Path, keyspace: &str) -> Result<TempDir, Problem> {
    validate_name(keyspace)?;
    if offline::is_internal(keyspace) {
        return Err(Problem::usage(format!("keyspace {keyspace} is reserved")));
    }
    let refused = |error| Problem::Local(format!("{} is refused: {error}", snapshot.display()));
    let database = File::open(snapshot).and_then(Database::open).map_err(refused)?;
    let Contents { revision, keys, mut leases } = read(&database).map_err(refused)?;
    let (auth, notes) = users::read(&database, keyspace).map_err(refused)?;

    let folder = tempfile::Builder::new().prefix("atoll-etcd-").tempdir();
    let folder =
        folder.map_err(|error| Problem::local("creation of a temporary folder", &error))?;
    let (files, name) = (Folder::new(folder.path()), "shard-1".to_owned());
    let mut writer = BlockWriter::create(&files, &name)?;
    let (mut block, mut bytes, limits) = (Vec::new(), 0, MachineLimits::default());
    let mut warnings = Vec::new();
    for position in keys.into_values() {
        let pair = read_pair(&database, position, &mut leases).map_err(refused)?;
        let (key, value) = (pair.key.len() as u64, pair.value.len() as u64);
        if (key > limits.key_bytes_max || value > limits.value_bytes_max)
            && warnings.len() < WARNINGS_MAX
        {
            let start = pair.key[..pair.key.len().min(64)].escape_ascii();
            warnings.push(format!(
                "key {start} has {key} bytes and its value {value}: more than the defaults of \
                 key_bytes_max or value_bytes_max"
            ));
        }
        if bytes + pair.cost() > BLOCK_BYTES && !block.is_empty() {
            writer.write(&LoadData::Pairs(std::mem::take(&mut block)))?;
            bytes = 0;
        }
        bytes += pair.cost();
        block.push(pair);
    }
    writer.write(&LoadData::Pairs(block))?;
    let keys_max = leases.values().map(|lease| lease.keys.len() as u64).max().unwrap_or(0);
    if leases.len() as u64 > limits.leases_max || keys_max > limits.lease_keys_max {
        warnings.push(format!(
            "there are {} leases with up to {keys_max} keys; the limits are {} and {}",
            leases.len(),
            limits.leases_max,
            limits.lease_keys_max
        ));
    }
    warnings.extend(notes);
    let file = DataFile::new(name, writer.finish()?);
    let saved = SavedKeyspace {
        name: keyspace.to_owned(),
        protocol: Protocol::Raft.name().to_owned(),
        replicas: 3,
        shards: 1,
        history_revisions: ShardOptions::ALL_HISTORY,
        ranges: vec![SavedRange { revision, file, ..SavedRange::default() }],
        leases: leases.into_values().collect(),
        ..SavedKeyspace::default()
    };
    let mut manifest = Manifest {
        // Names the hidden keyspace, so that a repeated command finds it.
        cluster: database.hash.iter().fold(0, |id, byte| id << 8 | u64::from(*byte)),
        keyspaces: vec![saved],
        warnings,
        ..Manifest::default()
    };
    offline::save_users(&files, &auth, &mut manifest)?;
    manifest.save_complete(folder.path())?;
    Ok(folder)
}

fn read(database: &Database) -> io::Result<Contents> {
    let mut all = Contents::default();
    database.scan("key", &mut |revision, value, offset| {
        all.revision = revision_of(revision)?;
        let key = mvccpb::KeyValue::decode(value)?.key;
        match revision.get(REVISION_KEY_BYTES) {
            Some(b't') => all.keys.remove(&key),
            // What `etcdutl snapshot restore --bump-revision` leaves.
            _ if key.is_empty() => None,
            _ => all.keys.insert(key, (offset, value.len())),
        };
        Ok(())
    })?;
    // A compaction may have removed the last delete.
    database.scan("meta", &mut |key, value, _| {
        if key.ends_with(b"CompactRev") {
            all.revision = all.revision.max(revision_of(value)?);
        }
        Ok(())
    })?;
    database.scan("lease", &mut |_, value, _| {
        let StoredLease { id, ttl } = StoredLease::decode(value)?;
        let ttl_ms = ttl.saturating_mul(1000);
        all.leases.insert(id, SavedLease { id, ttl_ms, keys: Vec::new() });
        Ok(())
    })?;
    Ok(all)
}

/// Also adds the key to its lease. As in etcd, a key whose lease is missing stays without one.
fn read_pair(
    database: &Database,
    (offset, length): (u64, usize),
    leases: &mut BTreeMap<u64, SavedLease>,
) -> io::Result<KeyValue> {
    let mut encoded = vec![0; length];
    database.file.read_exact_at(&mut encoded, offset)?;
    let stored = mvccpb::KeyValue::decode(Bytes::from(encoded))?;
    if let Some(lease) = leases.get_mut(&(stored.lease as u64)) {
        lease.keys.push(Key(Bytes::copy_from_slice(&stored.key)));
    }
    // Keys that were migrated from etcd 2 have version 1 even if they were modified.
    let version_min = if stored.create_revision == stored.mod_revision { 1 } else { 2 };
    Ok(KeyValue {
        key: stored.key,
        value: stored.value,
        create_revision: Revision(stored.create_revision as u64),
        mod_revision: Revision(stored.mod_revision as u64),
        version: stored.version.max(version_min) as u64,
        lease: None,
    })
}

fn revision_of(key: &[u8]) -> io::Result<u64> {
    let main = key.first_chunk().ok_or_else(|| invalid("it is damaged: a revision is malformed"));
    Ok(u64::from_be_bytes(*main?))
}
