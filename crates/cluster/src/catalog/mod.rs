//! The catalog: nodes, keyspaces and the placement of their shards.
//!
//! Its records are ordinary keys of the keyspace `system`, whose only shard is [`ShardId::SYSTEM`].
//! They are replicated, watched and changed by compare-and-set like any other data, so there is no
//! second mechanism to keep consistent.
//!
//! [`Catalog`] is a view: it is built from the records of one read of the shard and kept up to date
//! by the shard's events. Nodes follow it to learn which replicas they hold, clients to find
//! shards. `plan` makes its changes, and the leader of the shard validates them with [`check`].
//!
//! ```text
//!   range over shard 1 ─> put(key, value, revision)*  ┐
//!   watch, or apply    ─> apply(event)*               ┴─> Catalog ─> lookups, changed descriptors
//! ```
//!
//! Invariants:
//! - CATALOG-1 A shard's epoch never goes down in a view.
//! - CATALOG-2 Shards of a keyspace that are not dropped don't overlap, so a key has at most one
//!   shard.
//! - CATALOG-3 A missing record deletes nothing: only the flag `dropped` removes a shard.
//! - CATALOG-4 Keys of unknown kinds are ignored; records keep fields of later versions.
//! - CATALOG-5 No write lowers the copies of a key, unless somebody has asked for that (`copies`).

pub mod balance;
pub mod check;
mod copies;
mod founding;
mod in_sync;
mod keyspace_flags;
pub mod operation;
pub mod partitions;
pub mod quota;
mod raw;
pub mod rebalance;
mod record;
pub mod region;
pub mod replica_goal;
pub mod schedule;
mod stream_subjects;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use atoll_api::{Event, EventKind};
use atoll_base::{
    ClusterFormat, Code, Epoch, Failure, InSyncRecord, Incarnation, KeyspaceId, NodeId, Revision,
    Role, ShardId,
};
use bytes::Bytes;

pub use founding::Founding;
pub use record::{
    At, ClusterRecord, KeyspaceRecord, NODE_PREFIX, NextRecord, NodeRecord, RECORD_VERSION, Record,
    RecordError, RecordKey, ShardRecord,
};
pub use stream_subjects::{StreamName, StreamSubjects};

use crate::auth::{self, Auth};
use crate::descriptor::{Descriptor, Protocol, ReplicaMember, ShardOptions, hash_place};
use crate::scrub::{CheckReport, REPORT_KEY};
use crate::shared_map::SharedMap;

/// The catalog as of one revision of shard 1. Copies share their unchanged records, so cloning and
/// comparing them costs little.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    revision: Revision,
    auth: Arc<Auth>,
    cluster: Option<At<ClusterRecord>>,
    balance: balance::BalanceRecords,
    last_check: Option<Arc<CheckReport>>,
    next: Option<At<NextRecord>>,
    nodes: SharedMap<NodeId, At<NodeRecord>>,
    keyspaces: SharedMap<String, At<KeyspaceRecord>>,
    names: SharedMap<KeyspaceId, String>,
    stream_subjects: StreamSubjects,
    partitioned: partitions::PartitionedStreams,
    /// Behind pointers, which are faster to copy and to compare.
    shards: SharedMap<ShardId, Arc<At<ShardRecord>>>,
    in_sync: SharedMap<ShardId, InSyncRecord>,
    order: SharedMap<KeyspaceId, SharedMap<Bytes, ShardId>>,
    /// The live shards that are in a split or merge.
    resizing: SharedMap<ShardId, ()>,
    raw: raw::RawRecords,
}

impl Catalog {
    /// An empty view.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The descriptor of shard 1 in a new cluster, with `nodes` as voters. It can't come from the
    /// catalog, which that shard stores.
    #[must_use]
    pub fn system_descriptor(nodes: &[NodeId]) -> Descriptor {
        let member = |&node| ReplicaMember { node, incarnation: Incarnation(1), role: Role::Voter };
        let mut members: Vec<ReplicaMember> = nodes.iter().map(member).collect();
        members.sort_unstable_by_key(|m| m.node);
        members.dedup();
        Descriptor {
            shard: ShardId::SYSTEM,
            keyspace: KeyspaceId::SYSTEM,
            start: Bytes::new(),
            end: None,
            epoch: Epoch(1),
            members,
            protocol: Protocol::Raft,
            options: ShardOptions::default(),
            dropped: false,
            parent: None,
            child: None,
            merge: None,
        }
    }

    /// The last check of the whole cluster, with its first findings.
    #[must_use]
    pub fn last_check(&self) -> Option<&CheckReport> {
        self.last_check.as_deref()
    }

    /// Applies an event of shard 1 and returns the changed descriptors.
    ///
    /// # Errors
    /// [`RecordError`] when the record cannot be read; the view is then as before.
    pub fn apply(&mut self, event: &Event) -> Result<Vec<Descriptor>, RecordError> {
        match &event.kind {
            EventKind::Put(new) => self.put(&event.key, &new.value, event.revision),
            EventKind::Delete => {
                self.delete(&event.key, event.revision)?;
                Ok(Vec::new())
            }
        }
    }

    /// Applies a record from a read or an event and returns the changed descriptors.
    ///
    /// # Errors
    /// [`RecordError`] when the record cannot be read; the view is then as before.
    pub fn put(
        &mut self,
        key: &[u8],
        value: &Bytes,
        revision: Revision,
    ) -> Result<Vec<Descriptor>, RecordError> {
        self.apply_auth(key, Some(value), revision);
        let record = Record::decode(key, value)?;
        self.balance.set(key, Some(value), revision)?;
        self.stream_subjects.put(key, value)?;
        self.partitioned.put(key, value, revision)?;
        if key == REPORT_KEY.as_bytes() {
            self.last_check = Some(Arc::new(CheckReport::decode(value)?));
        }
        self.revision = self.revision.max(revision);
        self.raw.set(key, Some(value), revision);
        match record {
            None => {}
            Some(Record::Cluster(record)) => self.cluster = Some(At { record, revision }),
            Some(Record::Next(record)) => self.next = Some(At { record, revision }),
            Some(Record::Node(record)) => {
                self.nodes.insert(record.id, At { record, revision });
            }
            Some(Record::Keyspace(record)) => self.put_keyspace(record, revision),
            Some(Record::InSync(shard, record)) => {
                self.in_sync.insert(shard, InSyncRecord { revision, ..record });
            }
            Some(Record::Shard(record)) => return Ok(self.put_shard(record, revision)),
        }
        Ok(Vec::new())
    }

    fn apply_auth(&mut self, key: &[u8], value: Option<&Bytes>, revision: Revision) {
        if key.starts_with(auth::PREFIX.as_bytes()) {
            Arc::make_mut(&mut self.auth).apply(key, value, revision);
        }
    }

    fn put_keyspace(&mut self, record: KeyspaceRecord, revision: Revision) {
        // A rename may replace a keyspace, whose id then has no name.
        let replaced = self.keyspaces.get(&record.name).map(|old| old.record.id);
        if let Some(id) = replaced.filter(|id| self.names.get(id) == Some(&record.name)) {
            self.names.remove(&id);
        }
        self.names.insert(record.id, record.name.clone());
        self.keyspaces.insert(record.name.clone(), At { record, revision });
    }

    fn put_shard(&mut self, record: ShardRecord, revision: Revision) -> Vec<Descriptor> {
        let new = record.descriptor.clone();
        if self.shard(new.shard).is_some_and(|old| new.epoch < old.record.descriptor.epoch) {
            return Vec::new(); // CATALOG-1
        }
        self.unindex_shard(new.shard);
        if !new.dropped {
            self.order.update(new.keyspace, |starts| starts.insert(new.start.clone(), new.shard));
            if new.child.is_some() || new.merge.is_some() {
                self.resizing.insert(new.shard, ());
            }
        }
        self.shards.insert(new.shard, Arc::new(At { record, revision }));
        vec![new]
    }

    /// Removes a shard from `order` and `resizing`.
    fn unindex_shard(&mut self, id: ShardId) {
        let Some(old) = self.shards.get(&id).map(|at| &at.record.descriptor) else { return };
        self.resizing.remove(&id);
        self.order.update(old.keyspace, |starts| {
            if starts.get(&old.start) == Some(&id) {
                starts.remove(&old.start);
            }
        });
    }

    /// Applies the deletion of a key. Deleting a shard's record changes no descriptor (CATALOG-3).
    ///
    /// # Errors
    /// [`RecordError`] when the key is malformed.
    pub fn delete(&mut self, key: &[u8], revision: Revision) -> Result<(), RecordError> {
        self.balance.set(key, None, revision)?;
        self.apply_auth(key, None, revision);
        self.stream_subjects.delete(key);
        self.partitioned.delete(key);
        self.last_check.take_if(|_| key == REPORT_KEY.as_bytes());
        self.raw.set(key, None, revision);
        let key = RecordKey::parse(key)?;
        self.revision = self.revision.max(revision);
        match key {
            None => {}
            Some(RecordKey::Cluster) => self.cluster = None,
            Some(RecordKey::Next) => self.next = None,
            Some(RecordKey::Node(id)) => {
                self.nodes.remove(&id);
            }
            Some(RecordKey::Keyspace(name)) => {
                let old = self.keyspaces.remove(&name).map(|old| old.record.id);
                // A keyspace that was renamed has its new name already.
                if let Some(id) = old.filter(|id| self.names.get(id) == Some(&name)) {
                    self.names.remove(&id);
                }
            }
            Some(RecordKey::InSync(shard)) => {
                self.in_sync.remove(&shard);
            }
            Some(RecordKey::Shard(id)) => {
                self.unindex_shard(id);
                self.shards.remove(&id);
            }
        }
        Ok(())
    }

    /// Marks the view as current up to `revision`.
    pub fn advance(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// The newest revision of shard 1 that the view includes.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The cluster record; `None` before bootstrap.
    #[must_use]
    pub fn cluster(&self) -> Option<&ClusterRecord> {
        self.cluster.as_ref().map(|c| &c.record)
    }

    /// The cluster record with its revision.
    #[must_use]
    pub fn cluster_at(&self) -> Option<&At<ClusterRecord>> {
        self.cluster.as_ref()
    }

    /// The cluster format; [`ClusterFormat::OLDEST`] until the cluster record is known.
    #[must_use]
    pub fn format(&self) -> ClusterFormat {
        self.cluster().map_or(ClusterFormat::OLDEST, |cluster| ClusterFormat(cluster.format))
    }

    /// Users and roles, as far as the reader of the catalog may see them.
    #[must_use]
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The next free ids.
    #[must_use]
    pub fn next_ids(&self) -> Option<&At<NextRecord>> {
        self.next.as_ref()
    }

    /// The balancer's settings, policies and moves.
    #[must_use]
    pub fn balance(&self) -> &balance::BalanceRecords {
        &self.balance
    }

    /// A copy in which these nodes count as lost, so that plans avoid them.
    pub(crate) fn with_lost(&self, nodes: &[NodeId]) -> Self {
        let mut copy = self.clone();
        nodes.iter().for_each(|node| copy.balance.assume_lost(*node));
        copy
    }

    /// The region policy of a keyspace, unless it asks for nothing. Partitions have that of their
    /// stream's keyspace.
    #[must_use]
    pub fn region_policy(&self, keyspace: KeyspaceId) -> Option<&region::RegionPolicy> {
        self.balance.placements.get(self.owner(keyspace).0.into()).filter(|it| !it.is_empty())
    }

    /// The keyspace of the stream whose partitions `keyspace` holds, or else `keyspace`.
    #[must_use]
    pub fn owner(&self, keyspace: KeyspaceId) -> KeyspaceId {
        self.partitioned.in_keyspace(keyspace).map_or(keyspace, |it| it.parent)
    }

    /// Every node, by id.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.values().map(|n| &n.record)
    }

    /// Every node but those whose address a replacement has taken.
    pub fn reachable_nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes().filter(|node| !node.client_address.is_empty())
    }

    /// One node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&id).map(|n| &n.record)
    }

    /// One node and the revision of its record.
    #[must_use]
    pub fn node_at(&self, id: NodeId) -> Option<&At<NodeRecord>> {
        self.nodes.get(&id)
    }

    /// Which subjects feed which stream.
    #[must_use]
    pub fn stream_subjects(&self) -> &StreamSubjects {
        &self.stream_subjects
    }

    /// The streams that have partitions.
    #[must_use]
    pub fn partitioned(&self) -> &partitions::PartitionedStreams {
        &self.partitioned
    }

    /// The visible keyspace and name of the stream whose partitions a hidden keyspace holds.
    #[must_use]
    pub fn stream_in(&self, hidden: &str) -> Option<(&str, &Bytes)> {
        let id = self.keyspace(hidden).filter(|_| hidden.starts_with("atoll."))?.record.id;
        let record = self.partitioned.in_keyspace(id)?;
        Some((self.keyspace_name(record.parent)?, &record.stream))
    }

    /// Every keyspace, by name.
    pub fn keyspaces(&self) -> impl Iterator<Item = &KeyspaceRecord> {
        self.keyspaces.values().map(|k| &k.record)
    }

    /// The keyspace of this name.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Option<&At<KeyspaceRecord>> {
        self.keyspaces.get(name)
    }

    /// The keyspace with this name.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn require_keyspace(&self, name: &str) -> Result<&At<KeyspaceRecord>, Failure> {
        let missing = || Failure::new(Code::NotFound, format!("keyspace {name} does not exist"));
        self.keyspace(name).ok_or_else(missing)
    }

    /// The record of a shard that is not dropped, or `NotFound`.
    #[doc(hidden)]
    pub fn require_shard(&self, id: ShardId) -> Result<&At<ShardRecord>, Failure> {
        let missing = || Failure::new(Code::NotFound, format!("shard {id} does not exist"));
        self.shard(id).filter(|at| !at.record.descriptor.dropped).ok_or_else(missing)
    }

    /// The name of the keyspace with this id.
    #[must_use]
    pub fn keyspace_name(&self, id: KeyspaceId) -> Option<&str> {
        self.names.get(&id).map(String::as_str)
    }

    /// Whether a shard with this id has existed, and was dropped or merged. Its record may be gone.
    #[must_use]
    pub fn has_dropped_shard(&self, id: ShardId) -> bool {
        self.live_shard(id).is_none() && self.next_ids().is_some_and(|next| id < next.record.shard)
    }

    /// Whether a keyspace with this id has existed, and was dropped or replaced.
    #[must_use]
    pub fn has_dropped(&self, id: KeyspaceId) -> bool {
        self.keyspace_name(id).is_none()
            && id != KeyspaceId::SYSTEM
            && self.next_ids().is_some_and(|next| id < next.record.keyspace)
    }

    /// The name that the keyspace with this id has now, if that is not `name`.
    #[doc(hidden)]
    #[must_use]
    pub fn renamed_to(&self, id: KeyspaceId, name: &str) -> Option<&str> {
        self.keyspace_name(id).filter(|now| *now != name)
    }

    /// Every shard that is known, dropped ones too, by id.
    pub fn descriptors(&self) -> impl Iterator<Item = &Descriptor> {
        self.shards.values().map(|s| &s.record.descriptor)
    }

    /// The descriptors that `old` lacks or has in another version, by id. Visits only what the two
    /// views don't share.
    pub fn changed_descriptors<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = &'a Descriptor> {
        self.changed_shards(old).filter_map(move |id| {
            let [new, old] = [self, old].map(|it| it.shard(id).map(|at| &at.record.descriptor));
            new.filter(|_| new != old)
        })
    }

    /// The shards whose records differ from those of `old`, also those that only one view has.
    pub fn changed_shards<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = ShardId> {
        self.shards.differences(&old.shards).into_iter().copied()
    }

    /// The live shards that are in a split or merge, by id.
    pub(crate) fn resizing_shards(&self) -> impl Iterator<Item = &Descriptor> {
        self.resizing.iter().filter_map(|(id, ())| self.live_shard(*id))
    }

    /// The descriptor of a shard that is not dropped.
    #[must_use]
    pub fn live_shard(&self, id: ShardId) -> Option<&Descriptor> {
        self.shards.get(&id).map(|at| &at.record.descriptor).filter(|d| !d.dropped)
    }

    /// One shard and the revision of its record.
    #[must_use]
    pub fn shard(&self, id: ShardId) -> Option<&At<ShardRecord>> {
        self.shards.get(&id).map(|at| &**at)
    }

    /// The primary and in-sync set of a primary-backup shard.
    #[must_use]
    pub fn in_sync(&self, shard: ShardId) -> Option<&InSyncRecord> {
        self.in_sync.get(&shard)
    }

    /// The in-sync records written after `revision`.
    #[must_use]
    pub fn in_sync_since(&self, revision: Revision) -> Vec<(ShardId, InSyncRecord)> {
        let newer = self.in_sync.iter().filter(|(_, record)| record.revision > revision);
        newer.map(|(shard, record)| (*shard, record.clone())).collect()
    }

    /// The in-sync records that `old` lacks or has in another version.
    #[must_use]
    pub fn changed_in_sync(&self, old: &Self) -> Vec<(ShardId, InSyncRecord)> {
        let changed = self.in_sync.differences(&old.in_sync).into_iter();
        changed.filter_map(|id| Some((*id, self.in_sync(*id)?.clone()))).collect()
    }

    /// Returns each descriptor, followed by this view's version if that is newer.
    #[must_use]
    pub fn with_newer(&self, described: Vec<Descriptor>) -> Vec<Descriptor> {
        let newer = |old: &Descriptor| {
            let known = self.shards.get(&old.shard).map(|at| &at.record.descriptor);
            known.filter(|known| known.epoch > old.epoch).cloned()
        };
        let pair = |old: Descriptor| {
            let newer = newer(&old);
            std::iter::once(old).chain(newer)
        };
        described.into_iter().flat_map(pair).collect()
    }

    /// The shard that `key` of a keyspace belongs to.
    #[must_use]
    pub fn shard_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Descriptor> {
        let starts = self.order.get(&keyspace)?;
        let place = hash_place(key);
        let at = if self.is_hashed(keyspace) { &place[..] } else { key };
        let (_, id) = starts.last_before(|start| start[..] <= *at)?;
        let descriptor = &self.shards.get(id)?.record.descriptor;
        descriptor.contains(key).then_some(descriptor)
    }

    /// The shard that holds the keys just before `key`.
    #[must_use]
    pub fn shard_before(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Descriptor> {
        let (_, id) = self.order.get(&keyspace)?.last_before(|start| start[..] < *key)?;
        Some(&self.shards.get(id)?.record.descriptor)
    }

    /// Whether the keyspace is partitioned by hash. All its shards have the same protocol.
    fn is_hashed(&self, keyspace: KeyspaceId) -> bool {
        let first = self.order.get(&keyspace).and_then(|starts| starts.values().next());
        let first = first.and_then(|id| self.shards.get(id));
        first.is_some_and(|shard| shard.record.descriptor.protocol.is_hashed())
    }

    /// The shards of a keyspace that hold keys from `start` up to `end` (`None`: to the last), in
    /// key order; all of them where keys are divided by hash.
    pub fn shards_in<'a>(
        &'a self,
        keyspace: KeyspaceId,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = &'a Descriptor> {
        let is_hashed = self.is_hashed(keyspace);
        let end = end.filter(|_| !is_hashed);
        let starts = self.order.get(&keyspace).into_iter().flat_map(move |starts| {
            let first = starts.last_before(|it| it[..] <= *start).filter(|_| !is_hashed);
            starts.range(
                move |it: &Bytes| first.is_some_and(|(first, _)| it < first),
                move |it: &Bytes| end.is_none_or(|end| it[..] < *end),
            )
        });
        let shards = starts.filter_map(|(_, id)| self.shards.get(id));
        shards
            .map(|at| &at.record.descriptor)
            .filter(move |d| is_hashed || d.end.as_ref().is_none_or(|end| end[..] > *start))
    }
}
