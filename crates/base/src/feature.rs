//! The features of each cluster format.
//!
//! Code asks whether a format has a feature, and never compares it with a number. So a search for
//! a feature finds all that depends on it. Code that runs only without a feature is in a module
//! named `compat`, unless it is a short branch.
//!
//! ```
//! # use atoll_base::{ClusterFormat, Feature};
//! # let format = ClusterFormat::OLDEST;
//! // In a gateway or client: `let format = catalog.format();`, in a replica: `turn.format`.
//! assert!(!format.has(Feature::Logouts));
//! assert_eq!(
//!     format.require_feature(Feature::Logouts).unwrap_err().message,
//!     "logouts need cluster format 8, this cluster has 7: run atoll cluster upgrade"
//! );
//! ```
//!
//! Every running cluster has the features up to [`ClusterFormat::OLDEST`]. Those are listed only
//! if stored data depends on them: a shard applies each entry by the rules that it had at that
//! entry, and an idle shard keeps its rules through any upgrade.
//!
//! Never move a released feature to another format. Replicas read the table while they apply the
//! log, so those of different builds would come to differ.

use crate::failure::{Code, Failure};
use crate::format::ClusterFormat;

/// Declares [`Feature`]. Each format lists its features. Those that a cluster can lack have a name
/// for its refusal.
macro_rules! features {
    ($($format:ident { $($(#[$doc:meta])* $feature:ident $(= $name:literal)?,)* })*) => {
        /// Something that a cluster may use only from some format on.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum Feature {
            $($($(#[$doc])* $feature,)*)*
        }

        impl Feature {
            /// Returns the first format that has the feature.
            #[inline]
            #[must_use]
            pub const fn format(self) -> ClusterFormat {
                match self {
                    $($(Self::$feature => ClusterFormat::$format,)*)*
                }
            }

            /// Returns the name in a refusal, as a plural.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$feature => [$($name,)? "such commands"][0],)*)*
                }
            }
        }
    };
}

features! {
    V2 {
        /// The commands of this format.
        Format2,
    }

    V3 {
        /// The commands of this format, among them the switch to its rules.
        Format3,
        /// Dead letters are moved back to their stream, for the consumer at which they failed.
        Redrives,
        /// Streams with an index by subject, conditional publishes, and pull consumers.
        JetStream,
        /// Every build that can open the data folder keeps the file of replica records current.
        RecordsFile,
        /// The changes of a log entry share records, instead of having one each.
        PackedChanges,
        /// An entry collects more compacted changes than it makes.
        ProportionalCollection,
        /// Streams use the stamp of each entry as their time, which may go back.
        EntryTime,
        /// A stream's record has the stamp of its last message.
        NewestMessageStamps,
        /// A work stream removes settled messages anywhere, not only at its head.
        StreamGaps,
        /// Messages that wait for their key have a limit of their own.
        BlockedMessageLimit,
        /// With ordering by key, a last try that times out pauses before its message is spent.
        PauseAfterLastTry,
        /// An entry passes over a bounded number of messages, and later entries continue.
        BoundedAssignment,
    }

    V4 {
        /// The commands of this format, among them the switch to its rules.
        Format4,
        /// Commands travel in the log's encoding. Those of earlier formats have protobuf messages.
        EncodedCommands,
        /// A lease records who was granted it.
        LeaseOwners,
        /// Shards learn which fencing tokens are still valid, and remove the marks of the others.
        /// A restore raises the minimum of new tokens.
        MarkSweeps,
        /// A shard measures its history in spans, reports it, and has limits on it.
        HistoryLimits,
        /// A shard's log notes whether snapshots may hold its history.
        HoldNotes,
        /// Change records move into segments ahead of a split or merge, which passes those on.
        ChangeSegments,
        /// Messages that have used up their deliveries to a pull consumer are reported.
        UsedUpReports,
        /// Transactions and log entries have budgets for their work.
        Budgets,
        /// The refusal at a limit of what a shard stores advises against a retry.
        FinalLimitRefusals,
        /// Each change of a key is stored with its time.
        DatedChanges,
        /// A merge ends both of two unrelated leases that have the same id.
        LeaseIdCollisions,
        /// The ids of messages are in the engine only, and dead letters have none.
        StoredMessageIds,
        /// A load adds the positions of consumers to a stream in several commands.
        StepwiseConsumerLoads,
        /// A pull consumer counts as active while it waits for an acknowledgement.
        ActiveWhileWaiting,
        /// A pull consumer keeps a bounded number of used-up messages, beside its pending ones.
        KeptUsedUpMessages,
        /// A pull consumer without acknowledgements gets a message that was removed since its scan.
        RemovedMessageDeliveries,
    }

    V5 {
        /// The commands of this format, among them the switch to its rules.
        Format5,
        /// A shard keeps the history of a recent period, and notes how its size changes.
        UndoWindows,
        /// An open message that waits for its due time or its key is in the engine only.
        DeferredMessages,
        /// A consumer keeps a digest in place of a long ordering key.
        OrderKeyDigests,
    }

    V6 {
        /// The commands of this format, among them the switch to its rules.
        Format6,
        /// A shard records all dates that wrong clocks have made unreliable.
        UnreliableDates,
        /// Client sessions that don't fit into memory are kept in the engine.
        SessionArchive,
        /// The shard keeps the rules of sealed streams, denied removals, TTLs and work queues.
        StreamProtection,
        /// Streams, locks, transactions, fencing marks and sessions count against their user's share.
        ResourceOwners,
        /// Requests whose work the budgets of earlier formats miss are charged, divided or refused.
        WorkBudgets,
        /// An increment treats a key that has expired as missing, even before it is deleted.
        IncrementsAfterExpiry,
        /// The jobs of a queue are listed, cancelled or run at once, or are published for a time.
        QueuedJobs,
        /// A job keeps the reason of its last failure.
        JobErrors,
        /// Schedules are in the engine only, and can be paused and run at once.
        StoredSchedules,
        /// A stored refusal names the guard or step that was refused.
        RefusalPlaces,
        /// A message that waits for a retry is deferred, and messages come in the order of their times.
        DeferredRetries,
        /// The deliveries of a worker that does not report them stop counting against a rate.
        LapsedDeliveries,
        /// A pull consumer defers its delayed messages, so that they don't count as pending.
        DeferredPullMessages,
        /// A shard has over ten thousand streams.
        ManyStreams,
        /// A stream changes between the retentions `limits` and `interest`.
        RetentionChanges,
        /// The reply to a publish says whether the publishers get acknowledgements.
        SilentStreams,
        /// The largest message of publish-subscribe fits into a stream with its subject and id.
        FullSizeMessages,
        /// A rollup is stored although its subject is full, since it removes the other messages.
        RollupsOfFullSubjects,
        /// A message that no consumer of an interest stream wants needs no space, and rolls nothing up.
        UnwantedMessagesWithoutEffect,
        /// The condition of a publish does not see a message that has expired.
        ConditionsAfterExpiry,
    }

    V7 {
        /// The commands of this format, among them the switch to its rules.
        Format7,
        /// A worker makes a job a dead letter at once.
        RejectedJobs,
        /// A worker has a job come again at a later time, without a failure.
        PostponedJobs,
        /// A job has a name, by which it is cancelled or replaced.
        NamedJobs,
        /// A delay may have 366 days, and the pause of a nak is not cut to an hour.
        LongDelays,
        /// A commit that has no intents stores no decision, so none has to be deleted.
        CommitsWithoutDecision,
        /// A backoff begins at the earlier of two possible times.
        EarlyBackoffs,
        /// A shard remembers how far its last stamp may be ahead.
        DistanceOfDoubts,
        /// The cleanup defers the retries that earlier rules have left to the leader's timers.
        DeferredOldRetries,
        /// A pull consumer records the times of its last delivery and its last acknowledgement.
        ConsumerActivity,
    }

    V8 {
        /// The reference to a compressed value has the checksum of the uncompressed bytes too.
        UncompressedChecksums = "checksums of uncompressed values",
        /// Positions and the ids of jobs end with the id of their stream.
        StreamIds = "ids of streams",
        /// A transaction of etcd's API is refused if one of its ranges does not fit into a page.
        WholeEtcdRanges = "transactions with whole ranges",
        /// Nodes run barriers, by which a scan reads several shards at one moment.
        Barriers = "barriers",
        /// A commit under an id of its caller stores its results for a repeat.
        StoredCommitResults = "stored results of commits",
        /// A user needs a permission for every subject, unless it has the role of older users.
        ClosedSubjects = "users without open subjects",
        /// A user's record lists the logins that have ended.
        Logouts = "logouts",
        /// Without TLS, a node joins a cluster with users only if `root` has admitted it.
        Admissions = "admissions of nodes",
        /// One command puts several values of a key, each at a revision of its own.
        PutSeries = "series of puts",

        /// The command that switches a shard to the rules of this format, such as those below.
        Format8Rules = "upgrades by a leader",
        /// A shard accepts only the guards of its own locks, and so needs no fencing marks.
        OwnGuardsOnly = "guards without fencing marks",
        /// The default limit of a stream's bytes removes no message that a consumer lacks, and the
        /// start of a work stream's first consumer removes no job.
        UnreadMessagesKept = "streams that keep unread messages",
        /// A report of progress and a delayed nak count as a pull consumer's last delivery.
        ProgressAsActivity = "progress as a consumer's activity",
        /// Tries and timeouts belong to each worker, and a runner applies them itself. A delivery
        /// records when it began, and jobs that wait at a busy worker go before later ones.
        WorkerOptions = "options of single workers",
        /// A shard finds one job by its name or offset, which outcomes and joins build on.
        JobOutcomes = "outcomes, joins and forced cancels of jobs",
        /// Dead letters may have a maximum age.
        ExpiringDeadLetters = "dead letters that expire",
        /// A create accepts a stream whose limits it leaves out, or whose limits have been changed.
        CreateAfterUpdate = "creates that accept other limits",
    }
}

impl Feature {
    /// Returns the last format that lacks the feature.
    #[must_use]
    pub const fn format_before(self) -> ClusterFormat {
        ClusterFormat(self.format().0 - 1)
    }
}

// These are hidden because `atoll-client` re-exports `ClusterFormat`, and `Feature` is internal.
impl ClusterFormat {
    /// Returns whether a cluster of this format may use the feature.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.format().0
    }

    /// Checks that a cluster of this format may use the feature.
    ///
    /// # Errors
    /// `PreconditionFailed`; the message says how to upgrade.
    #[doc(hidden)]
    pub fn require_feature(self, feature: Feature) -> Result<(), Failure> {
        if self.has(feature) {
            return Ok(());
        }
        let (name, needed) = (feature.name(), feature.format());
        let text = format!(
            "{name} need cluster format {needed}, this cluster has {self}: run atoll cluster upgrade"
        );
        Err(Failure::new(Code::PreconditionFailed, text))
    }
}
