//! The flags that follow the first fields of a keyspace's record. A build keeps those that it doesn't
//! know.

use bytes::Bytes;

use super::KeyspaceRecord;

/// An operator has set the number of replicas.
pub(super) const HAS_EXACT_REPLICAS: u8 = 1;
const LAST_WRITER_WINS: u8 = 2;

impl KeyspaceRecord {
    /// Whether a plain read of a leaderless key with differing concurrent values returns the one
    /// with the largest stamp. Otherwise it is refused.
    #[must_use]
    pub fn last_writer_wins(&self) -> bool {
        self.has_flag(LAST_WRITER_WINS)
    }

    #[must_use]
    pub(crate) fn with_last_writer_wins(&self, wins: bool) -> Self {
        self.with_flag(LAST_WRITER_WINS, wins)
    }

    pub(super) fn has_flag(&self, flag: u8) -> bool {
        self.unknown.first().is_some_and(|flags| flags & flag != 0)
    }

    pub(super) fn with_flag(&self, flag: u8, is_set: bool) -> Self {
        let (flags, rest) = self.unknown.split_first().unwrap_or((&0, &[]));
        let flags = if is_set { flags | flag } else { flags & !flag };
        Self { unknown: Bytes::from([&[flags], rest].concat()), ..self.clone() }
    }
}
