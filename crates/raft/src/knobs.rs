//! The budgets, batch sizes and thresholds of the consensus core; see [`atoll_base::knob`].

atoll_base::knobs! {
    /// The bytes of old entries in one append to a follower whose replay is limited.
    limited_replay_bytes: usize = 64 << 10, tiny [1, 500];
    /// The bytes of the log that a starting replica reads at once.
    load_bytes: usize = 1 << 20, tiny [1, 500];
    /// With this many pending writes, no further one is begun only to carry a message. A leader
    /// repeats its probes while a follower's disk hangs, and each answer would wait in memory.
    pending_writes_max: usize = 256, tiny [1, 2, 8];
    /// The maximum number of rounds with readers in flight.
    read_rounds_max: usize = 2, tiny [1];
    /// The maximum number of waiting reads per core.
    waiting_reads_max: usize = 1 << 16, tiny [4, 16];
    /// One of this many read rounds goes to all followers, to find the fastest ones.
    full_round_period: u64 = 16, tiny [1, 2];
}
