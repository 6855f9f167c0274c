//! The founding ids that decide whether a peer belongs to this node's cluster (LINK-3).

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{NodeId, Revision};
use atoll_cluster::catalog::Founding;
use atoll_wire::peer_v1::Hello;

/// How a refusal begins if its node has a founding id and is sure that the peer does not share it.
pub(super) const FOREIGN: &str = "peer link refused by another cluster";
/// How a refusal ends if the two nodes have different cluster ids.
pub(super) const OTHER_CLUSTER: &str =
    "(the bootstrap lists differ, or a data folder of another cluster is in use)";

/// What a node knows about founding ids.
#[derive(Default, Debug)]
pub struct Foundings {
    /// The id in its data folder.
    pub own: Founding,
    /// The ids in the catalog's node records.
    pub recorded: BTreeMap<NodeId, Founding>,
    /// Peers at whose address a node of another cluster runs.
    pub foreign: BTreeSet<NodeId>,
    /// The join revision of its data folder.
    pub join_revision: Revision,
    /// The join revisions in the catalog's node records.
    pub recorded_joins: BTreeMap<NodeId, Revision>,
}

impl Foundings {
    /// Why the sender is refused, if it is. Two nodes may differ only while the catalog of one shows
    /// that the other has yet to store the id.
    pub(super) fn refusal(&self, hello: &Hello) -> Option<String> {
        let (own, theirs) = (self.own, Founding(hello.founding));
        let recorded = self.recorded.get(&NodeId(hello.from));
        if theirs == own || recorded == Some(&theirs) || hello.recipient_founding == Some(own.0) {
            return self.refusal_of_folder(hello);
        }
        // A new folder may yet store the id. An old one can't, unless the catalog expects it.
        let is_older = theirs == Founding::NONE && recorded.is_some();
        let is_sure = own.is_id() && (theirs.is_id() || is_older);
        let start = if is_sure { FOREIGN } else { "peer link refused" };
        Some(format!("{start}: node {} has {theirs}, node {} has {own}", hello.from, hello.to))
    }

    /// FOUND-4. A later folder than the recorded one is accepted, since the catalog may be stale.
    pub(super) fn refusal_of_folder(&self, hello: &Hello) -> Option<String> {
        let recorded = self.recorded_joins.get(&NodeId(hello.from))?;
        (hello.join_revision < recorded.0).then(|| {
            format!("peer link refused: another data folder has joined as node {}", hello.from)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_folder_of_a_node_is_refused() {
        let recorded_joins = [(NodeId(0), Revision(5))].into();
        let known = Foundings { recorded_joins, ..Foundings::default() };
        let refuses =
            |join_revision| known.refusal(&Hello { join_revision, ..Hello::default() }).is_some();
        assert_eq!([0, 4, 5, 6].map(refuses), [true, true, false, false]);
    }

    #[test]
    fn nodes_differ_only_as_a_catalog_expects() {
        // Each side: what its folder has, and what its catalog records of the other.
        let accepts = |(own, recorded): (u64, Option<u64>), (founding, recipient_founding)| {
            let recorded = recorded.map(|it| (NodeId(0), Founding(it))).into_iter().collect();
            let known = Foundings { own: Founding(own), recorded, ..Foundings::default() };
            known.refusal(&Hello { founding, recipient_founding, ..Hello::default() }).is_none()
        };
        for (case, a, b, is_linked) in [
            ("one cluster", (7, None), (7, None), true),
            ("during the founding", (7, Some(1)), (1, None), true),
            ("during the upgrade", (7, Some(0)), (0, Some(0)), true),
            ("survivor and new cluster", (7, Some(7)), (8, Some(1)), false),
            ("survivor and wiped node", (7, Some(7)), (1, None), false),
            ("survivor and older build", (7, Some(7)), (0, None), false),
            ("old survivor and new cluster", (0, Some(0)), (8, Some(1)), false),
            ("old survivor and wiped node", (0, Some(0)), (1, None), false),
        ] {
            assert_eq!([accepts(a, b), accepts(b, a)], [is_linked; 2], "{case}");
        }
    }
}
