//! The commands on a consumer in a cluster without [`Feature::DatedVerdicts`].

use atoll_base::{ClusterFormat, Feature};
use atoll_client::pull::PullOp;

/// Leaves out the times of the messages if the format has no command that takes them.
pub(super) fn in_format(op: PullOp, format: ClusterFormat) -> PullOp {
    match op {
        op if format.has(Feature::DatedVerdicts) => op,
        PullOp::TakeDated { consumer, version, messages, cursor } => {
            let offsets = messages.iter().map(|&(offset, _)| offset).collect();
            PullOp::Take { consumer, version, offsets, cursor }
        }
        PullOp::SettleDated { consumer, verdicts } => {
            let verdicts = verdicts.iter().map(|&(offset, verdict, _)| (offset, verdict)).collect();
            PullOp::Settle { consumer, verdicts }
        }
        op => op,
    }
}
