//! `Maintenance.Snapshot`: the store as a database of etcd, which `etcdctl snapshot restore` reads.
//!
//! etcd orders pairs by revision and Atoll by key. So pairs are spooled to a temporary file, and
//! only their positions are sorted in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_api::{Expiries, KeyValue};
use atoll_base::{Code, LeaseId, Revision, Rng, Timestamp};
use atoll_cluster::Include;
use atoll_gateway::etcd::refusal::refused;
use atoll_gateway::etcd::translate;
use atoll_wire::etcd::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::bbolt::BoltWriter;
use super::lease::TTL_MAX;
use super::maintenance::everything;
use super::{CallContext, VERSION};

const CHUNK_BYTES: u64 = 256 << 10;
/// Buckets that etcd expects, and fills when it restores or starts.
const EMPTY_BUCKETS: [&str; 7] =
    ["alarm", "auth", "authRoles", "authUsers", "cluster", "members", "members_removed"];

/// Each snapshot takes twice the size of the store in temporary files; further ones wait.
static IN_PROGRESS: Semaphore = Semaphore::const_new(2);

type Sender = mpsc::Sender<Result<pb::SnapshotResponse, Status>>;

/// A lease as etcd stores it.
#[derive(Message)]
struct StoredLease {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    ttl_seconds: u64,
}

impl CallContext {
    /// Sends the store as of one revision of this node's replica, using files in `folder`.
    pub(super) async fn send_snapshot(
        &self,
        (folder, now): (PathBuf, Timestamp),
        sender: Sender,
    ) -> Result<(), Status> {
        self.check_region()?;
        let _permit = IN_PROGRESS.acquire().await;
        let file = tempfile::tempfile_in(&folder)?;
        let mut spool = Spool { file, bytes: 0, positions: Vec::new() };
        let (mut revision, mut lease_ids) = (Revision::ZERO, BTreeSet::new());
        let mut rest = Some(everything(0));
        let mut for_ttls = BTreeMap::new();
        while let Some((mut page, times)) = self.next_page(&mut rest).await? {
            revision = page.revision;
            lease_ids.extend(page.kvs.iter().filter_map(|kv| kv.lease));
            attach_expiring(&mut page.kvs, (times, now), &mut for_ttls);
            spool = blocking(move || spool.append(page.kvs)).await?;
        }
        let mut leases = Vec::new();
        for id in lease_ids {
            leases.push(self.stored_lease(id).await?);
        }
        leases.extend(for_ttls.into_values());
        leases.sort_unstable_by_key(|lease| lease.id);
        let header = self.store.header(revision);
        blocking(move || send(spool.into_database(&folder, revision, &leases)?, header, &sender))
            .await
    }

    /// A snapshot passes through files, which a node outside the store's regions must not write.
    fn check_region(&self) -> Result<(), Status> {
        let ctx = &self.store.ctx;
        ctx.catalog.with(|catalog| {
            let shard = catalog.live_shard(self.store.shard);
            let policy = shard.and_then(|shard| catalog.region_policy(shard.keyspace));
            let Some(policy) = policy.filter(|policy| !policy.only.is_empty()) else { return Ok(()) };
            if catalog.balance().region(ctx.node).is_some_and(|own| policy.only.contains(own)) {
                return Ok(());
            }
            Err(Status::failed_precondition(format!(
                "etcdserver: snapshot refused: the store is \"{policy}\", and node {} would write it \
                 to a disk elsewhere; ask a node in those regions",
                ctx.node
            )))
        })
    }

    async fn stored_lease(&self, id: LeaseId) -> Result<StoredLease, Status> {
        let ttl_seconds = match self.keyspace.lease_status(&Bytes::new(), id, Include::No).await {
            Ok(status) => status.ttl.as_secs(),
            // It ended after the snapshot's revision: its keys expire right after a restore.
            Err(failure) if failure.code == Code::NotFound => 1,
            Err(failure) => return Err(refused(&failure)),
        };
        Ok(StoredLease { id: id.0, ttl_seconds })
    }
}

/// etcd has no expiry times, so the keys that expire in one second get a lease that lasts until
/// then. Its id is pseudo-random, like those of granted leases.
fn attach_expiring(
    kvs: &mut [KeyValue],
    (times, now): (Expiries, Timestamp),
    leases: &mut BTreeMap<u64, StoredLease>,
) {
    let mut times = times.into_iter().peekable();
    for kv in kvs {
        let Some((_, time)) = times.next_if(|(key, _)| *key == kv.key) else { continue };
        let second = time.0.div_ceil(1000);
        let left = Duration::from_secs(second).checked_sub(Duration::from_millis(now.0));
        let ttl_seconds = left.unwrap_or_default().as_secs().clamp(1, TTL_MAX as u64);
        let id = (Rng::new(second).next_u64() >> 1).max(1);
        leases.insert(id, StoredLease { id, ttl_seconds });
        kv.lease = Some(LeaseId(id));
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await.map_err(io::Error::other).flatten();
    done.map_err(|error| Status::internal(format!("snapshot failed: {error}")))
}

/// Encoded pairs in a file.
struct Spool {
    file: File,
    bytes: u64,
    /// Revision, offset and length of each.
    positions: Vec<(Revision, u64, usize)>,
}

impl Spool {
    fn append(mut self, kvs: Vec<KeyValue>) -> io::Result<Self> {
        let mut buffer = Vec::new();
        for kv in kvs {
            let revision = kv.mod_revision;
            let encoded = translate::key_value(kv).encode_to_vec();
            self.positions.push((revision, self.bytes, encoded.len()));
            self.bytes += encoded.len() as u64;
            buffer.extend(encoded);
        }
        self.file.write_all(&buffer)?;
        Ok(self)
    }

    fn into_database(
        mut self,
        folder: &Path,
        revision: Revision,
        leases: &[StoredLease],
    ) -> io::Result<File> {
        self.positions.sort_unstable();
        let by_revision = self.positions.chunk_by(|a, b| a.0 == b.0);
        let pairs =
            by_revision.flat_map(|same| (0..).zip(same)).map(|(sub, &(main, offset, length))| {
                let mut value = vec![0; length];
                self.file.read_exact_at(&mut value, offset)?;
                Ok((revision_key(main, sub), value))
            });
        let mut database = BoltWriter::new(tempfile::tempfile_in(folder)?);
        database.bucket("key", pairs)?;
        let leases =
            leases.iter().map(|lease| (lease.id.to_be_bytes().into(), lease.encode_to_vec()));
        database.bucket("lease", leases.map(Ok))?;
        // There is no history. This also sets etcd's revision when the last change was a delete.
        let compacted = ["finishedCompactRev", "scheduledCompactRev"];
        database
            .bucket("meta", compacted.map(|key| Ok((key.into(), revision_key(revision, 0)))))?;
        for name in EMPTY_BUCKETS {
            database.bucket(name, [])?;
        }
        database.finish()
    }
}

/// etcd's key of change number `sub` within a revision.
fn revision_key(main: Revision, sub: u64) -> Vec<u8> {
    [&main.0.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

/// Sends a file, then its SHA-256.
fn send(mut file: File, header: pb::ResponseHeader, sender: &Sender) -> io::Result<()> {
    let send_chunk = |blob: Vec<u8>, remaining_bytes| {
        let (header, version) = (Some(header), VERSION.to_owned());
        let response = pb::SnapshotResponse { header, blob: blob.into(), version, remaining_bytes };
        sender.blocking_send(Ok(response)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
    };
    let (mut sum, mut remaining) = (Sha256::new(), file.metadata()?.len());
    while remaining > 0 {
        let mut chunk = vec![0; remaining.min(CHUNK_BYTES) as usize];
        file.read_exact(&mut chunk)?;
        sum.update(&chunk);
        remaining -= chunk.len() as u64;
        send_chunk(chunk, remaining)?;
    }
    send_chunk(sum.finalize().to_vec(), 0)
}
