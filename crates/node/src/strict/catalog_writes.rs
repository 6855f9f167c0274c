//! Validates writes of the cluster's own keyspaces on their leader, before they are proposed.
//!
//! Whether a change of the catalog is valid depends on the state that it is applied to. So it waits
//! until the whole log is applied, and is then proposed before any other command. Followers check
//! nothing, so all builds apply the log alike.

use atoll_api::{KeyEnd, KeyValue, Op, RangeQuery, TxnOp};
use atoll_base::{Code, Failure, LogIndex, Retry, ShardId};
use atoll_cluster::catalog::check::{change_of, check_change, check_form};
use atoll_cluster::plan::in_sync;
use atoll_cluster::{Catalog, mapreduce};
use atoll_state_machine::StateMachine;
use atoll_storage::Engine;
use bytes::Bytes;

use super::replica::{Replica, ReplicaState};
use crate::turn::TurnContext;

impl Replica {
    /// The checks at admission, which need no stored records.
    pub(crate) fn check_against_catalog(&self, op: &Op, turn: &TurnContext) -> Result<(), Failure> {
        // A check of the format would refuse for good what the cluster allows already.
        turn.check_format_is_current()?;
        match self.shard() {
            ShardId::SYSTEM => check_form(op).and_then(|()| self.check_not_repeated(op)),
            _ if turn.jobs_keyspace == Some(self.descriptor.keyspace) => mapreduce::check_write(op),
            _ => Ok(()),
        }
    }

    /// Replicas repeat a request for an in-sync record until it is applied. If each repetition became
    /// an entry, a slow catalog would fall further and further behind, and no failover would end.
    fn check_not_repeated(&self, op: &Op) -> Result<(), Failure> {
        let is_in_log = |request| {
            self.in_sync_writes.iter().any(|(index, it)| it == request && self.awaits(*index))
        };
        if !in_sync::requests_of(op).is_some_and(|requests| requests.iter().all(is_in_log)) {
            return Ok(());
        }
        let text = "the same change of in-sync records is waiting for its commit";
        Err(Failure::new(Code::Overloaded, text).with_retry(Retry::Never))
    }

    /// Remembers the requests for in-sync records in a command that is about to be queued.
    pub(super) fn note_in_sync_write(&mut self, op: &Op) {
        let Some(requests) = in_sync::requests_of(op) else { return };
        let mut writes = std::mem::take(&mut self.in_sync_writes);
        writes.retain(|(index, it)| self.awaits(*index) && !requests.contains(it));
        let index = self.group.last_index().next();
        writes.extend(requests.iter().map(|it| (index, it.clone())));
        self.in_sync_writes = writes;
    }

    /// Whether the entry is yet to be applied. A command that was queued for it may have been refused.
    fn awaits(&self, index: LogIndex) -> bool {
        self.applied < index.min(self.group.last_index())
    }

    /// Whether a waiting write of the catalog can be validated now.
    pub(crate) fn can_validate(&self) -> bool {
        self.writes.next_unchecked().is_some_and(|op| {
            change_of(op).is_none()
                || self.applied == self.group.last_index() && !self.writes.has_unproposed()
        })
    }

    /// Queues or refuses the waiting writes of the catalog.
    pub(crate) fn validate_catalog_writes(&mut self, turn: &mut TurnContext) {
        let ReplicaState::Serving(state_machine) = &self.condition else { return };
        while self.can_validate() {
            let change = self.writes.next_unchecked().and_then(change_of);
            let known = &mut self.catalog;
            let checked =
                change.map_or(Ok(()), |txn| check(known, state_machine, &*turn.engine, txn));
            self.writes.on_checked(checked, turn);
        }
        // A failover must not wait for a queue of changes. Alone, these would starve that queue.
        if self.writes.has_unproposed() {
            self.writes.pass_unchecked(|op| change_of(op).is_none());
        }
    }
}

/// Reads the catalog only if `known` is not at the state machine's revision.
fn check(
    known: &mut Option<Box<Catalog>>,
    state_machine: &StateMachine,
    engine: &dyn Engine,
    txn: &TxnOp,
) -> Result<(), Failure> {
    // The loser of a conflict writes nothing.
    if txn.otherwise.is_empty() && !state_machine.check_compares(engine, &txn.compares)? {
        return Ok(());
    }
    let catalog = match known.take().filter(|it| it.revision() == state_machine.revision()) {
        Some(catalog) => catalog,
        None => {
            atoll_base::cov_mark!("a leader read the whole catalog to validate a change");
            let mut catalog = Box::new(Catalog::new());
            for kv in read_catalog(state_machine, engine)? {
                // Every view skips an unreadable record.
                let _ = catalog.put(&kv.key, &kv.value, kv.mod_revision);
            }
            catalog.advance(state_machine.revision());
            catalog
        }
    };
    let holds = |compares: &[_]| state_machine.check_compares(engine, compares);
    check_change(known.insert(catalog), txn, &holds)
}

/// All records of the catalog, from the state machine of shard 1.
pub(crate) fn read_catalog(
    state: &StateMachine,
    engine: &dyn Engine,
) -> Result<Vec<KeyValue>, Failure> {
    let (mut all, view, mut next) = (Vec::new(), engine.view(), Some(Bytes::new()));
    while let Some(start) = next {
        let page = state.range(view.as_ref(), &RangeQuery::new(start, KeyEnd::ToEnd))?;
        all.extend(page.kvs);
        next = page.more;
    }
    Ok(all)
}
