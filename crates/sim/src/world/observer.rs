//! Passes the nodes' messages, writes and states to the online checkers.

use std::collections::BTreeSet;

use atoll_api::{Event, EventKind};
use atoll_base::{Entry, EntryKind, LogIndex, NodeId, ShardId, Term, Timestamp, cov_mark};
use atoll_cluster::catalog::Record;
use atoll_cluster::{Catalog, Descriptor, Protocol};
use atoll_node::{LogWrite, Output};
use atoll_raft::{Body, InSyncRecord, Message};
use atoll_replica::{PeerBody, PeerMessage};
use atoll_storage::{LogRecord, Recovered, StartReason, StoredLogLoss};

use super::leaderless_observer::LeaderlessObserver;
use crate::check::availability::Availability;
use crate::check::bounds::Bounds;
use crate::check::cut::Cuts;
use crate::check::election::Elections;
use crate::check::in_sync::InSyncSets;
use crate::check::logs::{Kept, Logs, Stage};
use crate::check::machines::Machines;
use crate::check::placement::Placement;
use crate::check::regions::Expectations;
use crate::check::{Violation, formats, require};
use crate::moment::{FaultTriggers, Moment};

/// All observers.
#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) elections: Elections,
    pub(crate) logs: Logs,
    in_sync: InSyncSets,
    placement: Placement,
    /// The terms in which each replica voted while it had a log. The replica may be deleted before
    /// those votes are durable and can be sent.
    votes_with_log: BTreeSet<(ShardId, NodeId, Term)>,
    pub(super) availability: Availability,
    pub(super) expectations: Expectations,
    pub(crate) machines: Machines,
    pub(crate) bounds: Bounds,
    pub(crate) cuts: Cuts,
    pub(crate) leaderless: LeaderlessObserver,
    /// The newest catalog that any replica has applied.
    pub(super) catalog: Catalog,
    /// Whether the cluster begins at the format of the previous release.
    pub(super) has_upgrade: bool,
    /// The node that the catalog has just removed from the leaderless shard.
    pub(super) leaderless_removal: Option<NodeId>,
    /// The node that has just installed a snapshot.
    pub(super) install: Option<NodeId>,
    /// The node that the catalog has just added to a shard.
    pub(super) addition: Option<NodeId>,
    /// The replicas whose deletion has just begun.
    pub(super) deletions: Vec<(ShardId, NodeId)>,
    /// The replicas that have just given up their votes, as after a loss of their log.
    pub(super) lost_votes: Vec<(ShardId, NodeId)>,
    pub(crate) triggers: FaultTriggers,
    /// Set in a scene, which goes on after a violation: the first one of each checker.
    pub(crate) findings: Option<Vec<Violation>>,
}

impl Observer {
    /// Checks the output of a lane of `node`.
    pub(crate) fn output(
        &mut self,
        node: NodeId,
        wall: Timestamp,
        output: &Output,
    ) -> Result<(), Violation> {
        self.check_output(node, wall, output).or_else(|it| self.keep_or_return(it))
    }

    /// Returns a violation, unless the run is a scene.
    fn keep_or_return(&mut self, violation: Violation) -> Result<(), Violation> {
        if self.findings.is_none() {
            return Err(violation);
        }
        self.keep_finding(violation);
        Ok(())
    }

    pub(super) fn keep_finding(&mut self, violation: Violation) {
        let findings = self.findings.get_or_insert_default();
        if findings.iter().all(|it| it.checker != violation.checker) {
            findings.push(violation);
        }
    }

    fn check_output(
        &mut self,
        node: NodeId,
        wall: Timestamp,
        output: &Output,
    ) -> Result<(), Violation> {
        output.catalog.iter().try_for_each(|event| self.catalog_changed(event))?;
        let known = self.catalog.revision();
        let changes = output.catalog.chunk_by(|a, b| a.revision == b.revision);
        changes.filter(|it| it[0].revision > known).try_for_each(|it| self.follow_catalog(it))?;
        output.write.iter().try_for_each(|write| self.records(Stage::Issued, node, write))?;
        output.messages.values().flatten().try_for_each(|message| self.message(node, message))?;
        self.leaderless.on_turn(node, wall, &output.answers)
    }

    /// A log write of `node` is durable, so the messages that waited for it are sent.
    pub(crate) fn durable(&mut self, node: NodeId, write: &LogWrite) -> Result<(), Violation> {
        self.records(Stage::Durable, node, write)?;
        let checked = write.after.values().flatten().try_for_each(|it| self.message(node, it));
        checked.or_else(|it| self.keep_or_return(it))
    }

    /// `node` restarted with these logs. After damage it may have lost whole shards.
    pub(crate) fn recovered(
        &mut self,
        node: NodeId,
        is_damaged: bool,
        recovered: &Recovered,
    ) -> Result<(), Violation> {
        let present = recovered.shards.keys().copied().collect();
        if is_damaged {
            for shard in self.logs.absent(node, &present) {
                self.damaged(node, shard, LogIndex(1), &[]);
            }
        } else {
            self.logs.present(node, &present)?.into_iter().for_each(|shard| self.gone(node, shard));
        }
        let leaderless = self.leaderless.shard;
        let log = leaderless.and_then(|shard| recovered.shards.get(&shard));
        if is_damaged && log.map_or(recovered.unexplained.is_some(), |it| it.damaged.is_some()) {
            self.leaderless.lost_updates(node);
        }
        for (shard, it) in recovered.shards.iter().filter(|(id, _)| Some(**id) != leaderless) {
            let (first, last) = (it.log.first_index(), it.log.last_index());
            let mut entries = Vec::new();
            if first <= last {
                it.log.entries(first, last.next(), usize::MAX, &mut entries).map_err(|error| {
                    let what = format!("node {node} shard {shard}: recovered log can't be read");
                    Violation::new("log durability", format!("{what}: {error}"))
                })?;
            }
            match it.damaged {
                Some(_) if is_damaged => self.damaged(node, *shard, first, &entries),
                Some(_) => {
                    let what =
                        format!("node {node} shard {shard}: a log on a sound disk is damaged");
                    return Err(Violation::new("log durability", what));
                }
                None => self.logs.recovered(node, *shard, first, &entries)?,
            }
        }
        Ok(())
    }

    /// `node` restarted with a damaged log of `shard` that has these entries left.
    fn damaged(&mut self, node: NodeId, shard: ShardId, first: LogIndex, entries: &[Entry]) {
        self.logs.damaged(node, shard, first, entries);
        self.in_sync.damaged(shard, node);
        // Allowed by docs/design/membership.md: "A replica whose log is damaged may have lost a vote"
        cov_mark!("exempt: a damaged replica forgets its votes");
        self.elections.forgot(shard, node);
    }

    /// Applies the events of one transaction.
    fn follow_catalog(&mut self, events: &[Event]) -> Result<(), Violation> {
        let before = self.catalog.clone();
        let changed: Result<Vec<_>, _> = events.iter().map(|it| self.catalog.apply(it)).collect();
        let changed = changed.map_err(|error| Violation::new("catalog", error.to_string()))?;
        for shard in changed.iter().flatten().filter(|it| it.protocol == Protocol::Leaderless) {
            if self.leaderless.shard.replace(shard.shard).is_some() {
                self.leaderless.count("changes of members");
            }
            let members = before.live_shard(shard.shard).into_iter().flat_map(|it| &it.members);
            let mut nodes = members.map(|member| member.node);
            self.leaderless_removal = nodes.find(|node| shard.role_of(*node).is_none());
        }
        for new in changed.iter().flatten() {
            if new.dropped {
                self.logs.mark_dropped(new.shard);
            } else if before.shard(new.shard).is_none() {
                self.logs.created(new.shard, new.members.iter().map(|it| (it.node, it.role)));
            }
            if let Some(old) = before.live_shard(new.shard) {
                let mut nodes = new.members.iter().map(|member| member.node);
                self.addition = nodes.find(|it| old.role_of(*it).is_none()).or(self.addition);
            }
            if let Some(node) = before.live_shard(new.shard).and_then(|old| needed_voter(old, new))
            {
                self.triggers.came(Moment::Describe, node);
            }
        }
        self.placement.observe(&before, &self.catalog)
    }

    fn catalog_changed(&mut self, event: &Event) -> Result<(), Violation> {
        let EventKind::Put(put) = &event.kind else { return Ok(()) };
        let Ok(Some(Record::InSync(shard, record))) = Record::decode(&event.key, &put.value) else {
            return Ok(());
        };
        self.logs.mark_primary_backup(shard);
        self.in_sync.recorded(shard, InSyncRecord { revision: event.revision, ..record })?;
        self.in_sync.check(shard, &self.logs)
    }

    fn gone(&mut self, node: NodeId, shard: ShardId) {
        self.elections.forgot(shard, node);
        self.machines.removed(shard, node);
    }

    fn records(&mut self, stage: Stage, node: NodeId, write: &LogWrite) -> Result<(), Violation> {
        for record in &write.batch.records {
            if stage == Stage::Issued
                && let Some(moment) = moment_of(record)
            {
                self.triggers.came(moment, node);
                self.install = self.install.or((moment == Moment::Install).then_some(node));
            }
            if stage == Stage::Issued {
                self.check_format(record)?;
            }
            match record {
                _ if Some(record.shard()) == self.leaderless.shard => match stage {
                    Stage::Issued => self.leaderless.on_record(node, record)?,
                    Stage::Durable => {}
                },
                LogRecord::Entry { shard, entry } => {
                    self.logs.append(stage, node, *shard, entry)?
                }
                LogRecord::HardState { shard, state } if stage == Stage::Durable => {
                    // Its term and vote are lost. The votes that it sent are still checked.
                    if state.log_loss == StoredLogLoss::Votes {
                        self.elections.forgot(*shard, node);
                    }
                    if state.log_loss == StoredLogLoss::Entries {
                        self.in_sync.damaged(*shard, node);
                    }
                    self.elections.promised(*shard, node, state.term, state.vote)?;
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
                }
                LogRecord::ShardRemoved { shard } => {
                    self.logs.remove(stage, node, *shard);
                    match stage {
                        Stage::Issued => {
                            self.cuts.leaves(node, *shard);
                            self.deletions.push((*shard, node));
                        }
                        Stage::Durable => {
                            self.cuts.is_settled(node, *shard);
                            self.gone(node, *shard);
                        }
                    }
                }
                LogRecord::HardState { shard, state } => {
                    if state.log_loss != StoredLogLoss::None {
                        // Allowed by docs/design/membership.md: "That snapshot may be older than the state that it has discarded"
                        cov_mark!("exempt: a damaged replica may return with an older state");
                        self.machines.removed(*shard, node);
                        self.lost_votes.push((*shard, node));
                    }
                    if state.vote.is_some() && !self.logs.is_blank(node, *shard) {
                        self.votes_with_log.insert((*shard, node, state.term));
                    }
                    self.logs.at_term(node, *shard, state.term)
                }
            }
        }
        Ok(())
    }

    fn check_format(&self, record: &LogRecord) -> Result<(), Violation> {
        match record {
            LogRecord::Entry { entry, .. } if self.has_upgrade => {
                formats::check(entry, self.catalog.format())
            }
            _ => Ok(()),
        }
    }

    fn message(&mut self, node: NodeId, message: &PeerMessage) -> Result<(), Violation> {
        if let PeerBody::Leaderless(body) = &message.body {
            self.leaderless.on_message(node, message.epoch, body)?;
        }
        let PeerBody::Raft(Message { from, to, term, body }) = &message.body else { return Ok(()) };
        let (shard, term) = (message.shard, *term);
        let forged = || format!("node {node} sends as node {from}: {body:?}");
        require(*from == node, "forged sender", forged)?;
        match body {
            Body::Append { commit, .. } | Body::Heartbeat { commit, .. } => {
                self.availability.on_append(shard, (term, message.epoch));
                self.leads(shard, term, node)?;
                self.logs.committed(node, shard, term, *commit)?;
                self.in_sync.check(shard, &self.logs)
            }
            Body::Snapshot { .. } => {
                self.triggers.came(Moment::Announce, node);
                self.leads(shard, term, node)
            }
            Body::TimeoutNow => self.leads(shard, term, node),
            Body::VoteReply { ballot } if ballot.is_yes() => {
                self.triggers.came(Moment::Vote, node);
                self.elections.voted(shard, node, term, *to)?;
                let had_log = self.votes_with_log.contains(&(shard, node, term));
                require(had_log || !self.logs.is_blank(node, shard), "election safety", || {
                    format!(
                        "shard {shard} term {term}: node {node}, which deleted its replica, votes \
                         for node {to} without a log"
                    )
                })
            }
            // A candidate votes for itself, durably before it asks others.
            Body::Vote { .. } => self.elections.voted(shard, node, term, node),
            _ => Ok(()),
        }
    }

    fn leads(&mut self, shard: ShardId, term: Term, node: NodeId) -> Result<(), Violation> {
        self.in_sync.led(shard, term, node)?;
        if self.elections.led(shard, term, node)? {
            self.triggers.came(Moment::Lead, node);
            self.logs.led(node, shard, term)?;
        }
        Ok(())
    }

    pub(crate) fn crashed(&mut self, node: NodeId) {
        self.logs.crashed(node);
        self.in_sync.crashed(node);
        self.machines.crashed(node);
        self.leaderless.crashed(node);
    }
}

/// A voter on which a change of voters depends: the new one, or else the last one that stays.
fn needed_voter(old: &Descriptor, new: &Descriptor) -> Option<NodeId> {
    let voters = |it: &Descriptor| -> Vec<NodeId> {
        it.members.iter().filter(|m| m.role.votes()).map(|m| m.node).collect()
    };
    let (old, new) = (voters(old), voters(new));
    let added = new.iter().find(|node| !old.contains(node));
    added.or(new.last().filter(|_| new.len() < old.len())).copied()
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
