//! Creating and deleting partitioned streams.

use atoll_api::refusal::Refusal;
use atoll_api::{Retention, StreamOptions, TxnOp, is_dead_letters};
use atoll_base::{Code, Failure, Revision};
use bytes::Bytes;

use super::keyspace::{create_counted_as, drop_hidden};
use super::shards::{SHARDS_OF_CLUSTER_MAX, is_temporary};
use super::txn::compare;
use super::{KeyspaceSpec, in_sync, not_bootstrapped, unchanged};
use crate::catalog::partitions::{PARTITIONS_MAX, Partitions};
use crate::catalog::region::RegionPolicy;
use crate::catalog::{Catalog, KeyspaceRecord, RecordKey};
use crate::descriptor::Protocol;
use crate::placement::{self, Rules};

/// Leaves room for `#255.dead` in the 256 bytes of a stream's name.
const NAME_BYTES_MAX: usize = 247;
/// Records of shards, dropped ones included, beyond which no stream gets partitions.
const SHARD_RECORDS_MAX: usize = 100_000;
/// A user's partitions may be this fraction of the shards that others leave.
const SHARE_DIVISOR: u64 = 10;

/// Plans the hidden keyspace and the record of a stream; `None` if it has them. Without `pending`
/// the caller loads the partitions, and the keyspace must be invisible until then.
///
/// # Errors
/// `AlreadyExists` with another count, `InvalidArgument` for a bad name or count, `Unsupported` in
/// a keyspace without streams; as [`create_keyspace`](super::create_keyspace).
pub fn create(
    catalog: &Catalog,
    names: (&str, &Bytes),
    count: u32,
    pending: Option<StreamOptions>,
) -> Result<Option<TxnOp>, Failure> {
    create_for(catalog, None, names, count, pending)
}

/// As [`create`]. The partitions count against the share of `user`.
///
/// # Errors
/// As [`create`], and [`Refusal::ShardShare`].
pub fn create_for(
    catalog: &Catalog,
    user: Option<&str>,
    (keyspace, stream): (&str, &Bytes),
    count: u32,
    pending: Option<StreamOptions>,
) -> Result<Option<TxnOp>, Failure> {
    let parent = catalog.require_keyspace(keyspace)?;
    check(&parent.record, stream, count)?;
    if let Some(found) = catalog.partitioned().get(parent.record.id, stream) {
        if found.count == count && (found.pending.is_none() || found.pending == pending) {
            return Ok(None);
        }
        let (name, count) = (stream.escape_ascii(), found.count);
        let text = format!("stream {name} already exists with other options, {count} partitions");
        return Err(Failure::new(Code::AlreadyExists, text));
    }
    if let Some(options) = pending {
        check_new(catalog, options, count)?;
    }
    user.map_or(Ok(()), |user| check_share(catalog, user, count))?;
    let record = Partitions {
        parent: parent.record.id,
        stream: stream.clone(),
        keyspace: catalog.next_ids().ok_or_else(not_bootstrapped)?.record.keyspace,
        count,
        pending,
        user: user.map(str::to_owned),
        revision: Revision::ZERO,
    };
    let policy = catalog.region_policy(record.parent).unwrap_or(RegionPolicy::NONE);
    let spec = spec(catalog, &parent.record, &record);
    let mut plan = create_counted_as(catalog, &spec, keyspace, policy)?;
    let first = catalog.shards_in(record.parent, b"", None).next();
    if let Some(set) = first.and_then(|shard| catalog.in_sync(shard.shard)) {
        in_sync::set_minimum(&mut plan, set.min_in_sync);
    }
    let mut txn = match first {
        Some(model) => super::kept_members::with_witnesses_of(catalog, model, plan),
        None => plan.txn,
    };
    txn.compares.push(unchanged(&RecordKey::Keyspace(keyspace.into()), Some(parent.revision)));
    txn.compares.push(compare(Partitions::key(record.parent, stream), None));
    txn.compares.extend(super::txn::unchanged_policy(catalog, record.parent));
    txn.then.push(record.put());
    Ok(Some(txn))
}

fn check(parent: &KeyspaceRecord, stream: &Bytes, count: u32) -> Result<(), Failure> {
    let (keyspace, bytes) = (&parent.name, stream.len());
    let is_internal = keyspace == "system" || keyspace.starts_with("atoll.");
    let (code, text) = if parent.protocol.is_hashed() || is_internal && !is_temporary(keyspace) {
        (Code::Unsupported, format!("keyspace {keyspace} can't have streams"))
    } else if !(1..=PARTITIONS_MAX).contains(&count) {
        let text = format!("{count} partitions requested, allowed are 1 to {PARTITIONS_MAX}");
        (Code::InvalidArgument, text)
    } else if !(1..=NAME_BYTES_MAX).contains(&bytes) {
        let text = format!("stream name has {bytes} bytes, with partitions 1 to {NAME_BYTES_MAX}");
        (Code::InvalidArgument, text)
    } else if is_dead_letters(stream) {
        let name = stream.escape_ascii();
        (Code::InvalidArgument, format!("stream name {name} ends in .dead, which is reserved"))
    } else {
        return Ok(());
    };
    Err(Failure::new(code, text))
}

/// The record of a dropped shard stays while a node is down, and creating a stream needs only a
/// permission on its name. So options that the partitions would refuse create nothing, and all
/// records have a limit.
fn check_new(catalog: &Catalog, options: StreamOptions, count: u32) -> Result<(), Failure> {
    if options.retention == Retention::Work && options.max_age_ms.is_some() {
        let text = "a work stream keeps messages until they are acknowledged: it has no max age";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let records = catalog.descriptors().count() + count as usize;
    if records > SHARD_RECORDS_MAX {
        let text = format!(
            "the catalog would have {records} records of live and dropped shards, limit for \
             partitions {SHARD_RECORDS_MAX}"
        );
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    Ok(())
}

/// Concurrent creations can't both pass: each compares the record of the next ids.
fn check_share(catalog: &Catalog, user: &str, added: u32) -> Result<(), Failure> {
    let own = catalog.partitioned().iter().filter(|it| it.user.as_deref() == Some(user));
    let own: u64 = own.map(|it| u64::from(it.count)).sum();
    let shards = catalog.descriptors().filter(|it| !it.dropped).count();
    let free = SHARDS_OF_CLUSTER_MAX.saturating_sub(shards) as u64;
    let (count, limit) = (own + u64::from(added), (own + free) / SHARE_DIVISOR);
    if count <= limit { Ok(()) } else { Err(Refusal::ShardShare { user, count, limit }.into()) }
}

/// One shard per partition, replicated like the visible keyspace.
fn spec(catalog: &Catalog, parent: &KeyspaceRecord, record: &Partitions) -> KeyspaceSpec {
    let mut replicas = parent.replicas;
    if let Some(rules) = Rules::of(catalog, parent.id).filter(|it| !it.policy.is_empty()) {
        // The regions may have no nodes for more.
        replicas = rules.replicas as u32;
    } else if parent.protocol == Protocol::Raft {
        // Its shards may have got more members since it was created.
        let members = catalog.shards_in(parent.id, b"", None).next().map(|it| &it.members);
        let voters = members.into_iter().flatten().filter(|it| it.role.votes()).count();
        let odd = match (voters, placement::loads(catalog).len()) {
            // They start with two replicas as well, and grow with the cluster.
            (2.., 2) => 3,
            (voters, nodes) => voters.min(nodes).saturating_sub(1) as u32 | 1,
        };
        // The record of `default` has an even number if two nodes have founded the cluster.
        replicas = odd.max(replicas.saturating_sub(1) | 1);
    }
    KeyspaceSpec {
        protocol: parent.protocol,
        replicas: Some(replicas),
        split_keys: (1..record.count).map(|it| record.name_of(&record.stream, it)).collect(),
        options: parent.options,
        ..KeyspaceSpec::new(record.keyspace_name())
    }
}

/// Plans to make a stream visible whose partitions all exist.
#[must_use]
pub fn publish(record: &Partitions) -> TxnOp {
    let key = Partitions::key(record.parent, &record.stream);
    let then = vec![Partitions { pending: None, ..record.clone() }.put()];
    TxnOp { compares: vec![compare(key, Some(record.revision))], then, otherwise: Vec::new() }
}

/// Plans to delete a stream with all its partitions.
#[must_use]
pub fn delete(catalog: &Catalog, record: &Partitions) -> TxnOp {
    let mut txn = TxnOp::default();
    drop_hidden(catalog, record, &mut txn);
    txn
}

/// Whether one of the stream's two keyspaces was dropped without it, as older libraries do.
#[must_use]
pub fn is_orphan(catalog: &Catalog, record: &Partitions) -> bool {
    [record.parent, record.keyspace].iter().any(|id| catalog.keyspace_name(*id).is_none())
}
