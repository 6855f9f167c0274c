//! The founding id, which tells apart clusters that began with the same bootstrap list.
//!
//! The leader of shard 1 draws it for the catalog's first records, or after an upgrade to format 3.
//! Each node stores it in its data folder, and then confirms that in its own record. So the catalog
//! knows which nodes may still lack it: any other node without it belongs to another cluster.

use std::fmt;

use atoll_base::codec::{Reader, Writer};
use atoll_base::{Incarnation, NodeId, Revision};
use bytes::Bytes;

use super::{Catalog, ClusterRecord, NodeRecord};

/// A founding id, or the reason why there is none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Founding(pub u64);

impl Founding {
    /// The cluster began before format 3.
    pub const NONE: Self = Self(0);
    /// A new data folder that has not seen a catalog yet.
    pub const PENDING: Self = Self(1);

    /// Makes an id of a random number.
    #[must_use]
    pub fn from_random(number: u64) -> Self {
        Self(number.max(2))
    }

    /// Whether it identifies a cluster.
    #[must_use]
    pub fn is_id(self) -> bool {
        self.0 > 1
    }

    fn read(fields: Bytes) -> Self {
        Reader::new(fields).u64_fixed("founding id").map_or(Self::NONE, Self)
    }

    /// Replaces the first of `fields`. Records before format 3 stay as they are.
    fn write(self, mut w: Writer, fields: &[u8]) -> Bytes {
        match self.is_id() {
            true => w.u64_fixed(self.0).raw(fields.get(8..).unwrap_or_default()),
            false => w.raw(fields),
        };
        w.finish().into()
    }
}

impl fmt::Display for Founding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NONE => f.write_str("data from before format 3"),
            Self::PENDING => f.write_str("a new data folder"),
            Self(id) => write!(f, "founding id {id:016x}"),
        }
    }
}

impl ClusterRecord {
    pub(crate) fn with_founding(self, founding: Founding) -> Self {
        Self { unknown: founding.write(Writer::default(), &self.unknown), ..self }
    }
}

impl NodeRecord {
    /// What the node's data folder had when the node last wrote this record.
    #[must_use]
    pub fn founding(&self) -> Founding {
        match self.incarnation {
            Incarnation::ZERO => Founding::PENDING,
            _ => Founding::read(self.later_fields().1),
        }
    }

    /// The same record with `founding`, if that is an id.
    #[must_use]
    pub fn with_founding(self, founding: Founding) -> Self {
        if !founding.is_id() {
            return self;
        }
        let ((format, rest), mut w) = (self.later_fields(), Writer::default());
        w.varint(format.0);
        Self { unknown: founding.write(w, &rest), ..self }
    }

    /// The address for NATS clients, which follows the founding id; empty if the node has none.
    #[must_use]
    pub fn nats_address(&self) -> String {
        self.after_founding().map(|(address, _)| address).unwrap_or_default()
    }

    /// The same record with this address, if it has a founding id, and so format 3.
    #[must_use]
    pub fn with_nats_address(self, address: &str) -> Self {
        let Some((_, rest)) = self.after_founding().filter(|(old, _)| old != address) else {
            return self;
        };
        let mut w = Writer::default();
        w.varint(self.format().0).u64_fixed(self.founding().0).bytes(address.as_bytes()).raw(&rest);
        Self { unknown: w.finish().into(), ..self }
    }

    /// The revision of the write with which the node's data folder found its id free. Zero for an
    /// initial member, and for a node that joined before format 6.
    #[must_use]
    pub fn join_revision(&self) -> Revision {
        let Some((_, rest)) = self.after_founding() else { return Revision::ZERO };
        Reader::new(rest).u64_fixed("join revision").map_or(Revision::ZERO, Revision)
    }

    /// The same record with this join revision, if it has a founding id.
    #[must_use]
    pub fn with_join_revision(self, revision: Revision) -> Self {
        if revision == self.join_revision() {
            return self;
        }
        let Some((address, rest)) = self.after_founding() else { return self };
        let mut w = Writer::default();
        w.varint(self.format().0).u64_fixed(self.founding().0).bytes(address.as_bytes());
        w.u64_fixed(revision.0).raw(rest.get(8..).unwrap_or_default());
        Self { unknown: w.finish().into(), ..self }
    }

    fn after_founding(&self) -> Option<(String, Bytes)> {
        let mut r = Reader::new(self.later_fields().1);
        r.u64_fixed("founding id").ok().filter(|_| self.founding().is_id())?;
        let address = r.bytes("NATS address").unwrap_or_default();
        Some((String::from_utf8_lossy(&address).into_owned(), r.rest()))
    }
}

impl Catalog {
    /// The cluster's founding id; `None` while the view is empty.
    #[must_use]
    pub fn founding(&self) -> Option<Founding> {
        self.cluster().map(|record| Founding::read(record.unknown.clone()))
    }

    /// A number that tells this cluster from all others, for work that resumes after an
    /// interruption. Without a founding id it is the cluster id.
    #[must_use]
    pub fn unique_id(&self) -> u64 {
        self.cluster().map_or(0, |it| it.cluster_id) ^ self.founding().unwrap_or_default().0
    }

    /// Whether `node` belongs to another data folder than the one with `join_revision` (FOUND-4).
    /// A record from before that revision only shows that this view is stale.
    #[must_use]
    pub fn has_other_folder(&self, node: NodeId, join_revision: Revision) -> bool {
        self.node_at(node).is_some_and(|at| {
            at.revision > join_revision && at.record.join_revision() != join_revision
        })
    }

    /// Whether a data folder of `node` with `founding` belongs to this catalog's cluster.
    #[must_use]
    pub fn admits(&self, node: NodeId, founding: Founding) -> bool {
        [self.founding(), self.node(node).map(NodeRecord::founding)].contains(&Some(founding))
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::ClusterFormat;

    use super::*;
    use crate::catalog::Record;
    use crate::catalog::check::check_change;
    use crate::plan::test_catalog::{carry_out, cluster};
    use crate::plan::{self, members};

    #[test]
    fn earlier_cluster_gets_the_oldest_format_whatever_its_nodes_have_recorded() {
        let (mut catalog, mut present) = cluster(3);
        let first =
            ClusterRecord { format: ClusterFormat::FIRST.0, ..catalog.cluster().unwrap().clone() };
        let (first, revision) = (Record::Cluster(first), catalog.cluster_at().unwrap().revision);
        catalog.put(&first.key().to_bytes(), &first.encode(), revision).unwrap();
        assert!(catalog.format().check_supported().is_err());
        let txn = plan::upgrade_data(&catalog, Founding(7)).unwrap();
        check_change(&catalog, &txn, &|_| Ok(true)).unwrap();
        assert!(carry_out(&mut catalog, &txn, &mut present));
        assert_eq!(
            (catalog.format(), catalog.founding()),
            (ClusterFormat::OLDEST, Some(Founding(7)))
        );
        assert_eq!(plan::upgrade_data(&catalog, Founding(9)), None);
    }

    #[test]
    fn node_may_lack_the_id_only_until_it_confirms_it() {
        let ((mut catalog, mut present), id) = (cluster(3), Founding(0x0102));
        let txn = plan::upgrade_data(&catalog, id).unwrap();
        let other = plan::upgrade_data(&catalog, Founding(9)).unwrap();
        let is_valid = |catalog: &Catalog| check_change(catalog, &other, &|_| Ok(true)).is_ok();
        let before = catalog.clone();
        assert!(carry_out(&mut catalog, &txn, &mut present));
        assert!(is_valid(&before) && !is_valid(&catalog), "the id is written once");
        assert_ne!(before.unique_id(), catalog.unique_id());
        assert_eq!(plan::upgrade_data(&catalog, Founding(9)), None);
        for (node, has) in [(NodeId(2), Founding::NONE), (NodeId(3), id)] {
            let known = catalog.node(node).unwrap().clone().with_format(ClusterFormat::FIRST);
            let record = NodeRecord { incarnation: Incarnation(1), ..known }.with_founding(has);
            let txn = members::put_node(&catalog, &record).unwrap().unwrap();
            assert!(carry_out(&mut catalog, &txn, &mut present));
        }
        assert_eq!(catalog.cluster().unwrap().unknown[..], [2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(catalog.node(NodeId(3)).unwrap().unknown[..], [1, 2, 1, 0, 0, 0, 0, 0, 0]);
        let with_nats = |node| catalog.node(NodeId(node)).unwrap().clone().with_nats_address("h:1");
        assert_eq!(with_nats(3).with_founding(id).unknown, b"\x01\x02\x01\0\0\0\0\0\0\x03h:1"[..]);
        assert_eq!([2, 3].map(|node| with_nats(node).nats_address()), ["", "h:1"]);
        let admitted = |it| [1, 2, 3, 4].map(|node| catalog.admits(NodeId(node), it));
        assert_eq!(admitted(id), [true; 4]);
        assert_eq!(admitted(Founding(9)), [false; 4]);
        assert_eq!(admitted(Founding::PENDING), [true, false, false, false]);
        assert_eq!(admitted(Founding::NONE), [false, true, false, false]);
    }

    #[test]
    fn only_the_folder_that_joined_changes_its_record() {
        let (mut catalog, mut present) = cluster(3);
        let node = NodeId(4);
        let old = NodeRecord {
            id: node,
            incarnation: Incarnation(1),
            client_address: "new:1".to_owned(),
            peer_address: "new:2".to_owned(),
            http_address: String::new(),
            unknown: Bytes::new(),
        };
        let old = old.with_format(ClusterFormat::FIRST).with_founding(Founding(7));
        let golden = old.clone().with_join_revision(Revision(9));
        assert_eq!(golden.unknown[..], [1, 7, 0, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        let joined = catalog.revision();
        let new = old.clone().with_join_revision(joined);
        let moved = NodeRecord { peer_address: "moved:2".to_owned(), ..new.clone() };
        for record in [new, moved.with_nats_address("moved:3")] {
            let txn = members::put_node(&catalog, &record).unwrap().unwrap();
            assert!(carry_out(&mut catalog, &txn, &mut present));
            assert!(!catalog.has_other_folder(node, joined));
            assert!(members::put_node(&catalog, &old).is_err());
        }
        let later = Revision(catalog.revision().0 + 1);
        assert!(!catalog.has_other_folder(node, later), "a stale view refuses no newer folder");
    }

    #[test]
    fn fuzz_later_fields_of_a_node() {
        let key = crate::catalog::RecordKey::Node(NodeId(1)).to_bytes();
        atoll_fuzz::check(|bytes| match crate::catalog::Record::decode(&key, &bytes) {
            Ok(Some(crate::catalog::Record::Node(node))) => {
                Some((node.founding(), node.after_founding()))
            }
            _ => None,
        });
    }
}
