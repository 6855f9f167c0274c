//! Conversions between wire messages and core types. A client encodes requests and decodes
//! responses; a server does the reverse.
//!
//! Decoding checks only the form of a request (unknown enum values, a missing body); the shard
//! decides whether it is allowed. Because clocks differ, a deadline is sent as a timeout and
//! converted back to a time on the receiver's clock.

mod answer;
mod barrier;
mod catalog;
mod controls;
mod encoded;
mod expiry;
mod id;
mod leaderless;
mod lease;
mod lock;
mod op;
mod page;
mod past;
mod pull;
mod quota;
mod read;
mod report;
mod request;
mod scrub;
mod snapshot;
mod stream;
mod stream_step;
mod watch;

pub use answer::{decode_answer, encode_answer, encode_status};
pub use catalog::{decode_change, decode_policy, decode_spec, encode_change, encode_policy};
pub use id::command_id;
pub use leaderless::{decode_request as decode_leaderless, encode_response as encode_leaderless};
pub use leaderless::{decode_version_id, encode_version, encode_version_id};
pub use lease::{
    decode_keep_alive, decode_lease_grant, decode_lease_revoke, encode_kept_alive,
    encode_lease_status,
};
pub use lock::{
    decode_acquire, decode_cancel, decode_proclaim, decode_release, decode_set_semaphore,
    encode_lock_info, encode_observed, guarded,
};
pub use op::transact::{decode_transacted, encode_transact};
pub use op::{
    check_steps, decode_delete, decode_increment, decode_put, decode_put_op, decode_txn,
    encode_reply,
};
pub use read::{decode_range, encode_page, key_value, range_end};
pub use request::{decode_call, decode_txn_get, encode_call, encode_member};
pub use stream::{
    decode_new_messages, decode_read, decode_stream_options, decode_stream_update, encode_delivery,
    encode_message, encode_messages, encode_new_message, encode_published, encode_stream_info,
    encode_stream_options,
};
pub use stream_step::{decode_named_job, decode_postponement};
pub use watch::{decode_watch, encode_watch_events};

use atoll_base::{Code, Failure};

/// The error for a malformed request.
fn malformed(message: impl Into<String>) -> Failure {
    Failure::new(Code::InvalidArgument, message)
}

#[cfg(test)]
mod tests;
