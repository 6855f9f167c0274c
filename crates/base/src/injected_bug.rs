//! Known bugs of other systems and of Atoll's own past that can be injected into the product's
//! crates, to prove that the simulator's checkers catch them.
//!
//! `injected_bug!(LogCutTooFar)` is `false` at compile time without the feature `injected-bugs`.
//! With it, it is true only on a thread that enabled that bug ([`inject`]). The Raft core has its
//! own list.

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A bug that can be injected.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum InjectedBug {
            $($(#[$doc])* $name,)*
        }

        impl InjectedBug {
            /// Every bug.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

bugs! {
    /// Acknowledgements and votes are sent before their write is durable (known failure T13).
    AcknowledgedUnsynced,
    /// A write is acknowledged when it is proposed, with a predicted result.
    AnsweredUnapplied,
    /// A read is served before its index is applied.
    ReadUnapplied,
    /// A follower serves a linearizable read without the leader's read index (REGION-3).
    ReadIndexSkipped,
    /// Snapshots omit the replies stored for client retries (known failure T11).
    SessionsNotInSnapshot,
    /// The engine's applied index lags behind its data.
    EngineAhead,
    /// Logs are compacted up to the applied index instead of the persisted one.
    LogCutTooFar,
    /// The log is compacted although the receiver of a snapshot still needs it.
    LogNotHeld,
    /// A few old entries keep all later segments of the log.
    LogNotRewritten,
    /// Only the sender of a snapshot keeps the log after it.
    LogHoldNotShared,
    /// A snapshot is discarded when its sender stops leading.
    SnapshotEndsWithLeadership,
    /// Writers are not slowed down for a replica that catches up.
    WritersOutrunReceiver,
    /// Writers are slowed down for a learner that nothing waits for.
    LearnerSlowsWriters,
    /// A node counts as silent while its heartbeats wait behind a long message.
    LongMessageIsSilence,
    /// All replicas of a node catch up at once.
    CatchUpsNotQueued,
    /// The timeout of a snapshot chunk ignores how long chunks take.
    ChunkTimeoutFixed,
    /// Recovery accepts records with wrong checksums.
    TornRecordTaken,
    /// A watch that resumes begins one revision too late.
    WatchResumesLate,
    /// A replica that no longer hears a leader keeps its watches, which fall silent.
    WatchStaysCutOff,
    /// A joining data folder takes a revision that it has only read, so two can have the same one.
    JoinOnlyReads,
    /// A leader refuses a commit that meets a reservation, although an earlier copy may be applied.
    CommitRefusedUnlogged,
    /// A leader gives the turn on a key to a transaction while another one has it.
    TurnGivenTwice,
    /// Leases start with a quarter of their TTL, also under a new leader (known failure T29).
    LeasesCutShort,
    /// A keepalive succeeds after the lease's expiry was proposed.
    KeptAliveTooLate,
    /// Fencing tokens of writes are not checked (known failure T26).
    FencingIgnored,
    /// A transaction commits although another user has aborted it by its ticket (SESSION-8).
    TicketAbortIgnored,
    /// The waiters behind a cancelled request are not granted the lock (LOCK-3).
    CancelGrantsNothing,
    /// A shard accepts the guard of a lock that lies in another shard (LOCK-7).
    ForeignGuardAccepted,
    /// The shard of a guard's lock takes no part in the guarded transaction (LOCK-7).
    LockShardLeftOut,
    /// A dead letter that is retried also stays a dead letter.
    RetriedLetterKept,
    /// The rollup of a subject removes the messages of all subjects.
    RollupIgnoresSubject,
    /// A stream with the retention `interest` removes a message at its first acknowledgement (STREAM-12).
    InterestEndsAtFirstAck,
    /// An info counts the delayed messages that a consumer has not reached as waiting.
    DelayedCountedAsWaiting,
    /// The counts of a stream keep a removed job that a consumer has not reached.
    RemovedJobCounted,
    /// The query for the last message of each subject ignores the end of its range.
    LastOfEachIgnoresEnd,
    /// A count from the index by subject includes a subject's messages before the cursor.
    CountIgnoresCursor,
    /// A pull consumer does not record the time of an acknowledgement.
    AckTimeNotRecorded,
    /// A job that is run at once keeps its delay for the consumers that have not reached it.
    RunNowKeepsDelay,
    /// A job that is postponed counts a failure.
    PostponeUsesTry,
    /// The name of a job stays in the index when the job is acknowledged (STREAM-19).
    JobNameKept,
    /// A named job that should replace another one is added beside it (STREAM-20).
    ReplacedJobKept,
    /// A worker gets a job while it keeps the job of a prepared transaction out (STREAM-20).
    KeptJobDelivered,
    /// A message of a pull consumer that was reported as used up stays open.
    ReportedMessageKept,
    /// The scrub hashes only the keys of a replica.
    ScrubIgnoresValues,
    /// The scrub hashes a view that is behind the marker (SCRUB-1).
    ScrubIgnoresMarker,
    /// A user's share does not depend on what the other users have.
    ShareIgnoresOthers,
    /// The steps of a long delete also remove the versions that are concurrent with it.
    DeleteStepRemovesConcurrent,
    /// The lock delay is skipped when a holder expires.
    DelayIgnored,
    /// A catalog replica that can't campaign reports its leader as if it would notice its silence.
    CatalogHeardRebuilding,
    /// The last snapshot's index is ignored when the log does not continue from it.
    SnapshotEndForgotten,
    /// A replica that lost its log generation is not sent it.
    LivesNotTold,
    /// A dropped keyspace's data is deleted before the replica tombstones are durable.
    DroppedAtOnce,
    /// Initial members don't record their group's bootstrap configuration.
    FoundingForgotten,
    /// A primary commits without a backup whose addition to the in-sync set is in progress.
    AddedNotRequired,
    /// A backup joins the in-sync set before it has every committed entry.
    AddedBehind,
    /// The in-sync record is written without a comparison.
    RecordNotCompared,
    /// A restarted primary continues its old term.
    OldTermContinued,
    /// A backup that lost entries takes over before it has them again.
    DamagedTakesOver,
    /// A primary serves reads without asking its backups.
    BackupsNotAsked,
    /// A primary commits an entry as soon as it has stored it itself.
    BackupsNotAwaited,
    /// A new primary commits while its predecessor's read lease may be valid.
    LeaseNotAwaited,
    /// The balancer removes a replica before its replacement votes.
    RemovedBeforeReplaced,
    /// The balancer deletes old replicas only during a move, not on nodes that return later.
    LeftoversKept,
    /// The replicas of a lost node are replaced in any region, whatever the policy allows.
    RepairIgnoresOnly,
    /// Replicas move to any region, although their keyspace must survive the loss of one.
    SurvivalIgnored,
    /// A leader takes writes only while it reaches all members, also learners in other regions.
    LearnersRequired,
    /// Locks of cross-shard transactions block nothing.
    LocksPassed,
    /// Such transactions lock only what they write.
    ReadsNotLocked,
    /// The shard that decides such a transaction doesn't keep its decision.
    DecisionForgotten,
    /// A transaction that was aborted can still be committed.
    TombstoneMissing,
    /// Intents of an abandoned transaction are dropped without looking up its decision.
    AbortedUnasked,
    /// A commit with an unknown outcome is reported as aborted and safe to retry.
    UnknownCommitRetried,
    /// A call reports the refusal of its last attempt, although an earlier one got no response.
    EarlierAttemptForgotten,
    /// Each attempt of a write takes a new command id.
    RetriedWithNewId,
    /// A delayed duplicate of a prepare is applied again.
    PrepareRepeated,
    /// A prepared publish, ack or guard locks nothing.
    ResourcesNotLocked,
    /// A range that a transaction has read is validated without counting its keys.
    RangeNotCounted,
    /// A snapshot of several shards uses a single round of requests.
    OneRound,
    /// A leader ends the pause of a barrier without checking that the shard is unchanged.
    ResumedUnchecked,
    /// A barrier leaves out a transaction that is committed and not yet resolved.
    CommittedIntentNotResolved,
    /// A barrier takes a transaction for undecided if its anchor is outside the shards to read.
    OtherAnchorsNotPaused,
    /// A read of the past misses a transaction that was committed by then and resolved later.
    LateResolveMissed,
    /// A commit takes the anchor's time, although a prepare had a later one.
    CommitBeforePrepare,
    /// A message from a peer is forwarded to other peers.
    PeerMessageForwarded,
    /// Every node picks a member of a queue, although one was picked already.
    QueuePickedByEachNode,
    /// Messages dropped for a slow subscriber are not counted.
    LossNotCounted,
    /// A flush does not wait until peers know of the subscriptions.
    FlushUnconfirmed,
    /// A leaderless replica applies an update before its causal dependencies.
    CausalOrderIgnored,
    /// A leaderless write also replaces the versions that are concurrent with it.
    ConcurrentVersionReplaced,
    /// A leaderless update is applied and sent before it is durable.
    UpdateSentBeforeSync,
    /// A leaderless replica that lost its log keeps its incarnation.
    IncarnationKept,
    /// Leaderless quorums count replicas of other epochs.
    EpochsIgnored,
    /// A leaderless replica that lost its engine accepts an older descriptor.
    EpochForgotten,
    /// A new or rebuilt leaderless replica counts as synced at once.
    SyncSkipped,
    /// A quorum read returns before a majority has what it read.
    ReadNotHeld,
    /// Subjects are revoked although their user keeps them through a stream.
    RevocationOutlived,
    /// The default limit of a stream removes a message that a consumer lacks.
    UnreadMessageRemoved,
    /// Guarded writes are prepared although their session should end.
    EndingSessionProlonged,
    /// A leaderless request with the default copies waits for no other replica.
    QuorumNotAwaited,
    /// A leaderless request that has gone on without a quorum claims to have one.
    QuorumAssumed,
    /// A leaderless replica serves a session that has seen more than it has.
    SessionIgnored,
    /// A leaderless snapshot removes versions that its sender never had.
    SnapshotReplacesRows,
    /// A leaderless snapshot brings back versions that its receiver deleted.
    SnapshotRevivesRows,
    /// A removed leaderless replica is deleted before others have its writes.
    RetiredWithWrites,
    /// A cache stores a response that an event has overtaken.
    CacheEventOvertaken,
    /// A cache counts its age from the response to a check, not from the request.
    CacheAgeFromResponse,
    /// A cache keeps an entry after a write through it.
    CacheOwnWriteIgnored,
    /// A cache is confirmed before its watch has reached the revision.
    CacheWatchLagIgnored,
    /// An acknowledgement of an earlier delivery is accepted.
    OldDeliveryAcked,
    /// A message whose tries are used up is dropped.
    DeadLetterDropped,
    /// A cancel reports success and leaves the job in its stream (STREAM-18).
    CancelledJobKept,
    /// Work streams remove delivered messages that are not acknowledged.
    OpenMessageRemoved,
    /// Messages of one key are delivered concurrently.
    KeyOrderIgnored,
    /// The crash of a worker fails messages that its program has not received.
    WaitingMessageFails,
    /// A failure is judged by the tries of the worker that has joined last (STREAM-21).
    TriesOfAnotherWorker,
    /// A paused consumer gets messages (STREAM-15).
    PauseIgnored,
    /// A consumer gets one message more than its limit allows (STREAM-15).
    InProgressLimitExceeded,
    /// A new leader forgets the deliveries that count against a consumer's rate (STREAM-16).
    RateForgottenByNewLeader,
    /// A dead worker keeps its part of a rate until its lease ends (STREAM-17).
    DeadWorkerKeepsRate,
    /// A step of a schedule is applied although the schedule has changed since (SCHEDULE-1).
    OccurrenceRepeated,
    /// Of the occurrences that an election has held up, only the latest is published (SCHEDULE-2).
    LateOccurrenceLost,
    /// Snapshots leave out which messages are not settled.
    OpenNotInSnapshot,
    /// Snapshots leave the message ids out.
    IdsNotInSnapshot,
    /// A replica without state is made though another one of its node still holds its keys.
    RangesNotCompared,
    /// A split does not copy the replies stored for client retries to the new shard.
    SessionsNotSplit,
    /// A split forgets which tokens of the locks in the other half are stale.
    FloorsNotSplit,
    /// A split does not record that a lease has a copy in the new shard.
    LeaseCopyForgotten,
    /// A merge drops the stored replies of the right shard.
    SessionsNotMerged,
    /// A client whose session is not in memory counts as a new one.
    ArchiveNotRead,
    /// A split leaves the child's keys in the parent's expiry index.
    ExpiryNotSplit,
    /// A put without a TTL keeps the expiry time of the version before.
    ExpiryInherited,
    /// A series of puts stores only its last value.
    SeriesMerged,
    /// A split drops the transaction decisions that belong to the child.
    DecisionsNotSplit,
    /// A merge drops the transaction decisions of the right shard.
    DecisionsNotMerged,
    /// A merged shard continues with the fencing tokens of its left half.
    TokensNotMerged,
    /// A shard that is closed for a merge still accepts commands.
    ClosedShardWrites,
    /// The child of a split reports its initial state as persisted before it is.
    SplitUnpersisted,
    /// A merge is committed before the closed state is on disk.
    MergedUnpersisted,
    /// A replica absorbs a shard whose replica on its node has not stopped.
    MergedStillRunning,
    /// The refusal of a command whose keys went to another shard is kept as its reply.
    StaleEpochStored,
    /// A split does not give the child the segments with the changes of its keys.
    SegmentsNotSplit,
    /// A shard without writes does not collect its compacted history.
    IdleHistoryKept,
    /// Fencing marks are swept, and nothing refuses their stale tokens any more.
    MarksSweptWithoutMinimum,
    /// A new leader counts voters that never answered it as just heard.
    UnheardVotersCounted,
    /// An answer to a heartbeat counts as proof that a voter can write.
    HeartbeatsCounted,
    /// A witness gets its vote although its replica may not exist.
    WitnessUnprepared,
    /// A change of members that waits for a silent node stays in the descriptor.
    BlockedChangeKept,
    /// A leader whose disk hangs keeps leading.
    HangingLeaderStays,
    /// A write that flow control has refused is admitted too.
    SlowedWriteAdmitted,
    /// A node dates changes by its own clock, whatever the other clocks say.
    OwnClockTrusted,

    /// A TTL or a delay begins at a time that the node's wall clock disputes.
    DisputedTimeUsed,
    /// After clocks were behind, the past is read at dates that they have written or overwritten.
    OverwrittenDatesRead,
    /// After two jumps ahead, a shard is read although it or its new leader has missed a return.
    EarlierJumpForgotten,
    /// A schedule publishes nothing after a clock was wrong.
    ScheduleStopsAfterWrongClock,
    /// A step of a clock within the tolerance begins a dispute.
    SmallStepDisputed,

    /// A merge gives keys the members of a neighbour that has fewer copies.
    MergeLowersCopies,
    /// The removal of a learner removes the voter that a move has made of it.
    RemovalOutlastsMove,
    /// A restore that replaces a keyspace gives data to its witnesses.
    WitnessRestoredAsVoter,
    /// A cancelled operation leaves its node in a shard.
    CancelledMemberKept,

    /// A primary steps down before a slow catalog has confirmed that it may rebuild its backup.
    RebuildNeedsQuickCatalog,
    /// A slow disk takes the last backup out of the in-sync set.
    LastBackupRemoved,
    /// A disk counts as hanging although the disks of the peers are as slow.
    EqualDisksJudged,
    /// Elections need syncs that are quicker than an election timeout.
    ElectionsNeedQuickSyncs,

    /// A write to a key with a damaged value stops its replica.
    DamagedValueStopsReplica,
    /// A read of a damaged value fails although another replica has the value.
    DamagedValueNotFetched,
    /// A node rebuilds its engine although its values can be read again.
    PassedErrorCausesRebuild,

    /// A counter forgets a sum of zero, so a delete misses additions that another one has seen in part.
    CounterDeletedTwice,

    /// A keyspace is replaced without the quota that it has got since the plan was made.
    ReplacementMissesNewQuota,
    /// A dropped keyspace keeps the subjects that its streams have got since the plan was made.
    DropMissesNewSubjects,
    /// The permissions for the second branch of a transaction are not checked.
    SecondBranchUnchecked,
    /// A permission on some of its subjects suffices for a member of a queue group.
    QueueMemberPartlyAllowed,
    /// A node takes the whole rate of a quota, whatever the other nodes use.
    DemandOfOthersIgnored,
    /// A node that restarts forgets the bytes of a keyspace with a quota.
    FullKeyspaceForgotten,
    /// The writes to a shard that is being counted do not count against a byte quota.
    GrowthNotCounted,
    /// An acknowledgement goes to the first partition of its stream.
    AckToFirstPartition,

    /// A leader switches its shard to the newest rules before the cluster is upgraded.
    RulesBeforeUpgrade,

    /// A leader's heartbeat commits an entry that the leader does not have.
    CommitBeyondLog,
    /// A lock is granted with the token of the grant before.
    TokenReused,
    /// The size of a request is compared with its limit in the wrong unit.
    LimitInWrongUnit,

    /// A read whose confirmation has failed is dropped without a response.
    FailedReadUnanswered,
    /// A long poll stays registered after its deadline.
    LongPollOutlivesDeadline,
    /// The timer of a lease stays when the lease has ended.
    EndedLeaseKeepsTimer,
    /// A worker that has left stays in the index by lease.
    LeftWorkerStaysIndexed,
    /// The cleanup does not learn of a stream's deletion.
    DeletedStreamNotCleaned,
    /// A lane remembers each replica that it has removed.
    RemovedReplicaRemembered,
    /// The log of a merged shard is never dropped.
    MergedLogKept,
    /// A leader quiesces without telling its followers.
    QuiesceNotAnnounced,

    /// A shard with entries and reads left is listed twice for the next turn.
    BusyShardListedTwice,
    /// After a restart, a log that conflicts with an installed snapshot is kept if it is longer.
    ConflictingLogKept,
    /// A follower does not notice that its disk has lost entries that it has acknowledged.
    LostWritesUnnoticed,
    /// A late request to retire a replica deletes it, although its group has added it again.
    ReaddedReplicaRetired,
    /// A member that has missed a split does not vote in the new shard.
    MissedSplitCostsVote,
    /// A primary that lacks its backups keeps its watches, which fall silent.
    CutOffPrimaryKeepsWatches,
    /// A leaderless quorum write replaces only the versions that its own replica has.
    QuorumWriteUnconfirmed,
    /// The repeat of an applied write gets a final refusal at a full quota or disk.
    RepeatRefusedWithoutSpace,
    /// Of two replicas of one term, a backup from data folders takes the one that it has read first.
    RescueKeepsFirstReplica,
    /// A restore takes the oldest unacknowledged message of a consumer for acknowledged.
    RestoreSkipsOpenMessage,
    /// The search for the names of a lease leaves out its locks.
    LeaseLocksNotSearched,
    /// A transaction with stream steps in one shard does not ask the shard of its guard's lock.
    StreamStepUnguarded,
    /// A late acknowledgement settles a newer message that has the same offset.
    LateAckSettlesNewMessage,
}

impl InjectedBug {
    /// Bugs that Atoll itself has had. Ordinary random runs must catch them.
    pub const PAST: &[Self] = &[
        Self::BusyShardListedTwice,
        Self::ConflictingLogKept,
        Self::LostWritesUnnoticed,
        Self::ReaddedReplicaRetired,
        Self::MissedSplitCostsVote,
        Self::CutOffPrimaryKeepsWatches,
        Self::QuorumWriteUnconfirmed,
        Self::RepeatRefusedWithoutSpace,
        Self::StreamStepUnguarded,
        Self::LateAckSettlesNewMessage,
    ];
}

/// True when this bug is injected on this thread; constant `false` in shipped builds.
#[macro_export]
macro_rules! injected_bug {
    ($bug:ident) => {
        $crate::injected_bug::is_injected($crate::injected_bug::InjectedBug::$bug)
    };
}

pub use switch::{inject, is_injected};

#[cfg(feature = "injected-bugs")]
mod switch {
    use std::cell::Cell;

    use super::InjectedBug;

    thread_local! {
        static INJECTED: Cell<Option<InjectedBug>> = const { Cell::new(None) };
    }

    /// Injects a bug on this thread; `None` clears it.
    pub fn inject(bug: Option<InjectedBug>) {
        INJECTED.set(bug);
    }

    /// Use [`injected_bug!`](crate::injected_bug!).
    #[must_use]
    pub fn is_injected(bug: InjectedBug) -> bool {
        INJECTED.get() == Some(bug)
    }
}

#[cfg(not(feature = "injected-bugs"))]
mod switch {
    use super::InjectedBug;

    /// Does nothing without the feature `injected-bugs`.
    pub fn inject(_bug: Option<InjectedBug>) {}

    /// Always false. Use [`injected_bug!`](crate::injected_bug!).
    #[inline(always)]
    #[must_use]
    pub const fn is_injected(_bug: InjectedBug) -> bool {
        false
    }
}
