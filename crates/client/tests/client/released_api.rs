//! The released Rust API: its names, and the shape of every type that a program can match or build
//! exhaustively. If this file stops compiling, so may users' programs. Change a line only where users
//! gain, and give the upgrade step in `docs/versions.md`.
//!
//! `atoll_raft::Config` has a field behind a feature, so the tests of that crate check its shape.

/// Takes each struct apart and builds it with a literal.
macro_rules! structs {
    ($($($path:ident)::+ { $($field:ident),* })*) => {$(
        const _: () = {
            use $($path)::+ as Released;
            let _ = |Released { $($field),* }| Released { $($field),* };
        };
    )*};
}

/// Matches each enum without a wildcard.
macro_rules! enums {
    ($($($path:ident)::+ { $($variant:ident $(($($item:pat),*))? $({$($field:ident),*})?),* })*) => {$(
        const _: () = {
            use $($path)::+ as Released;
            let _ = |value: Released| match value {
                $(Released::$variant $(($($item),*))? $({$($field: _),*})? => {})*
            };
        };
    )*};
}

#[allow(unused_imports, reason = "the names must exist")]
mod client {
    use atoll_client::{
        ATTEMPTS_MAX, AcquireOp, Action, Appended, Auth, AuthChange, AuthMode, AuthResponse,
        BalanceSettings, Balancer, Barrier, Batch, BatchResponse, Busy, Bytes, CacheBuilder,
        CacheStats, Cached, Candidacy, Client, ClientBuilder, ClusterFormat, ClusterStatus, Code,
        Compare, CompareTarget, Consistency, Consumer, ConsumerBuilder, ConsumerInfo,
        ConsumerPosition, Context, Copies, DeleteOp, DeleteResponse, Delivery, DeliveryId,
        Descriptor, Direction, Drain, Election, Event, EventKind, Failure, FollowerStatus,
        GetResponse, Guard, Happened, Header, HeldLock, InSyncRecord, Include, Job, JobHandle,
        JobId, JobResults, JobState, Jobs, JobsFeed, KeepAliveResponse, KeyEnd, KeyRange, KeyValue,
        Keys, Keyspace, KeyspaceId, KeyspaceInfo, KeyspacePolicy, KeyspaceRecord, KeyspaceSpec,
        Latch, Leader, Leadership, Lease, LeaseId, LeaseOp, LeaseReply, LeaseState, LeaseStatus,
        Leases, ListedLock, Listing, LoadData, LoadedKeyspace, Loader, Lock, LockHolder, LockInfo,
        LockOp, LockReply, LockRequestId, MemberChange, MemberProgress, Merge, Message,
        MessageReader, Mode, MoveFeed, MoveStatus, NewMessage, NodeId, NodeInfo, NodeMode,
        NodePolicy, NodeRecord, NodeStatus, Observation, Options, Page, Password, Permission,
        Phase, Pin, Previous, Protocol, PublishBuilder, PutOp, PutResponse, ROOT, RangePage,
        RangeQuery, ReadBuilder, ReadOptions, Received, Record, Relation, ReplicaMember,
        ReplicaStatus, RequestBuilder, ResultLocation, Retention, Retry, RetryPolicy, Revision,
        Role, RoleRecord, Scan, Secret, Semaphore, SessionToken, ShardId, ShardOptions, Snapshot,
        SnapshotKeyspace, SnapshotPart, Stream, StreamInfo, StreamOptions, StreamReply, StreamStep,
        SubjectMessage, SubscribeBuilder, Subscription, Task, Tls, TlsError, Token, Transaction,
        TryAcquireResult, Txn, TxnOp, TxnOutcome, TxnResponse, TxnResult, TxnStep, TxnTicket,
        Unsettled, UserRecord, Versions, Wait, Watch, WatchBuilder, WatchPosition, WatchResponse,
        Write, Written, when,
    };
}

#[allow(unused_imports, reason = "the names must exist")]
mod job {
    use atoll_job::{
        Attempt, BUILT_IN, Done, Emit, Functions, InputFile, Job, JobError, KEYSPACE_INPUT,
        LINE_BYTES_MAX, LocalOptions, MapFunction, MapResult, OpenKeyspace, Output, PartSummary,
        Progress, Record, ReduceFunction, Report, ResultFile, RunSummary, SLOT_MEMORY, SUCCESS,
        ShardRange, Split, SplitRange, SplitSize, Staging, TASKS_MAX, TaskId, Values, Work, cuts,
        expand, local, part_name, parts, run_local, split, success,
    };
}

#[allow(unused_imports, reason = "the names must exist")]
mod raft {
    use atoll_raft::{
        Body, Config, ConfigError, CoreRole, Counters, HardState, InSyncRecord, Input, LogLoss,
        LogReader, Member, Membership, MembershipError, Message, Output, Progress, ProposalOutcome,
        RaftCore, ReadContext, ReadError, Role, SendState, VoteDecision, Write, validate_group,
    };
}

/// The names that `905dea4` added.
#[allow(unused_imports, reason = "the names must exist")]
mod third_release {
    use atoll_client::backup::{
        Backup, BackupError, Contents, Existing, Interrupted, KeyspaceContents, Progress, Users,
        verify,
    };
    use atoll_client::json::{add_regions, add_usage, job_json, placement_json, status_json};
    use atoll_client::{
        Attempt, CheckFinding, CheckOutcome, CheckReport, ClusterCheck, ClusterUsage, HotShard,
        Joining, MESSAGE_KEY_BYTES_MAX, NodeUsage, OperationInfo, Place, Placement,
        PlacementProblem, Region, RegionPolicy, RoundTrips, ShardUsage, Standing, StreamPosition,
        StreamStatus, StreamUpdate, Told, Traffic,
    };
    use atoll_job::{ExternalSort, ObjectOutput, SortedPairs, escape, run_in_background, unescape};
}

/// The names that `c7cf89e` added. None of its new types is exhaustive.
#[allow(unused_imports, reason = "the names must exist")]
mod fourth_release {
    use atoll_client::backup::{Identity, Recipient, verify_with};
    use atoll_client::json::{add_owner, keyspace_usage_json, quota_json};
    use atoll_client::{
        EtcdLock, EtcdLocks, HistoryLimits, KeyVersion, KeyspaceUsage, LeaseOwner, PrefixUsage,
        Prefixes, Quota, Rewind, RewindAction, RewindReport, ShardHistory, StoredSize,
    };
    use atoll_raft::OMITTED_MESSAGE_DELAY;
}

/// The names that `d4be55d` added. None of its new types is exhaustive.
#[allow(unused_imports, reason = "the names must exist")]
mod fifth_release {
    use atoll_client::backup::Missing;
    use atoll_client::json::{
        consumer_control_json, describe_rate, describe_timing, schedule_json,
    };
    use atoll_client::{
        ConsumerControl, ConsumerLimits, DUE_HEADER, DeliveryRate, Increment, Missed, Occurrence,
        Overlap, Publication, SCHEDULE_HEADER, Schedule, ScheduleStatus, StreamControls, Timing,
        TransactionScan, WaitReason, wait_for_rate_quotas,
    };
}

/// The names that `4125f97` added. None of its new types is exhaustive.
#[allow(unused_imports, reason = "the names must exist")]
mod sixth_release {
    use atoll_client::{
        Cancellation, JOB_ERROR_BYTES_MAX, JOBS_PER_PAGE_MAX, JobOutcome, NodeCatchUp,
        PublishedJob, QueuedJob, QueuedJobCounts, QueuedJobId, QueuedJobPage, QueuedJobState,
        SchedulePage,
    };
}

structs! {
    atoll_base::Entry { term, index, kind, payload }
    atoll_base::ReplicaId { node, incarnation }
    atoll_client::AcquireOp { claim, mode, wait, value }
    atoll_client::Appended { offset, duplicate }
    atoll_client::Auth { revision, mode, token_key, users, roles }
    atoll_client::BatchResponse { changes, parts }
    atoll_client::Busy { holders, held, waiting }
    atoll_client::ClusterStatus { cluster_id, nodes }
    atoll_client::Compare { key, end, target, relation }
    atoll_client::ConsumerInfo {
        name, cursor, unacknowledged, waiting, held, paused, delayed, spent, lost, failures,
        workers, by_key, tries, hold_ms
    }
    atoll_client::ConsumerPosition { name, by_key, tries, hold_ms, cursor, unacknowledged }
    atoll_client::Context { versions }
    atoll_client::DeleteOp { key, end, prev_kv }
    atoll_client::DeleteResponse { count, previous, revisions }
    atoll_client::DeliveryId { stream, consumer, offset, token }
    atoll_client::Descriptor {
        shard, keyspace, start, end, epoch, members, protocol, options, dropped, parent, child,
        merge
    }
    atoll_client::Event { revision, key, kind, previous }
    atoll_client::Failure { code, happened, retry, leader, message }
    atoll_client::FollowerStatus { node, matched, state }
    atoll_client::GetResponse { kv, shard, revision, staleness }
    atoll_client::Guard { keyspace, lock, token }
    atoll_client::InSyncRecord { revision, term, primary, nodes, min_in_sync, request }
    atoll_client::Job {
        work, inputs, output, folder, parts, whole_files, skip_bad, combine, key_fields,
        part_fields, files
    }
    atoll_client::JobState { record, revision, claims, done, fails, blocked }
    atoll_client::KeepAliveResponse { id, ttl }
    atoll_client::KeyRange { start, end }
    atoll_client::KeyValue { key, value, create_revision, mod_revision, version, lease }
    atoll_client::KeyspaceInfo { keyspace, shards }
    atoll_client::KeyspaceRecord { name, id, protocol, replicas, options, unknown }
    atoll_client::KeyspaceSpec { name, protocol, replicas, shards, split_keys, options }
    atoll_client::Leadership { session, token, value }
    atoll_client::LeaseStatus { id, ttl, left, attached, keys }
    atoll_client::ListedLock { name, info, waiters }
    atoll_client::LoadedKeyspace { hidden, name, subjects }
    atoll_client::LockHolder { session, token, mode }
    atoll_client::LockInfo { busy, leadership, limit, delay_ms }
    atoll_client::LockRequestId { lock, session, request }
    atoll_client::MemberProgress { shard, text }
    atoll_client::Message { offset, appended_at, subject, key, headers, body, delay_ms }
    atoll_client::NewMessage { subject, key, id, headers, body, delay_ms }
    atoll_client::NodeInfo {
        version, format_max, format, uptime, clock_offset_ms, disk_used_bytes, disk_free_bytes,
        memory_bytes
    }
    atoll_client::NodeRecord {
        id, incarnation, client_address, peer_address, http_address, unknown
    }
    atoll_client::NodeStatus { node, replicas, facts }
    atoll_client::Options {
        timeout, connect_timeout, connections_per_node, in_flight_max, waiting_max, watch_bytes_max,
        message_bytes_max, retry
    }
    atoll_client::Page { shard, revision, staleness, kvs }
    atoll_client::Password { hash, stamp }
    atoll_client::Permission { keyspace, start, end, action }
    atoll_client::PutOp { key, value, lease, prev_kv, ignore_value, ignore_lease }
    atoll_client::PutResponse { shard, revision, previous }
    atoll_client::RangePage { kvs, more, count, uncounted, revision }
    atoll_client::RangeQuery {
        start, end, direction, limit, bytes_max, at, keys_only, count_only, count_total
    }
    atoll_client::ReadOptions { consistency, at }
    atoll_client::Record { mod_revision, create_revision, version, lease, value }
    atoll_client::ReplicaMember { node, incarnation, role }
    atoll_client::ReplicaStatus {
        node, shard, epoch, term, leader, state, first_index, last_index, commit_index,
        applied_index, persisted_index, shape_epoch, revision, compacted, members, waits_for,
        progress
    }
    atoll_client::ResultLocation { task, node, attempt, bytes }
    atoll_client::RetryPolicy { backoff_min, backoff_max }
    atoll_client::ShardOptions { lease_reads, history_revisions }
    atoll_client::SnapshotPart { keyspace, shard, range, revision }
    atoll_client::StreamInfo { options, birth, first, next, bytes, oldest, consumers }
    atoll_client::StreamOptions { retention, max_age_ms, max_bytes, max_messages }
    atoll_client::SubjectMessage { subject, reply, headers, payload }
    atoll_client::TxnOp { compares, then, otherwise }
    atoll_client::TxnResponse { shard, revision, succeeded, results }
    atoll_client::Unsettled { txn, anchor, part }
    atoll_client::Versions { values, context, has_quorum }
    atoll_client::WatchResponse { shard, events, through }
    atoll_client::Written { copies, replicas, has_quorum }
    atoll_cluster::job::Claim { record, since }
    atoll_cluster::job::ClaimRecord { node, attempt }
    atoll_cluster::job::DoneRecord { node, attempt, millis, part, keys, counters, skipped, log }
    atoll_cluster::job::FailRecord { node, error, log }
    atoll_cluster::job::JobRecord {
        job, staging, phase, maps, input_bytes, is_map_only, parts_max, pages, attempts_max, cuts,
        error
    }
    atoll_job::Attempt { task, functions, number, memory, skip_max, disk, keyspaces, progress }
    atoll_job::Done { maps, reduces, input_bytes, parts }
    atoll_job::InputFile { name, input, len, modified }
    atoll_job::LocalOptions { slots, memory, split, plain }
    atoll_job::MapResult { path, attempt, remote }
    atoll_job::PartSummary { bytes, lines }
    atoll_job::Record { line, file, offset }
    atoll_job::Report { counters, log, skipped }
    atoll_job::RunSummary { bytes, keys }
    atoll_job::ShardRange { keyspace, input, start, end, revision }
    atoll_job::Split { ranges, shards }
    atoll_job::SplitRange { file, bytes }
    atoll_job::TaskId { job, phase, number }
    atoll_raft::ConfigError { name, value, rule }
    atoll_raft::HardState { term, vote, commit, log_generation, log_loss }
    atoll_raft::Member { node, role }
    atoll_raft::Membership { members, outgoing, priorities, epoch }
    atoll_raft::Message { from, to, term, body }
    atoll_raft::Output {
        messages, write, commit, proposal, reads, reads_failed, snapshots_wanted, snapshot_offered,
        role_changed, membership, in_sync
    }
    atoll_raft::Write { id, term, index, hard_state, entries, after }
    atoll_state_machine::PartKey { keyspace, key }
    atoll_state_machine::TxnId { client, sequence }
    atoll_state_machine::VersionId { origin, number, part }
}

enums! {
    atoll_base::EntryKind { Empty, Commands, Membership, Update }
    atoll_client::Action { Read, Write, ReadWrite }
    atoll_client::AuthMode { Off, Observe, On }
    atoll_client::Code {
        InvalidArgument, TooLarge, NotFound, AlreadyExists, PreconditionFailed, Compacted,
        FutureRevision, SessionExpired, Unsupported, Unauthenticated, PermissionDenied, NotLeader,
        StaleEpoch, NoLeader, Overloaded, DiskFull, Damaged, ShuttingDown, Unreachable, Conflict,
        Indeterminate, DeadlineExceeded, ReplyForgotten, Internal
    }
    atoll_client::CompareTarget { Version(_), Create(_), Mod(_), Value(_), Lease(_), Count(_) }
    atoll_client::Consistency { Linearizable, Stale { max } }
    atoll_client::Copies { One, Auto, Quorum, All }
    atoll_client::Direction { Forward, Backward }
    atoll_client::EventKind { Put(_), Delete }
    atoll_client::Happened { No, Maybe, Yes }
    atoll_client::Include { Yes, No }
    atoll_client::KeyEnd { Single, Until(_), ToEnd }
    atoll_client::LeaseOp {
        Grant { id, ttl_ms, lock_delay_ms }, GrantCopy { id, ttl_ms, lock_delay_ms, start },
        Revoke { id }, Expire { id, birth, term }
    }
    atoll_client::LeaseReply {
        Granted { id, ttl_ms }, CopyGranted { id, ttl_ms, end }, Ended { revision, deleted }
    }
    atoll_client::LeaseState { Held, Suspended, Lost }
    atoll_client::LoadData {
        Pairs(_), Stream { stream, options, first }, Messages { stream, messages },
        Consumers { stream, consumers }
    }
    atoll_client::LockOp {
        Acquire(_), Release { lock, session, token }, Cancel(_), ExpireWait { lock, place, term },
        EndDelay { lock, number, term }, SetSemaphore { lock, limit },
        Proclaim { lock, session, token, value }, RaiseFence { floor }
    }
    atoll_client::LockReply { Acquired { token }, Queued { claim }, Busy(_), Done }
    atoll_client::Merge {
        Waiting { right }, Closing { left }, Absorbing { right, closed_at },
        Merged { left, absorbed_at }
    }
    atoll_client::Mode { Exclusive, Shared, Permits(_) }
    atoll_client::NodeMode { Automatic, Manual, Draining }
    atoll_client::Phase { Map, Reduce, Publish, Done, Failed, Cancelled }
    atoll_client::Pin { None, Leader, Members }
    atoll_client::Previous { Return, Drop }
    atoll_client::Protocol { Raft, PrimaryBackup, Leaderless }
    atoll_client::Received { Message(_), Lost(_) }
    atoll_client::Joining { Voter, Learner, Witness }
    atoll_client::Standing { Held, Suspended, Lost }
    atoll_client::Told { Yes, No }
    atoll_client::Relation { Equal, NotEqual, Less, Greater }
    atoll_client::Retention { Limits, Work }
    atoll_client::Retry { Now, After(_), Never }
    atoll_client::Role { Voter, Learner, Witness }
    atoll_client::StreamReply { Done, Published(_), Joined { cursor } }
    atoll_client::StreamStep { Publish { stream, message }, Ack(_) }
    atoll_client::Task { Map(_), Reduce(_), Collect, Publish }
    atoll_client::TryAcquireResult { Held(_), Busy(_) }
    atoll_client::TxnOutcome { Applied { succeeded }, Aborted }
    atoll_client::TxnResult {
        Put { previous }, Delete { deleted, previous }, Range(_), Stream(_),
        Txn { succeeded, results }
    }
    atoll_client::TxnStep { Put(_), Delete(_), Range(_), Stream(_), Txn(_) }
    atoll_client::Wait { No, For(_), Forever }
    atoll_client::Write {
        Put { key, value, replaces }, Delete { key, end, replaces }, Add { key, amount },
        Insert { key, element }, Remove { key, element }
    }
    atoll_job::JobError {
        Refused(_), Io { operation, path, source }, BadRecord { file, offset, cause },
        Damaged { path, cause }, Function(_), Program { command, cause }, Task { task, source },
        Cancelled
    }
    atoll_job::SplitSize { Slots(_), Bytes(_), File }
    atoll_job::Work { BuiltIn(_), Programs { map, reduce } }
    atoll_raft::Body {
        PreVote { last_index, last_term }, PreVoteReply { ballot },
        Vote { last_index, last_term, transfer }, VoteReply { ballot },
        Append { prev_index, prev_term, commit, entries }, AppendReply { matched, log_generation },
        AppendReject { prev_index, conflict_index, conflict_term }, Heartbeat { commit, round },
        HeartbeatReply { round }, ReadIndex { context }, ReadIndexReply { context, index },
        TimeoutNow, Snapshot { index, term, membership },
        SnapshotReply { index, installed, log_generation },
        EntriesLost { log_generation, log_is_lost, vote_is_lost }, RecoverTo { log_generation, to },
        Quiesce { commit }, Wake
    }
    atoll_raft::CoreRole { Follower, PreCandidate, Candidate, Leader }
    atoll_raft::Input {
        Tick, Message(_), Propose(_), Read(_), Reads(_), Transfer(_), ChangeMembership(_),
        Written { write, term, index }, Applied(_), Compacted { first, prev_term },
        SnapshotInstalled { index, term, membership }, SnapshotSent { to, index, ok },
        PeerLiveness { node, alive }, Campaign, Wake, InstallBegun, StateLost, Damaged(_), InSync(_)
    }
    atoll_raft::LogLoss { None, Entries, Votes }
    atoll_raft::MembershipError {
        NoVoter, TooManyVoters { voters }, NodeZero, Joint, RoleChange { node, from, to }
    }
    atoll_raft::ProposalOutcome { Appended { term, first }, NotLeader { leader }, Refused }
    atoll_raft::ReadError { Compacted { wanted, first }, Damaged { index, reason } }
    atoll_raft::SendState { Probe { waiting }, Replicate, Snapshot }
    atoll_raft::VoteDecision { Refused, Granted, GrantedTermOnly }
    atoll_state_machine::Replaces { All, These(_) }
}
