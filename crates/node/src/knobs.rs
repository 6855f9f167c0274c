//! The budgets, batch sizes and thresholds of a lane; see [`atoll_base::knob`].

use std::time::Duration;

atoll_base::knobs! {
    // Turns
    /// Beyond this, reads wait for the next turn, so that heartbeats and writes are not delayed for
    /// long.
    bytes_read_per_turn: u64 = 16 << 20, tiny [1, 2 << 10, 16 << 10];
    /// Beyond this, further shards apply their entries in the next turn.
    apply_cost_per_turn: u64 = 64 << 20, tiny [1, 2 << 10, 16 << 10];
    /// Batches of events per turn, for all watches of a shard together.
    watch_polls_per_turn: usize = 2_000, tiny [1, 3];
    /// The work on schedules in one turn, about. A missed occurrence that it looks at counts 1.
    schedule_work_per_turn: usize = 2 * crate::calendar::MISSED_MAX, tiny [1, 20];
    /// The large reads of a lane that may wait for the other thread. One shard gets half of them.
    offloaded_reads_max: usize = 4, tiny [2];
    /// A lane is busy from this many shards that propose within one heartbeat interval.
    busy_shards: usize = 16, tiny [1, 2];
    /// What a replica may write while the engine's write buffer is full.
    written_while_full_max: usize = 256 << 10, tiny [1, 2 << 10];
    /// The minimum of unpersisted bytes for an early persist, which frees memory and speeds up
    /// reads and restarts. Fewer bytes are not worth new tables.
    early_persist_bytes: u64 = 1 << 20, tiny [1, 2 << 10];
    /// A lane counts this many bytes of its shards, then pauses: 25 MiB per second.
    count_bytes: u64 = 256 << 10, tiny [1, 8 << 10];

    // Requests
    /// Commands are gathered in turns with work for this many replicas.
    gather_replicas_min: usize = 32, tiny [1, 2];
    /// A shard stops gathering at this many commands.
    gather_commands_max: usize = 16, tiny [1, 2];
    /// The pending writes that are searched for an earlier copy of a refused one. Each refused
    /// write asks, so a longer search could occupy the lane.
    searched_writes_max: usize = 2048, tiny [0, 2];
    /// Reservations of one shard. Beyond it the youngest is dropped, so the oldest always gets its
    /// turn.
    reservations_max: usize = 64, tiny [1, 2];
    /// The keys of one shard on which transactions take turns. On further keys they conflict.
    key_queues_max: usize = 256, tiny [1];
    /// The transactions that wait for their turn in one shard. Each queue may still fill its equal share.
    key_queue_waiters_max: usize = 16_384, tiny [2];
    /// The queue of a key ends after so many turns in a row that have not written it.
    turns_without_write_max: usize = 16, tiny [2];
    /// The paged reads that a replica remembers. Beyond this number, the user with the most reads
    /// loses one.
    paged_reads_max: usize = 64, tiny [1, 2];
    /// Soft limit on the message bytes in one response.
    message_response_bytes_max: u64 = 1 << 20, tiny [1, 200];

    // Background work
    /// The expiries of leases and waits in one entry.
    expiries_per_entry: usize = 256, tiny [1, 2];
    /// Soft limit on the keys attached to the leases that one entry expires.
    expired_keys_per_entry: u64 = 100_000, tiny [0, 2];
    /// Soft limit on the bytes of the keys attached to the leases that one entry expires.
    expired_bytes_per_entry: u64 = 64 << 20, tiny [0, 200];
    /// The abandoned transactions that one scan reports.
    abandoned_per_scan: usize = 256, tiny [1];
    /// Empty entries proposed at once to collect compacted history; each collects a fixed amount.
    collecting_entries: usize = 16, tiny [1, 2];
    /// A compaction of all history leaves at most this much of the values that the last revision
    /// replaced.
    last_change_bytes_max: usize = 1 << 20, tiny [100];
    /// Fewer fencing marks are not swept.
    swept_marks_min: u64 = 4096, tiny [1, 3];
    /// How often fencing marks are swept while their number hardly grows.
    mark_sweep_pause: Duration = Duration::from_secs(60), tiny [Duration::from_millis(500)];
    /// How often a leader with few clients proposes to expire sessions. It is an odd multiple of
    /// `ARCHIVE_SWEEP_INTERVAL`, so that all parts of an archive have their turn.
    session_sweep: Duration = Duration::from_secs(295), tiny [Duration::from_secs(1)];
    /// After so many steps, a schedule that catches up checks again how far it is behind. A full
    /// stream may slow it down.
    schedule_catch_up_steps: u64 = 100, tiny [1, 2];
    /// The consumers with work that are followed in one shard, about.
    monitored_consumers_max: usize = 2000, tiny [1];
    /// What a shard reads in a turn to count the messages that consumers have not reached, about.
    indexed_bytes_per_turn: u64 = 1 << 20, tiny [1, 2 << 10];
    /// What one look of the queue monitor reads of delayed messages, about. Each search may use half
    /// of what is left.
    monitor_bytes_max: u64 = 8 << 20, tiny [2, 2 << 10];

    // Catching up
    /// A follower that is at most this many entries behind has caught up.
    caught_up_entries: u64 = 1000, tiny [5, 20];
    /// A follower takes no more old entries while it has this many bytes to apply.
    replay_backlog_bytes_max: u64 = 64 << 20, tiny [4, 4 << 10];
    /// The log's budget for lagging replicas ends early at this many entries. Each costs about 80
    /// bytes of memory.
    held_entries_max: u64 = 1 << 20, tiny [5, 100];
    /// The segments that a hold of the log may keep for a live receiver, beyond the node's budget.
    /// Writers are slowed down in the second half of them.
    extra_segments: usize = 24, tiny [2, 4];
    /// A node does bulk work if it sends or receives this many bytes within `BULK_WINDOW`.
    bulk_bytes: u64 = 8 << 20, tiny [1, 16 << 10];
    /// A leaderless log retains this multiple of `log_keep_entries` for a lagging replica.
    leaderless_keep_factor: u64 = 16, tiny [0, 1];
    /// Campaigns before the child of a split falls back to the normal election timeout.
    split_campaigns_max: u32 = 20, tiny [1, 2];

    // Snapshots
    /// The bytes of a snapshot in flight. The last chunk may exceed them.
    window_bytes_max: usize = 8 << 20, tiny [1, 8 << 10];
    /// The chunks of a snapshot in flight.
    window_chunks_max: usize = 64, tiny [1, 3];
    /// Chunks sent for one pull. Reading them blocks the lane.
    chunks_per_pull: usize = 4, tiny [1, 2];
    /// A smaller chunk is cheap to repeat, so it has a short timeout.
    small_chunk_bytes: usize = 16 << 10, tiny [0, 500];
    /// Pulls without a chunk or an offer before the snapshot is aborted.
    snapshot_retries_max: u32 = 20, tiny [1, 3];
    /// While a new leader offers another snapshot, a silent sender gets one more pull for this many
    /// chunks that it has delivered.
    chunks_per_retry: u64 = 8, tiny [1];
    /// A snapshot with more chunks is large.
    large_snapshot_chunks: u64 = 16, tiny [0, 2];
    /// The batches of a replica's old state that one turn deletes, of about a thousand keys each.
    clear_steps_per_turn: usize = 4, tiny [1];
    /// Soft limit on the bytes of a snapshot that one turn installs.
    install_bytes_per_turn: usize = 1 << 20, tiny [1, 2 << 10];
    /// The chunks that the merge of a leaderless snapshot writes between two pauses, while the
    /// engine has a backlog.
    merged_chunks_per_pause: usize = 4, tiny [1, 2];

    // Damage and recovery
    /// The bytes that a scrub hashes at once.
    scrub_page_bytes: u64 = 512 << 10, tiny [1, 500];
    /// The scrubs that a lane runs at once.
    scrubs_max: usize = 8, tiny [1];
    /// Reads of the log, of about a mebibyte each, by which the view of a leaderless scrub may be
    /// behind the others.
    scrub_log_reads_max: usize = 16, tiny [1, 2];
    /// One round of requests for damaged values ends with the value that passes this size.
    repair_round_bytes: usize = 1 << 20, tiny [1, 4 << 10];
    /// One page of the search for damaged values. All lanes wait while it is read, so pages are
    /// small.
    damage_page_bytes: usize = 256 << 10, tiny [1, 4 << 10];
    /// The bytes in one batch that is copied from a damaged engine.
    salvage_batch_bytes: u64 = 1 << 20, tiny [1, 2 << 10];
    /// The bytes that are copied from a damaged engine between two checkpoints, at least.
    salvage_checkpoint_bytes: u64 = 8 << 20, tiny [1, 4 << 10];
    /// How much of a stopped replica's log is read at once.
    stopped_log_read_bytes: usize = 4 << 20, tiny [1, 500];
    /// The bytes of entries or rows in one batch of an offline recovery.
    offline_batch_bytes: usize = 4 << 20, tiny [1, 500];
}
