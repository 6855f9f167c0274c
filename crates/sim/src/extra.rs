//! The optional parts of a run.
//!
//! Each part draws from a random stream of its own. So a new part changes only the runs that have
//! it, and a failed seed can be repeated without a part to see whether the failure needs it.

use atoll_base::Rng;
use atoll_base::checksum::crc32c;

macro_rules! extras {
    ($($(#[$doc:meta])* $extra:ident = $name:literal, $percent:literal;)*) => {
        /// A part that only some runs have.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Extra {
            $($(#[$doc])* $extra,)*
        }

        impl Extra {
            /// Every part.
            pub const ALL: &[Self] = &[$(Self::$extra,)*];

            /// The part's name on the command line.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$extra => $name,)*
                }
            }

            /// The percentage of the seeds that have this part.
            fn percent(self) -> u64 {
                match self {
                    $(Self::$extra => $percent,)*
                }
            }
        }
    };
}

// Each line has the name of a part, and the percentage of the seeds that have it.
extras! {
    /// A client asks for the outcomes of its transactions by their tickets.
    Tickets = "tickets", 15;
    /// Clients share a semaphore or a lock, cancel their waits and proclaim values.
    Semaphores = "semaphores", 10;
    /// The holder of a lock puts and deletes keys in any shard, also after its release.
    GuardedWrites = "guarded-writes", 25;
    /// Dead letters are redriven, retried, cancelled and purged.
    DeadLetters = "dead-letters", 10;
    /// Named jobs are replaced, kept out and cancelled, while workers reject and postpone them.
    NamedJobs = "named-jobs", 10;
    /// A stream of JetStream removes messages by rollups, limits, purges, time and retention.
    Removals = "removals", 10;
    /// Pull consumers of every kind get delayed messages, and report those that are used up.
    PullConsumers = "pull-consumers", 10;
    /// The scrub compares replicas, and in the end repairs one that was changed.
    Scrub = "scrub", 15;
    /// A user fills its share of a shard's locks.
    Shares = "shares", 5;
    /// Deletes take several steps in the leaderless shard, if the run has one.
    LongDeletes = "long-deletes", 20;
    /// Some budgets, batch sizes and thresholds of the cores are tiny.
    Knobs = "knobs", 50;
    /// The cluster begins at a released format, and is upgraded under faults.
    OldFormat = "old-format", 25;
    /// A stream of JetStream is created again and again, and gets late acknowledgements.
    RecreatedStreams = "recreated-streams", 10;
    /// The holder of a lock publishes in guarded transactions, also after its release.
    GuardedPublishes = "guarded-publishes", 25;
    /// Removed members return while the requests to retire their replicas are on their way.
    Returns = "returns", 15;
    /// The keyspaces are over their byte quotas now and then.
    FullQuotas = "full-quotas", 20;
    /// A follower restarts without a log write that it has acknowledged.
    LostWrites = "lost-writes", 20;
    /// Copies of the nodes' disks are read offline, backed up and restored.
    Backups = "backups", 50;
    /// Nodes fail for seconds, one after the other.
    Outages = "outages", 20;
    /// Transactions take turns on one key.
    Turns = "turns", 5;
}

impl Extra {
    /// The part with this name, if there is one.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|extra| extra.name() == name)
    }

    /// Whether `seed` chooses this part, and the part's random stream.
    pub(crate) fn draw(self, seed: u64) -> (bool, Rng) {
        let mut rng = Rng::new(seed ^ u64::from(crc32c(self.name().as_bytes())) << 32);
        (rng.chance(self.percent(), 100), rng)
    }
}
