//! No log gets an entry that the builds of the cluster's format could not read.
//!
//! Source: `atoll_base::format`. Until the format is raised, each node can go back to its old build.

use atoll_api::BatchReader;
use atoll_base::{ClusterFormat, Entry, EntryKind};

use super::{Violation, require};

/// Checks an entry that is written while the cluster has `format`.
pub(crate) fn check(entry: &Entry, format: ClusterFormat) -> Result<(), Violation> {
    let needed = needed_by(entry);
    require(needed <= format, "formats", || {
        let (index, term) = (entry.index, entry.term);
        format!("entry {index} of term {term} needs format {needed}, the cluster has {format}")
    })
}

fn needed_by(entry: &Entry) -> ClusterFormat {
    // The entry of a witness has no payload.
    let batch =
        BatchReader::new(entry.payload.clone()).ok().filter(|_| entry.kind == EntryKind::Commands);
    let formats = batch.into_iter().flatten().flatten().map(|it| it.op.describe().format());
    formats.fold(ClusterFormat::OLDEST, ClusterFormat::max)
}
