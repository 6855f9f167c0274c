//! Watch events.

use atoll_base::Revision;
use bytes::Bytes;

use crate::record::Record;

/// One change of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The revision of the change; the changes of one transaction share it.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// The kind of change.
    pub kind: EventKind,
    /// The previous version, if the key existed.
    pub previous: Option<Record>,
}

/// The kind of change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The key was set to this version.
    Put(Record),
    /// It was deleted.
    Delete,
}

impl Event {
    /// Bytes that the event counts against limits.
    #[must_use]
    pub fn cost(&self) -> u64 {
        let value = match &self.kind {
            EventKind::Put(record) => record.value.len(),
            EventKind::Delete => 0,
        };
        let previous = self.previous.as_ref().map_or(0, |record| record.value.len());
        (self.key.len() + value + previous) as u64 + 64
    }
}
