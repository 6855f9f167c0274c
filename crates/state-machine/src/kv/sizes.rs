//! The sizes of a shard's keys, without reading large values.

use std::ops::Bound;

use atoll_base::Failure;
use atoll_storage::{Direction, ReadView};
use bytes::Bytes;

use super::Found;
use crate::error::{MachineError, damaged};
use crate::keys::{Scope, borrowed, history_key};
use crate::state_machine::StateMachine;

/// A key and the length of its value.
pub struct KeySize {
    /// The key.
    pub key: Bytes,
    /// The length of its value.
    pub value_len: usize,
    /// The bytes that were read to find it.
    pub read_bytes: u64,
}

impl StateMachine {
    /// Whether the values that the last revision has replaced or deleted have over `bytes_max`. No
    /// compaction removes these, so that a watch can begin at that revision.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn has_large_last_change(
        &self,
        view: &dyn ReadView,
        bytes_max: usize,
    ) -> Result<bool, MachineError> {
        let mut bytes = 0;
        for change in self.changes_from(&view, (self.state.revision, 0), |_| true) {
            let change = change?;
            let Some(previous) = change.previous else { continue };
            let place = history_key(&change.key, previous);
            let only = (Bound::Included(&place[..]), Bound::Included(&place[..]));
            for found in view.scan_heads(self.scope.history(), only, Direction::Forward) {
                bytes += place.len() + found.map_err(|e| self.scope.engine(e))?.1.value_len;
            }
            if bytes > bytes_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The shard's keys from `start` on, in order. The items fail as [`StateMachine::get`] does.
    pub fn key_sizes<'a>(
        &'a self,
        view: &'a dyn ReadView,
        start: &Bytes,
    ) -> impl Iterator<Item = Result<KeySize, Failure>> + use<'a> {
        let span = Scope::current_span(start, &self.scope.range.key_end());
        view.scan_heads(self.scope.current(), borrowed(&span), Direction::Forward).map(|found| {
            let (key, head) = found.map_err(|e| damaged(&self.scope.engine(e)))?;
            let (read_len, unread_len) = (head.bytes.len(), head.value_len - head.bytes.len());
            let record = Found::current(&self.scope, head.bytes).map_err(|e| damaged(&e))?.record;
            let read_bytes = (key.len() + read_len) as u64;
            Ok(KeySize { key, value_len: record.value.len() + unread_len, read_bytes })
        })
    }
}
