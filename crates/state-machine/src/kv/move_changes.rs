//! Moves change records into segments, and passes those on in a split or merge (see `segments`).

use atoll_api::{KeyRange, Reply};
use atoll_base::{Epoch, Revision, injected_bug};
use bytes::Bytes;

use super::change::{ChangeLog, Position, Segment};
use super::segments::{Move, NO_SOURCE, OWN, Segments};
use super::{Change, KvBatch, check_holds};
use crate::error::MachineError;
use crate::keys::Scope;
use crate::knobs;
use crate::overlay::Reads;
use crate::state_machine::StateMachine;
use crate::stop::Stop;

/// A record counts as so many changes, besides those that it holds.
const RECORD_COST: usize = 4;

impl KvBatch<'_> {
    pub(super) fn prepare_reshape(&mut self, key: Bytes, epoch: Epoch) -> Result<Reply, Stop> {
        check_holds(&self.scope, &key)?;
        // A copy, or the key would keep its whole log entry in memory.
        self.move_changes(Bytes::copy_from_slice(&key), epoch, knobs::moved_changes_per_command())?;
        Ok(Reply::Done)
    }

    /// Ends an entry that made `changes` changes. A move that has begun gains on any load.
    pub(crate) fn continue_move(&mut self, changes: usize) -> Result<(), MachineError> {
        match self.segments.moving.clone().filter(|it| !it.is_done) {
            Some(it) => self.move_changes(it.key, it.epoch, 2 * changes * (1 + RECORD_COST)),
            None => Ok(()),
        }
    }

    /// Moves changes of the keys from `key` on out of the first log that still has some.
    fn move_changes(
        &mut self,
        key: Bytes,
        epoch: Epoch,
        mut budget: usize,
    ) -> Result<(), MachineError> {
        self.flush_changes();
        let place = self.segments.list.iter().position(|it| it.straddles(&key));
        let source = place.map(|place| self.segments.list[place].clone());
        let (source_id, collected) =
            source.as_ref().map_or((OWN, self.state.collected), |it| (it.id, it.collected));
        let before =
            self.segments.moving.take().filter(|it| it.key == key && it.source == source_id);
        let (target, mut next) = match before {
            Some(before) => (before.target, before.next.max(collected)),
            None => (self.counters.next_serial(), collected),
        };
        let log = ChangeLog::new(&self.scope, source.as_ref());
        let (mut records, mut is_at_end) = (Vec::new(), true);
        for record in log.records(&self.overlay, next) {
            is_at_end = budget > 0;
            if !is_at_end {
                break;
            }
            let record = record?;
            budget = budget.saturating_sub(record.1.len() + RECORD_COST);
            records.push(record);
        }
        // The split or merge moves this rest, so a short history needs no segment.
        let is_done = is_at_end && source.is_none();
        let end = source.as_ref().map_or(&self.scope.range.end, |it| &it.keys.end).clone();
        let keys = KeyRange { start: key.clone(), end };
        let mut segment =
            Segment { id: target, keys, collected: (Revision(u64::MAX), 0), last: Revision::ZERO };
        for (record, changes) in records.into_iter().take_while(|_| !is_done) {
            next = changes.last().map_or(next, |last| (last.revision, last.sub + 1));
            let (moved, kept): (Vec<_>, Vec<_>) = changes.into_iter().partition(|it| it.key >= key);
            let (Some(first), Some(last)) = (moved.first(), moved.last()) else { continue };
            (segment.collected, segment.last) =
                (segment.collected.min(first.position()), last.revision);
            log.delete(record, &mut self.overlay);
            log.put(&kept, &mut self.overlay);
            ChangeLog::new(&self.scope, Some(&segment)).put(&moved, &mut self.overlay);
        }
        let list = &mut self.segments.list;
        if let Some(place) = place.filter(|_| is_at_end) {
            list[place].keys.end = Some(key.clone());
        }
        if segment.last > Revision::ZERO {
            atoll_base::cov_mark!("changes were moved into a segment");
            match list.iter_mut().find(|it| it.id == target && it.keys.start == key) {
                Some(it) => {
                    (it.collected, it.last) = (it.collected.min(segment.collected), segment.last)
                }
                None => list.insert(place.unwrap_or(list.len()), segment),
            }
        }
        let source = if is_at_end && !is_done { NO_SOURCE } else { source_id };
        self.segments.moving = Some(Move { key, epoch, source, target, next, is_done });
        self.segments.store(&self.scope, &mut self.overlay);
        Ok(())
    }

    /// Gives the child of a split the changes of its keys. `self.scope` is that of the parent after
    /// the split.
    pub(crate) fn divide_changes(&mut self, child: &Scope) -> Result<(), MachineError> {
        let key = &child.range.start;
        while self.segments.list.iter().any(|it| it.straddles(key)) {
            self.move_changes(key.clone(), Epoch::ZERO, usize::MAX)?;
        }
        let (own, from) = (ChangeLog::new(&self.scope, None), self.segments.moved_before(key));
        let records = own.records(&self.overlay, from.max(self.state.collected));
        for (record, changes) in records.collect::<Result<Vec<_>, _>>()? {
            let (moved, kept): (Vec<_>, Vec<_>) =
                changes.into_iter().partition(|it| child.range.contains(&it.key));
            if !moved.is_empty() {
                own.delete(record, &mut self.overlay);
                own.put(&kept, &mut self.overlay);
                ChangeLog::new(child, None).put(&moved, &mut self.overlay);
            }
        }
        if self.segments != Segments::default() {
            let mut list: Vec<_> =
                self.segments.list.extract_if(.., |it| it.keys.start >= key).collect();
            list.retain(|_| !injected_bug!(SegmentsNotSplit));
            Segments { list, moving: None }.store(child, &mut self.overlay);
            self.segments.moving = None;
            self.segments.store(&self.scope, &mut self.overlay);
        }
        Ok(())
    }

    /// Takes over the changes of a shard that is merged into this one: its segments, and its own
    /// records as one more.
    pub(crate) fn absorb_segments(&mut self, right: &StateMachine) -> Result<(), MachineError> {
        let (own, keys) = (ChangeLog::new(&right.scope, None), right.scope.range.clone());
        let collected = right.segments.moved_before(&keys.start).max(right.state.collected);
        let records = own.records(&self.overlay, collected).collect::<Result<Vec<_>, _>>()?;
        self.segments.list.extend_from_slice(&right.segments.list);
        if let Some(last) = records.last().and_then(|(_, changes)| changes.last()) {
            let segment =
                Segment { id: self.counters.next_serial(), keys, collected, last: last.revision };
            for (record, changes) in records {
                own.delete(record, &mut self.overlay);
                ChangeLog::new(&self.scope, Some(&segment)).put(&changes, &mut self.overlay);
            }
            self.segments.list.push(segment);
        }
        self.segments.moving = None;
        self.segments.store(&self.scope, &mut self.overlay);
        Ok(())
    }
}

impl StateMachine {
    /// Whether the split or merge that `epoch` has ordered would move few change records.
    #[must_use]
    pub fn has_moved_changes(&self, key: &Bytes, epoch: Epoch) -> bool {
        self.segments
            .moving
            .as_ref()
            .is_some_and(|it| it.is_done && it.key == key && it.epoch == epoch)
    }

    /// The changes from a position on, in the order of their positions. After a merge two changes
    /// may have the same one. Segments without any of `keys` are left out.
    pub(crate) fn changes_from<'a>(
        &'a self,
        reads: &'a dyn Reads,
        from: Position,
        has_keys: impl Fn(&KeyRange) -> bool,
    ) -> impl Iterator<Item = Result<Change, MachineError>> {
        let segments =
            self.segments.list.iter().filter(|it| it.last >= from.0 && has_keys(&it.keys));
        let logs = segments.map(Some).chain([None]).map(|it| ChangeLog::new(&self.scope, it));
        let mut logs: Vec<_> = logs.map(|log| log.changes(reads, from).peekable()).collect();
        std::iter::from_fn(move || {
            // An error sorts first.
            let heads = logs
                .iter_mut()
                .filter_map(|it| Some((it.peek()?.as_ref().ok().map(Change::position), it)));
            heads.min_by_key(|(position, _)| *position)?.1.next()
        })
    }
}
