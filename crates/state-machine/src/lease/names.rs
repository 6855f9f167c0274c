//! Searches the names that depend on a lease: its keys, its locks, and the streams that its workers
//! consume. Access control decides by them who may use the lease.

use std::ops::Bound;

use atoll_api::{KeyRange, stream_home};
use atoll_base::{Failure, LeaseId, injected_bug};
use atoll_storage::{Direction, Engine, Tree};
use bytes::Bytes;

use crate::error::damaged;
use crate::keys::{borrowed, parse_attached_key};
use crate::state_machine::StateMachine;

impl StateMachine {
    /// Returns a key, lock or stream of a lease that is in none of `ranges`. Costs one seek per
    /// range that has keys of the lease, however many those are.
    ///
    /// # Errors
    /// `Damaged` when the engine fails.
    pub fn lease_name_outside(
        &self,
        engine: &dyn Engine,
        id: LeaseId,
        ranges: &[KeyRange],
    ) -> Result<Option<Bytes>, Failure> {
        let view = engine.view();
        let first_key = |from: Bytes| {
            let from = Bound::Included(self.scope.attached_key(id, &from).into());
            let span = (from, self.scope.attached_span(id, None).1);
            let first = view.scan(Tree::Meta, borrowed(&span), Direction::Forward).next();
            let first = first.transpose().map_err(|e| damaged(&self.scope.engine(e)))?;
            Ok(first.and_then(|(record, _)| parse_attached_key(&record)))
        };
        let key = first_outside(ranges, first_key)?;
        let lock = first_outside(ranges, |from| Ok(self.locks.first_of_session(id, from)))?;
        let lock = lock.filter(|_| !injected_bug!(LeaseLocksNotSearched));
        let mut streams = self.streams.of_lease(id).map(stream_home);
        let stream = streams.find(|name| !ranges.iter().any(|range| range.contains(name)));
        Ok(key.or(lock).or(stream))
    }
}

/// `first` returns the first name at or after its argument.
fn first_outside(
    ranges: &[KeyRange],
    first: impl Fn(Bytes) -> Result<Option<Bytes>, Failure>,
) -> Result<Option<Bytes>, Failure> {
    let mut from = Some(Bytes::new());
    while let Some(name) = from.map(&first).transpose()?.flatten() {
        match ranges.iter().find(|range| range.contains(&name)) {
            Some(range) => from = range.end.clone(),
            None => return Ok(Some(name)),
        }
    }
    Ok(None)
}
