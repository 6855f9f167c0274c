//! The result of one check of `atoll doctor`.

use indicatif::HumanBytes;

/// One line of the report.
#[derive(PartialEq, Eq, Debug)]
pub struct Finding {
    /// How serious it is.
    pub level: Level,
    /// The name of the check.
    pub check: &'static str,
    /// What was found, and the remedy.
    pub message: String,
    /// If it is set, only those who may use this keyspace are shown the finding.
    pub keyspace: Option<String>,
}

/// How serious a finding is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// See [`Finding::ok`].
    Ok,
    /// See [`Finding::warn`].
    Warn,
    /// See [`Finding::bad`].
    Bad,
}

impl Finding {
    /// A check that passed.
    pub fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { level: Level::Ok, check, message: message.into(), keyspace: None }
    }

    /// A risk that should be addressed soon.
    pub fn warn(check: &'static str, message: impl Into<String>) -> Self {
        Self { level: Level::Warn, check, message: message.into(), keyspace: None }
    }

    /// A problem that reduces availability or redundancy now.
    pub fn bad(check: &'static str, message: impl Into<String>) -> Self {
        Self { level: Level::Bad, check, message: message.into(), keyspace: None }
    }

    /// The same finding, for those who may use this keyspace.
    #[must_use]
    pub fn about(self, keyspace: &str) -> Self {
        Self { keyspace: Some(keyspace.to_owned()), ..self }
    }
}

impl Level {
    /// Its name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Bad => "bad",
        }
    }
}

const FREE_BYTES_LOW: u64 = 2 << 30;
const FREE_BYTES_MIN: u64 = 512 << 20;

/// Rates the free space at `place`. Compactions and snapshots need some in proportion to the data.
#[must_use]
pub fn check_free_space(place: &str, free_bytes: u64, used_bytes: u64) -> Finding {
    let text = format!("{place} has {} free", HumanBytes(free_bytes));
    if free_bytes < FREE_BYTES_MIN {
        Finding::bad("disk", format!("{text}: add space now, a full node refuses writes"))
    } else if free_bytes < FREE_BYTES_LOW.max(used_bytes / 5) {
        Finding::warn("disk", format!("{text}: add space or delete data"))
    } else {
        Finding::ok("disk", text)
    }
}
