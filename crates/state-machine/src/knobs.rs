//! The budgets, batch sizes and thresholds of the state machine; see [`atoll_base::knob`].
//!
//! A knob that is read while an entry is applied may decide what that entry changes, and all
//! replicas must agree on that (APPLY-1). So a new production value for it needs a `Feature` of a
//! new format.

atoll_base::knobs! {
    // Keys and their history
    /// Once the commands of an entry have cost this much, its other commands are refused (BUDGET-2).
    entry_cost_max: u64 = 64 << 20, tiny [4, 2 << 10, 16 << 10];
    /// Commands whose keys are prefetched together.
    prefetched_commands: usize = 64, tiny [1, 2];
    /// A larger value of a batch gets its own allocation.
    shared_value_bytes_max: usize = 4 << 10, tiny [0, 100];
    /// A page of a range ends after visiting this much, even if it returns or counts only the keys.
    page_visited_bytes_max: u64 = 32 << 20, tiny [1, 2 << 10];
    /// Stepping over this much of one key's versions costs more than a seek. A version counts as at
    /// least a sixteenth of it.
    stepped_bytes_max: usize = 16 << 10, tiny [0, 100];
    /// A record of changes takes no further change once it has about this size.
    change_record_bytes: usize = 2 << 10, tiny [1, 60];
    /// A span of the history is closed at this size.
    span_bytes: u64 = 1 << 20, tiny [1, 500];
    /// Beyond this number of spans, the two smallest neighbors become one.
    spans_max: usize = 64, tiny [2, 4];
    /// A page of a key's history ends at this many versions.
    history_page_versions: usize = 100, tiny [1, 2];
    /// A page of a key's history ends at this many bytes.
    history_page_bytes: u64 = 1 << 20, tiny [1, 200];
    /// The changes that one command moves to prepare a split or merge. A record counts as a few
    /// more.
    moved_changes_per_command: usize = 8192, tiny [1, 20];
    /// The changes that one step of a correction of the time dates again. A record counts as a few
    /// more.
    redated_changes_per_step: usize = 8192, tiny [1, 20];
    /// Ranges of one shard with a compact revision of their own.
    compacted_ranges_max: usize = 64, tiny [1, 2];
    /// The keys that one step deletes when a replica's state is cleared.
    cleared_keys_per_step: usize = 1000, tiny [1, 20];
    /// A larger partition of the index of expiry times is halved.
    expiry_partition_bytes_max: u64 = 256 << 10, tiny [100, 400];
    /// The keys that one command of the expiry looks at.
    expired_keys_per_command: usize = 2048, tiny [1, 2];
    /// A command of the expiry ends after keys and values of this size.
    expired_bytes_per_command: usize = 4 << 20, tiny [1, 100];

    // Watches
    /// The ring of events never shrinks below this capacity.
    ring_capacity_min: usize = 64, tiny [1, 4];
    /// The ring copies values up to this size. A larger value is a good part of the log entry that
    /// it shares its memory with.
    ring_copied_bytes_max: usize = 64 << 10, tiny [0, 100];
    /// The oldest event of the ring may keep so many bytes of dropped events in memory.
    ring_block_bytes_max: usize = 64 << 10, tiny [1, 500];
    /// The steps in the index after which one feed looks up the watchers in its keys instead.
    watch_index_steps_max: usize = 100_000, tiny [0, 3];

    // Sessions and fencing marks
    /// The sessions that an entry archives besides those that it may have added. So the surplus
    /// after a merge takes several entries.
    archived_per_entry: usize = 256, tiny [1];
    /// Up to this size of a bucket, a merge removes the second copy of a session at once.
    small_bucket_bytes: usize = 512, tiny [0];
    /// Above this size of a bucket, the oldest sessions of one owner lose their replies. If there
    /// are several owners, each gets half of what the others leave of twice this size, and at least
    /// an equal part of this size.
    bucket_bytes_max: usize = 4 << 10, tiny [16, 100];
    /// The bytes of the oldest holders of locks that a report of valid tokens names one by one.
    named_holder_bytes_max: usize = 64 << 10, tiny [0, 100];
    /// The fencing marks that one sweep looks at.
    swept_marks_per_command: usize = 8192, tiny [1, 2];
    /// The bytes of the fencing marks after which a sweep ends.
    swept_mark_bytes_max: usize = 4 << 20, tiny [1];

    // Streams
    /// The limit of bytes that a stream has if nobody has chosen one.
    default_stream_bytes: u64 = 1 << 30, tiny [4 << 10];
    /// The open messages that one consumer has in progress.
    open_window: usize = crate::stream::OPEN_MAX, tiny [2, 8];
    /// Messages that all consumers pass in one entry without a delivery, with
    /// `Feature::BoundedAssignment`. Beyond that, each call passes one. The cleanup continues after
    /// them.
    passed_per_entry: usize = 2 * crate::stream::OPEN_MAX, tiny [1, 4];
    /// Messages that one entry moves to dead-letter streams.
    dead_letters_per_entry: usize = 64, tiny [1, 2];
    /// Approximate limit on the bytes that one entry moves to dead-letter streams.
    dead_letter_bytes_per_entry: usize = 8 << 20, tiny [1, 100];
    /// Messages that one entry removes, plus one for each that it appended or settled.
    removed_per_entry: u64 = 64, tiny [1, 2, 8];
    /// Deferred messages whose wait one entry ends or restarts. They have their own budget, so that
    /// many that are due at once hold up no other cleanup.
    deferred_per_entry: u64 = 512, tiny [1, 3];
    /// The part of [`deferred_per_entry`] that one consumer may use.
    deferred_per_consumer: u64 = 64, tiny [1, 2];
    /// Once the deleted consumers of a stream have had this many open messages, its other pull
    /// consumers are left to the next cleanup.
    dropped_open_max: usize = 10_000, tiny [1];
    /// The records of a dropped backlog that one unit of the cleanup's budget deletes.
    backlog_records_per_unit: usize = 16, tiny [1];
    /// The records of a deleted stream that one unit of the cleanup's budget deletes.
    control_records_per_unit: u64 = 4, tiny [1];
    /// The open messages that one read of jobs looks at.
    jobs_looked_at_max: usize = 1000, tiny [1, 3];
    /// A query of jobs ends after reading this many bytes of messages.
    job_read_bytes_max: u64 = 1 << 20, tiny [1, 2 << 10];
    /// One purge ends after messages of this many bytes, with `PAIR_BYTES` more for each consumer.
    purged_bytes_max: u64 = 512 << 10, tiny [1, 2 << 10];
    /// A page of a stream's backup has about this many bytes, but at least one item.
    backup_page_bytes_max: u64 = 512 << 10, tiny [1, 500];

    // JetStream
    /// Messages that one `Remove` looks at.
    removed_per_command: usize = 1000, tiny [1, 3];
    /// Messages that one search reads.
    searched_messages_max: usize = 2000, tiny [1, 3];
    /// Approximate limit on the bytes that one search reads.
    searched_bytes_max: usize = 8 << 20, tiny [1, 200];
    /// The messages that one `Take` passes beyond those that it names.
    passed_per_take: usize = 1000, tiny [1, 3];
    /// Soft limit on the bytes of the messages, consumers or subjects of a response.
    pull_page_bytes_max: u64 = 1 << 20, tiny [1, 500];
    /// The pull consumers in one page of a list.
    consumers_per_page: u64 = 256, tiny [1];
    /// Subjects that one page looks at, and rows of the index after which a page of a count ends.
    subjects_per_page: usize = 10_000, tiny [1, 2];
    /// Up to so many subjects, a scan tests whether its filters match all of them.
    few_subjects: u64 = 64, tiny [0, 2];
    /// More new messages than this at once end the wait of a scan, whatever their subjects.
    new_messages_max: usize = 256, tiny [1, 2];

    // Leaderless shards
    /// The deletes of one turn visit about this much in a shard, and then one more update.
    delete_bytes_per_turn: u64 = 16 << 20, tiny [1, 2 << 10];
    /// The bytes of counters, and those of sets, after which a delete continues in another update.
    delete_update_bytes_max: usize = 256 << 10, tiny [1, 60];
    /// The bytes of counters that are already deleted after which a delete continues in another
    /// update. An update does not list them.
    delete_skipped_bytes_max: usize = 8 << 20, tiny [1, 60];
    /// The cost of the deletes in one update of the expiry: about 3,000 short keys.
    expiry_update_bytes_max: usize = 256 << 10, tiny [1, 200];
    /// Counters or elements in one page.
    items_per_page: usize = 1000, tiny [1, 2];
    /// Approximate limit on the bytes of the names of counters or elements in one page.
    item_bytes_per_page: usize = 1 << 20, tiny [1, 20];
}
