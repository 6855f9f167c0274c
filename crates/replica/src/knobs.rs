//! The budgets, batch sizes and thresholds of leaderless replicas; see [`atoll_base::knob`].

atoll_base::knobs! {
    /// Responses to probes that wait until this replica has caught up with them.
    waiting_replies_max: usize = 64, tiny [1, 2];
    /// Bytes of updates in one response to a fetch.
    fetch_bytes_max: usize = 1 << 20, tiny [1, 500];
    /// Bytes of updates that wait for their predecessors; more are fetched again later.
    early_bytes_max: usize = 8 << 20, tiny [0, 500];
    /// Bytes that are appended and not yet applied.
    unapplied_bytes_max: usize = 64 << 20, tiny [200, 2 << 10];
    /// Bytes kept for replicas that are behind.
    kept_bytes_max: usize = 256 << 20, tiny [200, 4 << 10];
}
