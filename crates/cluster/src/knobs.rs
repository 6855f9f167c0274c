//! The budgets, batch sizes and thresholds of the logic across shards; see [`atoll_base::knob`].

atoll_base::knobs! {
    /// A chunk of a `SharedMap` with more entries is split in half.
    map_chunk_max: usize = 64, tiny [2, 4];
    /// A larger range of the catalog is read from a replica, which has pages at one revision.
    catalog_page_bytes_max: u64 = 8 << 20, tiny [1, 500];
    /// How many progress reports the record of an operation keeps.
    progress_reports_max: usize = 16, tiny [1, 2];
    /// The newest records of dropped shards stay, for the operations and clients that still follow
    /// their shards. Nodes confirm when there are twice as many.
    kept_dropped_shards: usize = 64, tiny [1, 3];
    /// The records of dropped shards that one transaction deletes.
    dropped_shards_per_txn: usize = 1024, tiny [1, 2];
    /// The balancer's records of one kind that one transaction cleans up.
    balancer_records_per_txn: usize = 32, tiny [1, 2];
    /// The records after which a large change of users continues in another transaction.
    auth_records_per_txn: usize = 64, tiny [1, 2];
    /// The bytes after which a large change of users continues in another transaction.
    auth_bytes_per_txn: usize = 256 << 10, tiny [1, 200];
    /// The bytes of a page that is joined from several shards, as of one that a shard returns.
    joined_page_bytes_max: u64 = 4 << 20, tiny [1, 200];
    /// Ranges of one reservation. A transaction with more reserves one range that covers them.
    reserved_ranges_max: usize = 256, tiny [1, 2];
    /// The rounds of a snapshot before writes are delayed for the first time, if rounds are short.
    quick_rounds_free: u32 = 4, tiny [1, 2];
    /// The rounds of a snapshot before writes are delayed, in all other cases.
    rounds_free: u32 = 2, tiny [1];
    /// The rounds of a snapshot during one delay. The first may see writes that were already in flight.
    rounds_delayed: u32 = 3, tiny [2];
    /// The most results of a job's tasks that one transaction discards.
    discarded_results_per_txn: usize = 60, tiny [1, 2];
    /// Redirections that are followed without waiting.
    redirections_at_once: u32 = 3, tiny [0, 1];
}
