//! The features of each cluster format.
//!
//! Code asks whether a format has a feature, and never compares it with a number. So a search for
//! a feature finds all that depends on it. Code that runs only without a feature is in a module
//! named `compat`, unless it is a short branch.
//!
//! ```
//! # use atoll_base::Feature;
//! # let format = Feature::Streams.format_before();
//! // In a gateway or client: `let format = catalog.format();`, in a replica: `turn.format`.
//! assert!(!format.has(Feature::Streams));
//! assert_eq!(
//!     format.require_feature(Feature::Streams).unwrap_err().message,
//!     "streams need cluster format 2, this cluster has 1: run atoll cluster upgrade"
//! );
//! ```
//!
//! Never move a released feature to another format. Replicas read the table while they apply the
//! log, so those of different builds would come to differ.

use crate::failure::Failure;
use crate::format::ClusterFormat;

/// Declares [`Feature`]. Each format lists its features, with their names in a refusal.
macro_rules! features {
    ($($format:ident { $($(#[$doc:meta])* $feature:ident = $name:literal,)* })*) => {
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

            /// Returns the name in a refusal, as a plural. Features can have the same name.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$feature => $name,)*)*
                }
            }
        }
    };
}

features! {
    V2 {
        /// Streams, and consumers with workers.
        Streams = "streams",
        /// A transaction publishes and acknowledges messages.
        MessagesInTransactions = "messages in transactions",
        /// Transactions over several shards, and queries for the outcome of a command.
        CrossShardTransactions = "transactions over several shards",
        /// A transaction compares the number of keys in a range.
        KeyCountCompares = "comparisons of the number of keys",
        /// A transaction on the catalog has its own, higher limit of compares and steps.
        LargeCatalogTransactions = "large transactions on the catalog",
        /// A lease has a copy in each shard of its keyspace.
        LeaseCopies = "leases over several shards",
        /// A shard splits in two, by command or automatically.
        Splits = "splits",
        /// Two adjacent shards become one.
        Merges = "merges",
        /// The catalog has the balancer's settings, and policies for nodes, keyspaces and shards.
        Balancing = "drains and balancing",
        /// A change of a group's members names the epoch of the descriptor that requested it.
        MembershipEpochs = "epochs in changes of members",
        /// Keyspaces that are replicated from a primary to its backups.
        PrimaryBackup = "primary-backup keyspaces",
        /// Keyspaces that are replicated without a leader.
        Leaderless = "leaderless keyspaces",
        /// Commands that fill a new keyspace with pairs and streams.
        BulkLoads = "bulk loads",
        /// A backup is restored into the cluster.
        Restores = "restores",
        /// Users, roles and permissions.
        Users = "users",
        /// Nodes have links for the messages of publish-subscribe.
        SubjectLinks = "links for subjects",
        /// MapReduce jobs.
        Jobs = "jobs",
    }

    V3 {
        /// A key is stored with the time at which it expires, and needs no lease for that.
        ExpiryTimes = "stored expiry times",
        /// A shard's leader proposes to delete the keys that have expired.
        ExpiryByLeader = "expiry by a leader",
        /// On a full disk, a shard's leader proposes to drop the history that deletes have left.
        HistoryDrops = "expiry by a leader",
        /// A node tells its peers that its disk is full.
        FullDiskAnnouncements = "announcements of full disks",
        /// A transaction over several shards has an id that its caller chose, and commits once.
        CommitOnce = "transactions over several shards with the caller's id",
        /// A restore brings back leases with their keys.
        LeaseRestores = "restores of leases",
        /// The limits of an existing stream can be changed.
        StreamUpdates = "updates of streams",
        /// Dead letters are moved back to their stream, for the consumer at which they failed.
        Redrives = "redrives of dead letters",
        /// A transaction of acknowledgements alone is admitted on a full disk.
        BatchedAcks = "batches of acknowledgements",
        /// Streams with an index by subject, conditional publishes, and pull consumers.
        JetStream = "streams and consumers of JetStream",
        /// A stream is divided into partitions, which have a keyspace of their own.
        PartitionedStreams = "partitioned streams",
        /// A role has permissions to publish and subscribe.
        SubjectPermissions = "permissions on subjects",
        /// Nodes report the load and the bytes of their shards.
        UsageMeasurements = "measurements of load and bytes",
        /// The balancer's settings have limits on moves, load and bytes.
        BalanceLimits = "limits on moves, load and bytes",
        /// The catalog records the copyset of each node.
        Copysets = "copysets",
        /// Nodes have regions, and keyspaces have policies for them.
        Regions = "regions",
        /// The catalog records a change of several steps, and its leader carries that out.
        Operations = "operations",
        /// A client has the catalog's leader plan a change of keyspaces or users.
        PlanningByLeader = "plans by the catalog's leader",
        /// Replicas are checked for damage and compared, by command and periodically.
        Checks = "checks",
        /// A random id tells clusters with the same cluster id apart.
        FoundingIds = "founding ids",
        /// Every build that can open the data folder keeps the file of replica records current.
        RecordsFile = "files of replica records",
        /// A leader delays commit notices, except to followers that say that they have watches.
        DeferredCommitNotices = "deferred commit notices",
        /// Nodes that share no shard send few keepalives.
        SlowKeepalives = "slow keepalives",
        /// A job reads or writes objects in S3.
        JobsOnS3 = "jobs with s3://",
        /// A job has options.
        JobOptions = "options of jobs",
        /// A job recognizes compressed and UTF-16 input files by their content.
        ConvertedJobInputs = "compressed or UTF-16 files",
        /// A job's record has a checksum for each range of its input files.
        JobInputChecksums = "checksums of input files",
        /// The nodes that have the parts of a job's result load them into its keyspace.
        JobLoadsAtNodes = "loads of a job's result at its nodes",

        /// The command that switches a shard to the rules of this format, such as those below.
        Format3Rules = "upgrades by a leader",
        /// The changes of a log entry share records, instead of having one each.
        PackedChanges = "packed change records",
        /// An entry collects more compacted changes than it makes.
        ProportionalCollection = "collections in proportion to changes",
        /// Streams use the stamp of each entry as their time, which may go back.
        EntryTime = "times of streams that may go back",
        /// A stream's record has the stamp of its last message.
        NewestMessageStamps = "stamps of the last message",
        /// A work stream removes settled messages anywhere, not only at its head.
        StreamGaps = "gaps in work streams",
        /// Messages that wait for their key have a limit of their own.
        BlockedMessageLimit = "limits of messages that wait for their key",
        /// With ordering by key, a last try that times out pauses before its message is spent.
        PauseAfterLastTry = "pauses after the last try",
        /// An entry passes over a bounded number of messages, and later entries continue.
        BoundedAssignment = "bounded assignments of messages",
    }

    V4 {
        /// Commands travel in the log's encoding. Those of earlier formats have protobuf messages.
        EncodedCommands = "commands in the log's encoding",
        /// A lease records who was granted it.
        LeaseOwners = "owners of leases",
        /// Shards learn which fencing tokens are still valid, and remove the marks of the others.
        /// A restore raises the minimum of new tokens.
        MarkSweeps = "sweeps of fencing marks",
        /// A transaction over several shards commits at one time in all of them.
        CommitTimes = "commit times",
        /// The ticket of a transaction says when it was issued.
        TicketTimes = "times in tickets",
        /// A shard measures its history in spans, reports it, and has limits on it.
        HistoryLimits = "limits of history",
        /// A shard's log notes whether snapshots may hold its history.
        HoldNotes = "history",
        /// A keyspace is read as of a past time.
        PastReads = "reads of the past",
        /// The versions of one key are listed.
        KeyVersions = "the versions of a key",
        /// Change records move into segments ahead of a split or merge, which passes those on.
        ChangeSegments = "splits",
        /// Nodes confirm that they have deleted dropped shards, whose records can then go.
        DropConfirmations = "confirmations of dropped shards",
        /// A keyspace has a goal for its number of replicas, which can change or exceed the nodes.
        ReplicaGoals = "changes of the number of replicas",
        /// A keyspace has limits on its bytes and its rate of requests.
        Quotas = "quotas",
        /// Nodes report what each keyspace uses, and which keys the caller may read.
        KeyspaceUsage = "reports of keyspaces' usage",
        /// A worker reports which messages its program has received.
        WorkerReports = "reports of workers",
        /// Messages that have used up their deliveries to a pull consumer are reported.
        UsedUpReports = "reports of used-up deliveries",
        /// Plain subscribers on other nodes get copies of a push consumer's deliveries.
        DeliveryCopies = "copies of deliveries on other nodes",
        /// A user has a keyspace for its streams of JetStream.
        UserJetStreamKeyspaces = "JetStream keyspaces of users",
        /// A user without the role `root` sets the subjects of a stream, through a node.
        UserStreamSubjects = "subjects of streams that users set",
        /// The partitions of a stream count against the share of the user who creates it.
        PartitionShares = "users' shares of partitions",
        /// A backup reads streams from views, which keep them as they were at one moment.
        StreamViews = "views of streams",
        /// Every build that the cluster can run reads compressed backups.
        CompressedBackups = "compressed backups",
        /// The cluster makes backups on a schedule.
        BackupSchedules = "schedules of backups",
        /// A job reads input files that are compressed with zlib.
        ZlibJobInputs = "zlib files",
        /// A job's record has the ids of the keyspaces that it reads.
        JobKeyspaceIds = "ids of a job's keyspaces",

        /// The command that switches a shard to the rules of this format, such as those below.
        Format4Rules = "upgrades by a leader",
        /// Transactions and log entries have budgets for their work.
        Budgets = "budgets of commands",
        /// The refusal at a limit of what a shard stores advises against a retry.
        FinalLimitRefusals = "final refusals at limits",
        /// Each change of a key is stored with its time.
        DatedChanges = "dated changes",
        /// A merge ends both of two unrelated leases that have the same id.
        LeaseIdCollisions = "collisions of lease ids",
        /// The ids of messages are in the engine only, and dead letters have none.
        StoredMessageIds = "stored ids of messages",
        /// A load adds the positions of consumers to a stream in several commands.
        StepwiseConsumerLoads = "loads of consumers in several commands",
        /// A pull consumer counts as active while it waits for an acknowledgement.
        ActiveWhileWaiting = "waits that keep a consumer",
        /// A pull consumer keeps a bounded number of used-up messages, beside its pending ones.
        KeptUsedUpMessages = "kept used-up messages",
        /// A pull consumer without acknowledgements gets a message that was removed since its scan.
        RemovedMessageDeliveries = "deliveries of removed messages",
    }

    V5 {
        /// A put in a transaction has a time to live.
        TtlsInTransactions = "TTLs in transactions",
        /// A transaction gives a delivered message back.
        NaksInTransactions = "naks in transactions",
        /// A shard keeps the history of a recent period, and notes how its size changes.
        UndoWindows = "undo windows",
        /// A compaction by etcd's clients leaves the history that an age or an undo window keeps.
        EtcdCompactions = "compactions that keep history",
        /// A shard's leader sets the shard's time back after a clock was ahead.
        TimeCorrections = "corrections of time",
        /// In a leaderless keyspace, a delete also removes a counter or a set.
        CounterAndSetDeletes = "deletes of counters and sets",
        /// The engine keeps large values apart from their keys.
        ValueFiles = "value files",
        /// A message has a time to live of its own.
        MessageTtls = "TTLs of messages",
        /// A stream refuses new messages.
        SealedStreams = "sealed streams",
        /// A restore brings back more unacknowledged messages than fit into one command.
        LargeConsumerRestores = "restores of so many unacknowledged messages",
        /// A schedule of backups chooses its keyspaces, or verifies its backups.
        ScheduleOptions = "schedules that choose keyspaces or verify",
        /// A scheduled backup leaves out the keyspaces that it can't save, and records them.
        PartialScheduledBackups = "scheduled backups that lack keyspaces",
        /// A job treats quotes in CSV as databases do.
        DatabaseQuotes = "jobs with --quotes database",
        /// A command id has a checksum of its request, which is stored with the reply.
        RequestChecksums = "checksums of requests",
        /// A consumer is paused or has limits, or a schedule publishes to a stream.
        StreamControls = "pauses, limits and schedules of streams",
        /// A step of a transaction adds to a number.
        Increments = "increments",

        /// The command that switches a shard to the rules of this format, such as those below.
        Format5Rules = "upgrades by a leader",
        /// An open message that waits for its due time or its key is in the engine only.
        DeferredMessages = "deferred messages",
        /// A consumer keeps a digest in place of a long ordering key.
        OrderKeyDigests = "digests of ordering keys",
    }

    V6 {
        /// A shard records all dates that wrong clocks have made unreliable.
        UnreliableDates = "records of unreliable dates",
        /// The only copy of a shard stores a placeholder for a value that it has lost.
        DamagedValues = "placeholders of lost values",
        /// A compaction of all history also removes the large values that the last revision replaced.
        CompactionOfLastChange = "compactions of the last change",
        /// A counter keeps a sum of zero, so that a delete finds all of its additions.
        ExactCounterDeletes = "exact deletes of counters",
        /// Replicas tell each other which entries to keep for a member that catches up.
        SharedLogHolds = "logs that are kept for the next leader",
        /// A node's record tells its data folder from others that have had the same node id.
        JoinRevisions = "join revisions",
        /// The log has copies of old entries, so that their segments can be recycled.
        LogRewrites = "copies of log entries",
        /// Client sessions that don't fit into memory are kept in the engine.
        SessionArchive = "archived sessions",
        /// The shard decides whether a past revision is compacted for etcd's clients.
        EtcdCompactionChecks = "checks of etcd's compactions",
        /// A verdict of a pull consumer names the time of its message.
        DatedVerdicts = "dated acknowledgements",
        /// The shard keeps the rules of sealed streams, denied removals, TTLs and work queues.
        StreamProtection = "protection of messages",
        /// Streams, locks, transactions, fencing marks and sessions count against their user's share.
        ResourceOwners = "owners of streams and locks",
        /// Requests whose work the budgets of earlier formats miss are charged, divided or refused.
        WorkBudgets = "budgets of work",
        /// An increment treats a key that has expired as missing, even before it is deleted.
        IncrementsAfterExpiry = "increments of expired keys",
        /// The jobs of a queue are listed, cancelled or run at once, or are published for a time.
        QueuedJobs = "calls on the jobs of a queue",
        /// A job keeps the reason of its last failure.
        JobErrors = "errors of queued jobs",
        /// The condition of a publish is on the last message of other subjects than its own.
        FilterConditions = "conditions on other subjects",
        /// One query returns the last message of each of many subjects.
        LastMessagesOfSubjects = "gets with multi_last",
        /// A new stream begins at a given offset.
        FirstOffsets = "streams with first_seq",
        /// A stream has defaults and limits for its consumers.
        ConsumerLimits = "streams with consumer_limits",
        /// The streams of a cluster have tens of thousands of subject patterns.
        ManySubjectPatterns = "so many subject patterns",

        /// The command that switches a shard to the rules of this format.
        Format6Rules = "upgrades by a leader",
        /// Schedules are in the engine only, and can be paused and run at once.
        StoredSchedules = "pauses, extra runs and large numbers of schedules",
        /// A stored refusal names the guard or step that was refused.
        RefusalPlaces = "places of refusals",
        /// A message that waits for a retry is deferred, and messages come in the order of their times.
        DeferredRetries = "deferred retries",
        /// The deliveries of a worker that does not report them stop counting against a rate.
        LapsedDeliveries = "lapsed deliveries",
        /// A pull consumer defers its delayed messages, so that they don't count as pending.
        DeferredPullMessages = "deferred messages of pull consumers",
        /// A shard has over ten thousand streams.
        ManyStreams = "so many streams",
        /// A stream changes between the retentions `limits` and `interest`.
        RetentionChanges = "changes of a stream's retention",
        /// The reply to a publish says whether the publishers get acknowledgements.
        SilentStreams = "streams with no_ack",
        /// The largest message of publish-subscribe fits into a stream with its subject and id.
        FullSizeMessages = "stored messages of the full size",
        /// A rollup is stored although its subject is full, since it removes the other messages.
        RollupsOfFullSubjects = "rollups of full subjects",
        /// A message that no consumer of an interest stream wants needs no space, and rolls nothing up.
        UnwantedMessagesWithoutEffect = "unwanted messages without effect",
        /// The condition of a publish does not see a message that has expired.
        ConditionsAfterExpiry = "conditions on expired messages",
    }

    V7 {
        /// A leaderless replica stores a long delete in its engine until the last step.
        UnfinishedUpdates = "records of unfinished updates",
        /// A worker makes a job a dead letter at once.
        RejectedJobs = "rejections of jobs",
        /// A worker has a job come again at a later time, without a failure.
        PostponedJobs = "postponements of jobs",
        /// A job has a name, by which it is cancelled or replaced.
        NamedJobs = "named jobs",
        /// A node loads a part of a MapReduce job into a keyspace without reading escapes.
        PlainJobLoads = "loads of plain lines at a job's nodes",

        /// The command that switches a shard to the rules of this format, such as those below.
        Format7Rules = "upgrades by a leader",
        /// A delay may have 366 days, and the pause of a nak is not cut to an hour.
        LongDelays = "delays of 366 days",
        /// A commit that has no intents stores no decision, so none has to be deleted.
        CommitsWithoutDecision = "commits without a decision",
        /// A backoff begins at the earlier of two possible times.
        EarlyBackoffs = "backoffs from the earlier time",
        /// A shard remembers how far its last stamp may be ahead.
        DistanceOfDoubts = "records of how far dates may be ahead",
        /// The cleanup defers the retries that earlier rules have left to the leader's timers.
        DeferredOldRetries = "deferred retries",
        /// A pull consumer records the times of its last delivery and its last acknowledgement.
        ConsumerActivity = "times of a consumer's activity",
        /// The query that counts messages from the index by subject.
        CountsBySubject = "counts from the index by subject",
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

        /// The command that switches a shard to the rules of this format, such as those below.
        Format8Rules = "upgrades by a leader",
        /// A shard accepts only the guards of its own locks, and so needs no fencing marks.
        OwnGuardsOnly = "guards without fencing marks",
        /// The default limit of a stream's bytes removes no message that a consumer lacks, and the
        /// start of a work stream's first consumer removes no job.
        UnreadMessagesKept = "streams that keep unread messages",
        /// A report of progress and a delayed nak count as a pull consumer's last delivery.
        ProgressAsActivity = "progress as a consumer's activity",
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
    /// As [`ClusterFormat::require`], with the feature's name.
    #[doc(hidden)]
    pub fn require_feature(self, feature: Feature) -> Result<(), Failure> {
        self.require(feature.format(), feature.name())
    }
}
