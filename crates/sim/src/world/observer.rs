//! Passes the nodes' messages, writes and states to the online checkers.

use atoll_base::{Entry, EntryKind, LogIndex, NodeId, ShardId, Term, Timestamp};
use atoll_cluster::catalog::Record;
use atoll_cluster::{Catalog, Protocol};
use atoll_node::{LogWrite, Output};
use atoll_raft::{Body, InSyncRecord, Message};
use atoll_replica::{PeerBody, PeerMessage};
use atoll_state_machine::{Event, EventKind};
use atoll_storage::{LogRecord, Recovered, StartReason, StoredLogLoss};

use super::leaderless_observer::LeaderlessObserver;
use crate::check::Violation;
use crate::check::bounds::Bounds;
use crate::check::cut::Cuts;
use crate::check::election::Elections;
use crate::check::in_sync::InSyncSets;
use crate::check::logs::{Kept, Logs, Stage};
use crate::check::machines::Machines;
use crate::check::placement::Placement;
use crate::moment::{FaultTriggers, Moment};

/// All observers, and the first violation that any of them found.
#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) elections: Elections,
    pub(crate) logs: Logs,
    in_sync: InSyncSets,
    placement: Placement,
    pub(crate) machines: Machines,
    pub(crate) bounds: Bounds,
    pub(crate) cuts: Cuts,
    pub(crate) leaderless: LeaderlessObserver,
    /// The newest catalog that any replica has applied.
    pub(super) catalog: Catalog,
    /// The node that the catalog has just removed from the leaderless shard.
    pub(super) leaderless_removal: Option<NodeId>,
    pub(crate) triggers: FaultTriggers,
    violation: Option<Violation>,
}

impl Observer {
    /// Keeps the first violation.
    pub(crate) fn note(&mut self, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.violation.get_or_insert(violation);
        }
    }

    /// Adds a violation found elsewhere.
    pub(crate) fn report(&mut self, checker: &'static str, what: impl Into<String>) {
        self.note(Err(Violation::new(checker, what)));
    }

    pub(crate) fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Checks the output of a lane of `node`.
    pub(crate) fn output(&mut self, node: NodeId, wall: Timestamp, output: &Output) {
        output.catalog.iter().for_each(|event| self.catalog_changed(event));
        let known = self.catalog.revision();
        let changes = output.catalog.chunk_by(|a, b| a.revision == b.revision);
        changes.filter(|events| events[0].revision > known).for_each(|it| self.follow_catalog(it));
        if let Some(write) = &output.write {
            self.records(Stage::Issued, node, write);
        }
        for message in output.messages.values().flatten() {
            self.message(node, message);
        }
        let result = self.leaderless.on_turn(node, wall, &output.answers);
        self.note(result);
    }

    /// A log write of `node` is durable, so the messages that waited for it are sent.
    pub(crate) fn durable(&mut self, node: NodeId, write: &LogWrite) {
        self.records(Stage::Durable, node, write);
        for message in write.after.values().flatten() {
            self.message(node, message);
        }
    }

    /// `node` restarted with these logs. After damage it may have lost whole shards.
    pub(crate) fn recovered(&mut self, node: NodeId, is_damaged: bool, recovered: &Recovered) {
        let present = recovered.shards.keys().copied().collect();
        if is_damaged {
            for shard in self.logs.absent(node, &present) {
                self.damaged(node, shard, LogIndex(1), &[]);
            }
        } else {
            match self.logs.present(node, &present) {
                Ok(gone) => gone.into_iter().for_each(|shard| self.gone(node, shard)),
                Err(violation) => self.note(Err(violation)),
            }
        }
        let leaderless = self.leaderless.shard;
        let log = leaderless.and_then(|shard| recovered.shards.get(&shard));
        if is_damaged && log.map_or(recovered.unexplained.is_some(), |it| it.damaged.is_some()) {
            self.leaderless.lost_updates(node);
        }
        for (shard, it) in recovered.shards.iter().filter(|(id, _)| Some(**id) != leaderless) {
            let (first, last) = (it.log.first_index(), it.log.last_index());
            let mut entries = Vec::new();
            let read = match last < first {
                true => Ok(()),
                false => it.log.entries(first, last.next(), usize::MAX, &mut entries),
            };
            match read {
                Ok(()) if it.damaged.is_some() => self.damaged(node, *shard, first, &entries),
                Ok(()) => {
                    let result = self.logs.recovered(node, *shard, first, &entries);
                    self.note(result);
                }
                Err(error) => self.report(
                    "log durability",
                    format!("node {node} shard {shard}: recovered log can't be read: {error}"),
                ),
            }
        }
    }

    /// `node` restarted with a damaged log of `shard` that has these entries left.
    fn damaged(&mut self, node: NodeId, shard: ShardId, first: LogIndex, entries: &[Entry]) {
        self.logs.damaged(node, shard, first, entries);
        self.in_sync.damaged(shard, node);
        self.elections.forgot(shard, node);
    }

    /// Applies the events of one transaction.
    fn follow_catalog(&mut self, events: &[Event]) {
        let before = self.catalog.clone();
        let changed: Vec<_> = events.iter().flat_map(|event| self.catalog.apply(event)).collect();
        for shard in changed.iter().flatten().filter(|it| it.protocol == Protocol::Leaderless) {
            if self.leaderless.shard.replace(shard.shard).is_some() {
                self.leaderless.count("changes of members");
            }
            let mut members = before
                .live_shard(shard.shard)
                .into_iter()
                .flat_map(|it| &it.members)
                .map(|m| m.node);
            self.leaderless_removal = members.find(|node| shard.role_of(*node).is_none());
        }
        let result = self.placement.observe(&before, &self.catalog);
        self.note(result);
    }

    fn catalog_changed(&mut self, event: &Event) {
        let EventKind::Put(put) = &event.kind else { return };
        if let Ok(Some(Record::InSync(shard, record))) = Record::decode(&event.key, &put.value) {
            self.logs.mark_primary_backup(shard);
            let record = InSyncRecord { revision: event.revision, ..record };
            let result = self.in_sync.recorded(shard, record);
            self.note(result.and_then(|()| self.in_sync.check(shard, &self.logs)));
        }
    }

    fn gone(&mut self, node: NodeId, shard: ShardId) {
        self.elections.forgot(shard, node);
        self.machines.removed(shard, node);
    }

    fn records(&mut self, stage: Stage, node: NodeId, write: &LogWrite) {
        for record in &write.batch.records {
            if stage == Stage::Issued
                && let Some(moment) = moment_of(record)
            {
                self.triggers.came(moment, node);
            }
            let result = match record {
                _ if Some(record.shard()) == self.leaderless.shard => match stage {
                    Stage::Issued => self.leaderless.on_record(node, record),
                    Stage::Durable => Ok(()),
                },
                LogRecord::Entry { shard, entry } => self.logs.append(stage, node, *shard, entry),
                LogRecord::HardState { shard, state } if stage == Stage::Durable => {
                    // Its term and vote are lost. The votes that it sent are still checked.
                    if state.log_loss == StoredLogLoss::Votes {
                        self.elections.forgot(*shard, node);
                    }
                    if state.log_loss == StoredLogLoss::Entries {
                        self.in_sync.damaged(*shard, node);
                    }
                    self.elections.promised(*shard, node, state.term, state.vote)
                }
                LogRecord::LogStart { shard, first, reason, .. } => {
                    let kept = match reason {
                        StartReason::Cut | StartReason::Damaged => Kept::Suffix,
                        StartReason::Snapshot => Kept::Nothing,
                    };
                    self.logs.start(stage, node, *shard, *first, kept);
                    if stage == Stage::Durable && kept == Kept::Nothing {
                        self.cuts.is_settled(node, *shard);
                    }
                    Ok(())
                }
                LogRecord::ShardRemoved { shard } => {
                    self.logs.remove(stage, node, *shard);
                    match stage {
                        Stage::Issued => self.cuts.leaves(node, *shard),
                        Stage::Durable => {
                            self.cuts.is_settled(node, *shard);
                            self.gone(node, *shard);
                        }
                    }
                    Ok(())
                }
                LogRecord::HardState { .. } => Ok(()),
            };
            self.note(result);
        }
    }

    fn message(&mut self, node: NodeId, message: &PeerMessage) {
        if let PeerBody::Leaderless(message) = &message.body {
            return self.leaderless.on_message(node, message);
        }
        let PeerBody::Raft(Message { from, to, term, body }) = &message.body else { return };
        if *from != node {
            self.report("forged sender", format!("node {node} sends as node {from}: {body:?}"));
        }
        let commit = match body {
            Body::Append { commit, .. } | Body::Heartbeat { commit, .. } => Some(*commit),
            Body::Snapshot { .. } => {
                self.triggers.came(Moment::Announce, node);
                None
            }
            Body::TimeoutNow => None,
            Body::VoteReply { ballot } if ballot.is_yes() => {
                self.triggers.came(Moment::Vote, node);
                let result = self.elections.voted(message.shard, node, *term, *to);
                self.note(result);
                if self.logs.is_blank(node, message.shard) {
                    let shard = message.shard;
                    let what = format!(
                        "shard {shard} term {term}: node {node}, which deleted its replica, votes \
                         for node {to} without a log"
                    );
                    self.report("election safety", what);
                }
                return;
            }
            // A candidate votes for itself, durably before it asks others.
            Body::Vote { .. } => {
                let result = self.elections.voted(message.shard, node, *term, node);
                return self.note(result);
            }
            _ => return,
        };
        self.leads(message.shard, *term, node);
        if let Some(commit) = commit {
            let result = self.logs.committed(node, message.shard, *term, commit);
            self.note(result);
            self.note(self.in_sync.check(message.shard, &self.logs));
        }
    }

    fn leads(&mut self, shard: ShardId, term: Term, node: NodeId) {
        let result = self.in_sync.led(shard, term, node);
        self.note(result);
        match self.elections.led(shard, term, node) {
            Ok(true) => {
                self.triggers.came(Moment::Lead, node);
                let result = self.logs.led(node, shard, term);
                self.note(result);
            }
            Ok(false) => {}
            Err(violation) => self.note(Err(violation)),
        }
    }

    pub(crate) fn crashed(&mut self, node: NodeId) {
        self.logs.crashed(node);
        self.in_sync.crashed(node);
        self.machines.crashed(node);
        self.leaderless.crashed(node);
    }
}

/// The trigger event for a write of this record, if any.
fn moment_of(record: &LogRecord) -> Option<Moment> {
    match record {
        LogRecord::Entry { entry, .. } if entry.kind == EntryKind::Membership => {
            Some(Moment::Change)
        }
        LogRecord::LogStart { reason: StartReason::Snapshot, .. } => Some(Moment::Install),
        LogRecord::ShardRemoved { .. } => Some(Moment::Removal),
        _ => None,
    }
}
