//! The names of a backup's data files.

use super::manifest::{CONTROL_FILES, ERROR_FILES, PULL_FILES, SCHEDULE_FILES};

/// Holds the copies of data folders while a backup is written from them.
pub const COPIES: &str = "data.tmp";
/// The file with users and roles.
pub const USERS: &str = "users";
/// The prefix of the files with the values of a leaderless keyspace.
pub const VALUES: &str = "values-";
/// The prefix of the files with its counters.
pub const COUNTERS: &str = "counters-";
/// The prefix of the files with its sets.
pub const SETS: &str = "sets-";

const DATA_FILES: [&str; 12] = [
    "shard-",
    "streams-",
    "messages-",
    "consumers-",
    PULL_FILES,
    CONTROL_FILES,
    ERROR_FILES,
    SCHEDULE_FILES,
    USERS,
    VALUES,
    COUNTERS,
    SETS,
];

pub(crate) fn is_data_file(name: &str) -> bool {
    DATA_FILES.iter().any(|prefix| name.starts_with(prefix))
}
