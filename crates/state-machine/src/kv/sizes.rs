//! The sizes of a shard's keys, without reading large values.

use atoll_base::Failure;
use atoll_storage::{Direction, ReadView};
use bytes::Bytes;

use super::decode_current;
use crate::keys::{Scope, borrowed};
use crate::state_machine::{StateMachine, damaged};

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
            let record = decode_current(&self.scope, head.bytes).map_err(|e| damaged(&e))?;
            let read_bytes = (key.len() + read_len) as u64;
            Ok(KeySize { key, value_len: record.value.len() + unread_len, read_bytes })
        })
    }
}
