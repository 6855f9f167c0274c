//! Keys and encodings of the catalog's records in the keyspace `system`. `docs/formats/catalog.md`
//! describes the format, and golden tests check it.
//!
//! A key is text, so that an operator can read `atoll scan --keyspace system`; numbers in keys are
//! 16 hexadecimal digits, so that they sort. A value begins with a format version. Later versions
//! only add fields at the end: what follows the fields known here is kept and written back as it
//! was, so that an older program does not destroy what a newer one has written.

use std::str;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{
    ClusterFormat, Epoch, InSyncRecord, Incarnation, KeyspaceId, NodeId, Revision, Role, ShardId,
};
use bytes::Bytes;

use crate::descriptor::{Descriptor, Merge, Protocol, ReplicaMember, ShardOptions};

/// The version that this program writes.
pub const RECORD_VERSION: u8 = 1;

/// How the keys of node records begin.
pub const NODE_PREFIX: &[u8] = b"node/";

const LEASE_READS: u8 = 1;
const DROPPED: u8 = 2;
/// In the order of their numbers.
const ROLES: [Role; 3] = [Role::Voter, Role::Learner, Role::Witness];

/// Why a record can't be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// The value's bytes are damaged, or of a kind that this program doesn't know.
    #[error("read catalog record {key} failed: {source}")]
    Value {
        /// The record's key.
        key: String,
        /// What is wrong with its value.
        #[source]
        source: DecodeError,
    },
    /// The value is older than every version or its key is malformed.
    #[error("read catalog record {key} failed: {reason}")]
    Key {
        /// The record's key.
        key: String,
        /// What is wrong with it.
        reason: &'static str,
    },
}

/// The cluster's identity: `meta/cluster`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterRecord {
    /// A hash of the cluster's name and bootstrap list. See also [`Founding`](super::Founding).
    pub cluster_id: u64,
    /// The [`ClusterFormat`].
    pub format: u64,
    /// Fields of later versions.
    pub unknown: Bytes,
}

/// The next free ids: `meta/next`. Ids are never used twice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NextRecord {
    /// For the next keyspace.
    pub keyspace: KeyspaceId,
    /// For the next shard.
    pub shard: ShardId,
    /// Fields of later versions.
    pub unknown: Bytes,
}

/// A node's addresses: `node/<id>`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeRecord {
    /// The node.
    pub id: NodeId,
    /// The incarnation of its data folder.
    pub incarnation: Incarnation,
    /// The address for clients, `host:port`.
    pub client_address: String,
    /// The address for other nodes.
    pub peer_address: String,
    /// The address of its console and metrics; may be empty.
    pub http_address: String,
    /// The fields after these, as they are stored: see [`NodeRecord::format`]. Empty for a record
    /// as the first version wrote it.
    pub unknown: Bytes,
}

impl NodeRecord {
    /// The newest format that the node's build supports.
    #[must_use]
    pub fn format(&self) -> ClusterFormat {
        self.later_fields().0
    }

    /// The same record with this format.
    #[must_use]
    pub fn with_format(mut self, format: ClusterFormat) -> Self {
        let (_, rest) = self.later_fields();
        let mut w = Writer::with_capacity(1 + rest.len());
        w.varint(format.0).raw(&rest);
        self.unknown = Bytes::from(w.finish());
        self
    }

    /// The format, and the fields that this program doesn't know.
    pub(super) fn later_fields(&self) -> (ClusterFormat, Bytes) {
        let mut r = Reader::new(self.unknown.clone());
        match r.varint("node format") {
            Ok(format) => (ClusterFormat(format), rest(&mut r).unwrap_or_default()),
            Err(_) => (ClusterFormat::FIRST, Bytes::new()),
        }
    }
}

/// A keyspace: `keyspace/<name>`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceRecord {
    /// Its name, from the key.
    pub name: String,
    /// Its id, part of every key that the engine stores.
    pub id: KeyspaceId,
    /// The replication protocol.
    pub protocol: Protocol,
    /// Replicas that each shard should have. In a small cluster it may have fewer for now.
    pub replicas: u32,
    /// The options of its shards.
    pub options: ShardOptions,
    /// Fields of later versions.
    pub unknown: Bytes,
}

/// A shard's descriptor: `shard/<id>`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRecord {
    /// The descriptor.
    pub descriptor: Descriptor,
    /// Fields of later versions.
    pub unknown: Bytes,
}

/// A record and the revision at which it was written, for compare-and-set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct At<T> {
    /// The record.
    pub record: T,
    /// Its key's `mod_revision`.
    pub revision: Revision,
}

/// A kind of record: `balance/<KIND>/<id>`.
pub trait Kind: Clone + PartialEq {
    const KIND: &'static str;
    fn write(&self, w: &mut Writer);
    fn read(r: &mut Reader) -> Result<Self, DecodeError>;
}

/// One record of any kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// `meta/cluster`.
    Cluster(ClusterRecord),
    /// `meta/next`.
    Next(NextRecord),
    /// `node/<id>`.
    Node(NodeRecord),
    /// `keyspace/<name>`.
    Keyspace(KeyspaceRecord),
    /// `in_sync/<shard>`.
    InSync(ShardId, InSyncRecord),
    /// `shard/<id>`.
    Shard(ShardRecord),
}

/// A parsed catalog key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RecordKey {
    /// `meta/cluster`.
    Cluster,
    /// `meta/next`.
    Next,
    /// `node/<id>`.
    Node(NodeId),
    /// `keyspace/<name>`.
    Keyspace(String),
    /// `in_sync/<shard>`.
    InSync(ShardId),
    /// `shard/<id>`.
    Shard(ShardId),
}

impl RecordKey {
    /// The key's bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Self::Cluster => Bytes::from_static(b"meta/cluster"),
            Self::Next => Bytes::from_static(b"meta/next"),
            Self::Node(id) => Bytes::from(format!("node/{:016x}", id.0)),
            Self::Keyspace(name) => Bytes::from(format!("keyspace/{name}")),
            Self::InSync(id) => Bytes::from(format!("in_sync/{:016x}", id.0)),
            Self::Shard(id) => Bytes::from(format!("shard/{:016x}", id.0)),
        }
    }

    /// Reads a key; `None` for keys of kinds that this version doesn't know, which are to be
    /// ignored.
    ///
    /// # Errors
    /// [`RecordError::Key`] for a key of a known kind that is malformed.
    pub fn parse(key: &[u8]) -> Result<Option<Self>, RecordError> {
        let bad = |reason| RecordError::Key { key: show(key), reason };
        let Ok(text) = str::from_utf8(key) else { return Ok(None) };
        let id = |text, reason| hex(text).ok_or_else(|| bad(reason));
        let shard = |text| id(text, "a shard's key ends with 16 hexadecimal digits").map(ShardId);
        Ok(Some(match text.split_once('/') {
            Some(("meta", "cluster")) => Self::Cluster,
            Some(("meta", "next")) => Self::Next,
            Some(("keyspace", name)) => Self::Keyspace(name.to_owned()),
            Some(("node", text)) => {
                Self::Node(NodeId(id(text, "a node's key ends with 16 hexadecimal digits")?))
            }
            Some(("in_sync", text)) => Self::InSync(shard(text)?),
            Some(("shard", text)) => Self::Shard(shard(text)?),
            _ => return Ok(None),
        }))
    }
}

impl Record {
    /// The record's key.
    #[must_use]
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Cluster(_) => RecordKey::Cluster,
            Self::Next(_) => RecordKey::Next,
            Self::Node(r) => RecordKey::Node(r.id),
            Self::Keyspace(r) => RecordKey::Keyspace(r.name.clone()),
            Self::InSync(shard, _) => RecordKey::InSync(*shard),
            Self::Shard(r) => RecordKey::Shard(r.descriptor.shard),
        }
    }

    /// The record's value.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(64);
        w.u8(RECORD_VERSION);
        let unknown = match self {
            Self::Cluster(r) => {
                w.u64_fixed(r.cluster_id).varint(r.format);
                &r.unknown
            }
            Self::Next(r) => {
                w.varint(u64::from(r.keyspace.0)).varint(r.shard.0);
                &r.unknown
            }
            Self::Node(r) => {
                w.varint(r.incarnation.0);
                w.bytes(r.client_address.as_bytes());
                w.bytes(r.peer_address.as_bytes());
                w.bytes(r.http_address.as_bytes());
                &r.unknown
            }
            Self::Keyspace(r) => {
                w.varint(u64::from(r.id.0)).u8(r.protocol as u8).varint(u64::from(r.replicas));
                w.u8(flags(r.options, 0)).varint(r.options.history_revisions);
                &r.unknown
            }
            Self::InSync(_, r) => {
                super::in_sync::write(&mut w, r);
                &Bytes::new()
            }
            Self::Shard(r) => {
                write_descriptor(&mut w, &r.descriptor);
                let relatives = [r.descriptor.parent, r.descriptor.child];
                if relatives != [None; 2] || r.descriptor.merge.is_some() || !r.unknown.is_empty() {
                    for shard in relatives {
                        w.varint(shard.map_or(0, |id| id.0));
                    }
                    write_merge(&mut w, r.descriptor.merge);
                }
                &r.unknown
            }
        };
        w.raw(unknown);
        Bytes::from(w.finish())
    }

    /// Reads the record under `key`; `None` when the key is of a kind that this version doesn't
    /// know.
    ///
    /// # Errors
    /// [`RecordError`] naming the key and what is wrong.
    pub fn decode(key: &[u8], value: &Bytes) -> Result<Option<Self>, RecordError> {
        let Some(name) = RecordKey::parse(key)? else { return Ok(None) };
        read_record(name, value)
            .map(Some)
            .map_err(|source| RecordError::Value { key: show(key), source })
    }
}

fn read_record(key: RecordKey, value: &Bytes) -> Result<Record, DecodeError> {
    let mut r = Reader::new(value.clone());
    let version = r.u8("record version")?;
    if version == 0 {
        return Err(unknown("record version", version));
    }
    let r = &mut r;
    Ok(match key {
        RecordKey::Cluster => {
            let cluster_id = r.u64_fixed("cluster id")?;
            let format = r.varint("cluster format")?;
            Record::Cluster(ClusterRecord { cluster_id, format, unknown: rest(r)? })
        }
        RecordKey::Next => {
            let keyspace = keyspace_id(r)?;
            let shard = ShardId(r.varint("next shard")?);
            Record::Next(NextRecord { keyspace, shard, unknown: rest(r)? })
        }
        RecordKey::Node(id) => Record::Node(NodeRecord {
            id,
            incarnation: Incarnation(r.varint("node incarnation")?),
            client_address: r.string("client address")?,
            peer_address: r.string("peer address")?,
            http_address: r.string("http address")?,
            unknown: rest(r)?,
        }),
        RecordKey::Keyspace(name) => {
            let id = keyspace_id(r)?;
            let protocol = protocol(r)?;
            let replicas = r.varint_u32("replicas")?;
            let (options, _) = read_options(r, LEASE_READS)?;
            Record::Keyspace(KeyspaceRecord {
                name,
                id,
                protocol,
                replicas,
                options,
                unknown: rest(r)?,
            })
        }
        RecordKey::InSync(id) => Record::InSync(id, super::in_sync::read(r)?),
        RecordKey::Shard(id) => {
            let mut descriptor = read_descriptor(r, id)?;
            if r.remaining() > 0 {
                descriptor.parent = relative(r, "parent")?;
                descriptor.child = relative(r, "child")?;
                descriptor.merge = read_merge(r)?;
            }
            Record::Shard(ShardRecord { descriptor, unknown: rest(r)? })
        }
    })
}

fn write_descriptor(w: &mut Writer, d: &Descriptor) {
    w.varint(u64::from(d.keyspace.0)).bytes(&d.start).optional(d.end.as_deref(), Writer::bytes);
    w.varint(d.epoch.0).u8(d.protocol as u8);
    w.u8(flags(d.options, if d.dropped { DROPPED } else { 0 })).varint(d.options.history_revisions);
    w.varint(d.members.len() as u64);
    for m in &d.members {
        w.varint(m.node.0).varint(m.incarnation.0).u8(number(&ROLES, m.role));
    }
}

fn read_descriptor(r: &mut Reader, shard: ShardId) -> Result<Descriptor, DecodeError> {
    let keyspace = keyspace_id(r)?;
    let start = r.bytes("shard start")?;
    let end = r.optional("shard end", Reader::bytes)?;
    let epoch = Epoch(r.varint("shard epoch")?);
    let protocol = protocol(r)?;
    let (options, bits) = read_options(r, LEASE_READS | DROPPED)?;
    let members = r.list("members", |r| {
        let node = NodeId(r.varint("member node")?);
        let incarnation = Incarnation(r.varint("member incarnation")?);
        Ok(ReplicaMember { node, incarnation, role: r.one_of("member role", &ROLES)? })
    })?;
    let dropped = bits & DROPPED != 0;
    Ok(Descriptor {
        shard,
        keyspace,
        start,
        end,
        epoch,
        members,
        protocol,
        options,
        dropped,
        parent: None,
        child: None,
        merge: None,
    })
}

fn write_merge(w: &mut Writer, merge: Option<Merge>) {
    match merge {
        None => w.u8(0),
        Some(Merge::Waiting { right }) => w.u8(1).varint(right.0),
        Some(Merge::Closing { left }) => w.u8(2).varint(left.0),
        Some(Merge::Absorbing { right, closed_at }) => w.u8(3).varint(right.0).varint(closed_at.0),
        Some(Merge::Merged { left, absorbed_at }) => w.u8(4).varint(left.0).varint(absorbed_at.0),
    };
}

fn read_merge(r: &mut Reader) -> Result<Option<Merge>, DecodeError> {
    let state = r.u8("merge state")?;
    let mut number = || r.varint("merge");
    Ok(Some(match state {
        0 => return Ok(None),
        1 => Merge::Waiting { right: ShardId(number()?) },
        2 => Merge::Closing { left: ShardId(number()?) },
        3 => Merge::Absorbing { right: ShardId(number()?), closed_at: Epoch(number()?) },
        4 => Merge::Merged { left: ShardId(number()?), absorbed_at: Epoch(number()?) },
        other => return Err(unknown("merge state", other)),
    }))
}

/// A shard's parent or child; 0 is none.
fn relative(r: &mut Reader, what: &'static str) -> Result<Option<ShardId>, DecodeError> {
    Ok(Some(r.varint(what)?).filter(|id| *id != 0).map(ShardId))
}

fn flags(options: ShardOptions, more: u8) -> u8 {
    more | if options.lease_reads { LEASE_READS } else { 0 }
}

fn read_options(r: &mut Reader, known: u8) -> Result<(ShardOptions, u8), DecodeError> {
    let bits = r.flags("flags", known)?;
    let history_revisions = r.varint("history revisions")?;
    Ok((ShardOptions { lease_reads: bits & LEASE_READS != 0, history_revisions }, bits))
}

fn protocol(r: &mut Reader) -> Result<Protocol, DecodeError> {
    let number = r.u8("protocol")?;
    Protocol::from_u8(number).ok_or_else(|| unknown("protocol", number))
}

fn keyspace_id(r: &mut Reader) -> Result<KeyspaceId, DecodeError> {
    r.varint_u32("keyspace id").map(KeyspaceId)
}

pub(super) fn number<T: PartialEq>(all: &[T], value: T) -> u8 {
    all.iter().take_while(|it| **it != value).count() as u8
}

fn rest(r: &mut Reader) -> Result<Bytes, DecodeError> {
    r.raw(r.remaining(), "later fields")
}

pub(super) fn hex(text: &str) -> Option<u64> {
    let valid = text.len() == 16 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if valid { u64::from_str_radix(text, 16).ok() } else { None }
}

fn show(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_catalog_records() {
        let shard = ShardId(2);
        let keys = [
            RecordKey::Cluster,
            RecordKey::Next,
            RecordKey::Node(NodeId(1)),
            RecordKey::Keyspace("orders".into()),
            RecordKey::InSync(shard),
            RecordKey::Shard(shard),
        ]
        .map(|key| key.to_bytes());
        for key in &keys {
            atoll_fuzz::check(|bytes| Record::decode(key, &bytes));
        }
        atoll_fuzz::check_from(keys, |key| RecordKey::parse(&key));
    }
}
