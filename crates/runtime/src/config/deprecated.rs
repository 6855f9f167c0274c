//! Settings of earlier versions: renamed ones still work, removed ones are accepted and ignored.
//! Both log a warning.

/// Old and new names.
pub(super) const RENAMED: &[(&str, &str)] = &[
    ("calls_in_flight_max", "requests_in_flight_max"),
    ("log", "log_level"),
    ("log_segment_bytes", "wal_segment_bytes"),
    ("txn_parts_max", "txn_ops_max"),
];

/// Settings without effect.
pub(super) const REMOVED: &[&str] = &[
    "answer_queue_max",
    "calls_per_shard_max",
    "lane_queue_max",
    "one_thread",
    "peer_queue_bytes_max",
    "peer_queue_messages_max",
    "quiet_groups",
];

/// Every name that is still accepted.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    RENAMED.iter().map(|(old, _)| *old).chain(REMOVED.iter().copied())
}

/// The old name of a setting, if it has one.
pub(super) fn old_name(name: &str) -> Option<&'static str> {
    RENAMED.iter().find(|(_, new)| *new == name).map(|(old, _)| *old)
}
