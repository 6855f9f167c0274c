//! Reads the records of one stream in the tree `Messages`. The modules that own a kind of record add
//! their own methods.

use std::ops::Bound;

use atoll_storage::Direction;
use bytes::Bytes;

use crate::error::MachineError;
use crate::keys::Scope;
use crate::overlay::Reads;
use crate::step::Step;

pub(crate) type Results<'a, T> = Box<dyn Iterator<Item = Result<T, MachineError>> + 'a>;

/// Reads the messages and the index of one stream.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    pub(crate) scope: &'a Scope,
    pub(crate) reads: &'a dyn Reads,
    pub(crate) name: &'a Bytes,
}

impl<'a> Lookup<'a> {
    pub(crate) fn of(name: &'a Bytes, step: &'a Step<'_, '_>) -> Self {
        Self { scope: step.scope, reads: &*step.overlay, name }
    }

    /// Reads a record of the tree `Messages`.
    pub(crate) fn get(self, key: &[u8]) -> Result<Option<Bytes>, MachineError> {
        self.reads.get(self.scope.messages(), key).map_err(|e| self.scope.engine(e))
    }

    /// The records of the tree `Messages` from the first key to just before the second one.
    pub(crate) fn scan(
        self,
        [from, end]: [Vec<u8>; 2],
        direction: Direction,
    ) -> Results<'a, (Bytes, Bytes)> {
        if from >= end {
            return Box::new(std::iter::empty());
        }
        let span = (Bound::Included(&from[..]), Bound::Excluded(&end[..]));
        let pairs = self.reads.scan(self.scope.messages(), span, direction);
        Box::new(pairs.map(move |pair| pair.map_err(|e| self.scope.engine(e))))
    }
}

/// The offset at the end of a message's key.
pub(crate) fn offset_of(key: &[u8]) -> Option<u64> {
    key.last_chunk::<8>().map(|word| u64::from_be_bytes(*word))
}
