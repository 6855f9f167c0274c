//! The released fields of `Config`. If this file stops compiling, so do users' programs.

use atoll_raft::Config;

const _: fn(Config) = |config| {
    let Config {
        id: _,
        election_timeout_min: _,
        heartbeat_interval: _,
        append_bytes_max: _,
        inflight_messages_max: _,
        inflight_bytes_max: _,
        uncommitted_bytes_max: _,
        tail_bytes_max: _,
        lease_reads: _,
        lease_margin: _,
        quiesce: _,
        primary_backup: _,
        seed: _,
        #[cfg(feature = "injected-bugs")]
            bug: _,
    } = config;
};
