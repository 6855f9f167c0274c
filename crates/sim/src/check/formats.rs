//! No log gets an entry that the builds of the cluster's format could not read.
//!
//! Source: `atoll_base::format`. Until the format is raised, each node can go back to its old build.

use atoll_api::{BatchReader, TimeDispute};
use atoll_base::{ClusterFormat, Entry, EntryKind, Epoch, Feature};
use atoll_raft::Membership;
use atoll_replica::leaderless::Update;
use atoll_state_machine::versions::read_writes;

use super::{Violation, require};

/// Checks an entry that is written while the cluster has `format`.
pub(crate) fn check(entry: &Entry, format: ClusterFormat) -> Result<(), Violation> {
    let needed = needed_by(entry);
    require(needed <= format, "formats", || {
        let (index, term) = (entry.index, entry.term);
        format!("entry {index} of term {term} needs format {needed}, the cluster has {format}")
    })
}

/// The same for an entry of a leaderless shard.
pub(crate) fn check_update(entry: &Entry, format: ClusterFormat) -> Result<(), Violation> {
    // The checker `versions` reports an update that can't be decoded.
    let update = Update::decode(entry.payload.clone());
    let Ok((_, writes)) = update.and_then(|it| read_writes(it.body)) else { return Ok(()) };
    let is_allowed = |feature, is_used: bool| !is_used || format.has(feature);
    writes.iter().try_for_each(|it| {
        let is_known = is_allowed(Feature::ExpiryTimes, it.expires_at.is_some())
            && is_allowed(Feature::CounterAndSetDeletes, it.collections.is_some())
            && is_allowed(Feature::ExactCounterDeletes, it.keeps_zero);
        require(is_known, "formats", || format!("format {format} does not have {it:?}"))
    })
}

fn needed_by(entry: &Entry) -> ClusterFormat {
    let mut needed = ClusterFormat::FIRST;
    let mut uses = |feature: Feature, is_used: bool| {
        if is_used {
            needed = needed.max(feature.format());
        }
    };
    let payload = &entry.payload;
    if entry.kind == EntryKind::Membership {
        let has_epoch = Membership::decode(payload).is_ok_and(|it| it.epoch != Epoch::ZERO);
        uses(Feature::MembershipEpochs, has_epoch);
        return needed;
    }
    // The entry of a witness has no payload.
    let (EntryKind::Commands, Ok(batch)) = (entry.kind, BatchReader::new(payload.clone())) else {
        return needed;
    };
    uses(Feature::UnreliableDates, batch.dispute() != TimeDispute::default());
    let commands: Vec<_> = batch.flatten().collect();
    let mut ids = commands.iter().filter_map(|command| command.id);
    uses(Feature::RequestChecksums, ids.any(|id| id.checksum.is_some()));
    commands.iter().map(|it| it.op.describe().format()).fold(needed, ClusterFormat::max)
}
