//! Monotonic counters of a core, for metrics.
//!
//! They don't affect the protocol. A driver sums those of its cores with `+=`.

use std::ops::AddAssign;

macro_rules! counters {
    ($($(#[doc = $doc:expr])* $name:ident,)*) => {
        /// Event counts of a core.
        #[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
        pub struct Counters {
            $($(#[doc = $doc])* pub $name: u64,)*
        }

        impl Counters {
            /// Every counter's name and value, in a fixed order.
            pub fn all(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }

        impl AddAssign for Counters {
            fn add_assign(&mut self, other: Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counters! {
    /// Pre-vote rounds started (thesis 9.6).
    pre_campaigns,
    /// Elections started (thesis 3.4).
    campaigns,
    /// Elections won (thesis 3.4).
    elections_won,
    /// Step-downs because no quorum responded (thesis 6.2).
    check_quorum_failures,
    /// Leadership transfers started (thesis 3.10).
    transfers,
    /// Leadership transfers that timed out.
    transfers_timed_out,
    /// Proposal batches rejected for too many uncommitted bytes or during a transfer.
    proposals_refused,
    /// Appends sent, probes and empty ones included (thesis 3.5).
    appends,
    /// Entries sent in appends.
    entries_sent,
    /// Lost appends or responses, detected by a heartbeat (thesis 10.2).
    appends_lost,
    /// Rejected appends that made the leader probe an earlier index (thesis 3.5).
    conflicts,
    /// Conflicting log suffixes that a follower replaced (thesis 3.5).
    log_truncations,
    /// Rounds of heartbeats that confirmed reads; many reads share one (thesis 6.4).
    read_rounds,
    /// Reads confirmed, followers' included, by a round or a lease (thesis 6.4).
    reads,
    /// Reads that could not be confirmed.
    reads_failed,
    /// Membership changes started (thesis 4.3).
    membership_changes,
    /// Snapshots requested for followers (thesis 5).
    snapshots_wanted,
    /// Snapshots installed (thesis 5).
    snapshots_installed,
    /// Times that this leader quiesced its group.
    quiesced,
    /// Times that this replica woke from quiescence.
    woken,
    /// Logs found damaged (known failure T14).
    log_corruptions,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed_by_name() {
        let one = Counters { campaigns: 2, appends: 3, ..Counters::default() };
        let mut sum = Counters { appends: 4, log_corruptions: 1, ..Counters::default() };
        sum += one;
        let nonzero: Vec<_> = sum.all().filter(|(_, n)| *n > 0).collect();
        assert_eq!(nonzero, [("campaigns", 2), ("appends", 7), ("log_corruptions", 1)]);
    }
}
