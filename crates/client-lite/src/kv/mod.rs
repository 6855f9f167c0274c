//! Keys and values: the keyspace handle, scans, snapshots, watches and expiry.

mod barrier;
pub(crate) mod batch;
pub(crate) mod cut;
pub(crate) mod expiry;
pub(crate) mod expiry_times;
pub(crate) mod fan_out;
pub(crate) mod gateway;
mod history;
pub(crate) mod keyspace;
pub(crate) mod large_delete;
pub(crate) mod leaderless;
pub(crate) mod load;
pub(crate) mod past;
pub(crate) mod position;
mod read_ahead;
pub(crate) mod rewind;
pub(crate) mod scan;
pub(crate) mod snapshot;
pub(crate) mod versions;
pub(crate) mod watch;
