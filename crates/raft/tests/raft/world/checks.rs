//! Group-wide invariants, checked after every step.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Entry, EntryKind, LogIndex, NodeId, Term};
use atoll_raft::{Body, CoreRole, LogReader, Membership, Message, RaftCore, ReadContext, quorum};

use super::mem_log::MemLog;
use super::{Health, Replica};

/// A digest of `entry` on top of `state`.
pub fn digest(state: u64, entry: &Entry) -> u64 {
    let mut hash = state ^ 0xcbf2_9ce4_8422_2325;
    let fixed = [entry.index.0.to_le_bytes(), entry.term.0.to_le_bytes()];
    for byte in fixed.iter().flatten().chain(entry.payload.iter()) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash
}

/// A replica's start count, its log generation, and whether it awaits a rebuild.
type Generation = (u64, u64, bool);

/// One replica's acknowledgements.
#[derive(Default)]
struct Acked {
    terms: BTreeMap<LogIndex, Term>,
    /// Start count, term and index of the last acknowledgement.
    last: (u64, Term, LogIndex),
    /// Whether it was recovering from log loss at its last step.
    is_recovering: bool,
}

/// The history of all replicas.
#[derive(Default)]
pub struct Checks {
    leaders: BTreeMap<Term, NodeId>,
    /// (index, term) -> the term before and the entry's digest; no digest yet where only witnesses
    /// had it.
    entries: BTreeMap<(LogIndex, Term), (Term, Option<u64>)>,
    /// Committed: index -> term.
    committed: BTreeMap<LogIndex, Term>,
    /// Applied: index -> state.
    states: BTreeMap<LogIndex, u64>,
    /// Votes sent: (voter, term) -> candidate.
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// Generation, commit index and term of each core at its last step.
    seen: BTreeMap<NodeId, (Generation, LogIndex, Term)>,
    /// What each replica acknowledged: entries, and where the last acknowledgement ended.
    acked: BTreeMap<NodeId, Acked>,
    /// Pending reads, with the commit index at their start.
    reads: BTreeMap<ReadContext, (NodeId, LogIndex)>,
    pub reads_served: u64,
    pub witnesses: BTreeSet<NodeId>,
}

impl Acked {
    fn add(&mut self, replica: &Replica, term: Term, matched: LogIndex) {
        let (starts, last_term, last) = self.last;
        let goes_on = (starts, last_term) == (replica.starts, term);
        let mut at = if goes_on { last.next() } else { replica.disk.first_index() };
        while at <= matched {
            if let Ok(term) = replica.disk.term(at) {
                self.terms.insert(at, term);
            }
            at = at.next();
        }
        self.last = (replica.starts, term, if goes_on { matched.max(last) } else { matched });
    }
}

impl Checks {
    pub fn committed(&self) -> LogIndex {
        self.committed.keys().next_back().copied().unwrap_or_default()
    }

    /// RAFT-3: the same index and term mean the same entry after the same entry.
    pub fn on_entries(&mut self, node: NodeId, log: &MemLog, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let mut before = log.term(first.index.prev()).unwrap_or_default();
        let witness = self.witnesses.contains(&node);
        for entry in entries {
            let stripped = witness && entry.kind == EntryKind::Commands;
            let content = (!stripped).then(|| digest(0, entry));
            let key = (entry.index, entry.term);
            let known = self.entries.entry(key).or_insert((before, content));
            assert_eq!(known.0, before, "RAFT-3: term before {} on node {node}", entry.index);
            if content.is_some() && known.1.is_some() {
                assert_eq!(known.1, content, "RAFT-3: content of {} on node {node}", entry.index);
            }
            known.1 = known.1.or(content);
            before = entry.term;
        }
    }

    /// RAFT-1, RAFT-4, RAFT-5, RAFT-7 and what commits.
    pub fn on_step(&mut self, replicas: &BTreeMap<NodeId, Replica>, node: NodeId) {
        let replica = &replicas[&node];
        let Some(core) = &replica.core else { return };
        let (commit, term) = (core.commit(), core.term());
        let log_generation =
            (replica.starts, core.log_generation(), core.is_recovering() && core.is_damaged());
        let before = self.seen.insert(node, (log_generation, commit, term));
        let mut from = LogIndex::ZERO;
        if let Some((old_generation, old_commit, old_term)) = before {
            let is_restarted = old_generation.0 != log_generation.0;
            assert!(term >= old_term || is_restarted, "RAFT-7: the term of {node} fell");
            if log_generation == old_generation {
                assert!(commit >= old_commit, "RAFT-5: the commit index of {node} fell");
                from = old_commit;
            }
        }
        self.check_commit(replicas, core, from.max(core.first_index().prev()));
        self.check_recovery(replica, core);
        if core.role() == CoreRole::Leader {
            let expected = if core.is_interim() { Health::NoState } else { Health::Intact };
            assert_eq!(replica.health, expected, "T14: {node} leads without its state");
            let last = replica.log.get(core.last_index()).map(|entry| entry.kind);
            assert!(!core.is_interim() || last != Some(EntryKind::Commands), "T14: {node} serves");
            let first = *self.leaders.entry(term).or_insert(node);
            assert_eq!(first, node, "RAFT-1: two leaders in term {term}");
            let was_leader = before.is_some_and(|(_, _, t)| t == term) && first == node;
            if !was_leader || core.last_index() == core.commit().next() {
                self.check_complete(core, node);
            }
        }
    }

    /// RAFT-9: the current configuration is the last one in the log, or else the log's base.
    pub fn on_log(&self, replica: &Replica) {
        let Some(core) = &replica.core else { return };
        let node = core.id();
        let mut at = replica.log.last_index();
        while at >= replica.log.first_index() {
            let entry = replica.log.get(at).expect("between the first and the last one");
            if entry.kind == EntryKind::Membership {
                let held = Membership::decode(&entry.payload).expect("it was proposed");
                assert_eq!(core.membership_index(), at, "RAFT-9: {node} follows another entry");
                assert_eq!(core.membership(), &held, "RAFT-9: {node} follows other members");
                return;
            }
            at = at.prev();
        }
        let index = core.membership_index();
        assert!(index <= at, "RAFT-9: {node} follows {index}, its log holds no configuration");
        assert_eq!(core.membership(), &replica.base, "RAFT-9: {node} follows other members");
    }

    fn check_commit(
        &mut self,
        replicas: &BTreeMap<NodeId, Replica>,
        core: &RaftCore,
        from: LogIndex,
    ) {
        let (node, commit) = (core.id(), core.commit());
        let mut index = from.next();
        while index <= commit {
            let term = core.term_at(index).expect("committed is in the log");
            let known = self.committed.get(&index).copied();
            if let Some(known) = known {
                assert_eq!(known, term, "node {node} commits another entry at {index}");
            } else {
                self.check_durable(replicas, core, index, term);
                self.committed.insert(index, term);
            }
            index = index.next();
        }
    }

    /// A newly committed entry is durable on a majority (RAFT-8, R3, R4).
    fn check_durable(
        &self,
        replicas: &BTreeMap<NodeId, Replica>,
        core: &RaftCore,
        index: LogIndex,
        term: Term,
    ) {
        if core.role() != CoreRole::Leader {
            return;
        }
        let holds = |n: NodeId| {
            replicas.get(&n).is_some_and(|r| {
                // An acknowledgement may be in flight when its sender loses its log.
                // `check_recovery` and RAFT-4 cover that case.
                !r.has_intact_log()
                    || r.disk.first_index() > index
                    || r.disk.term(index).ok() == Some(term)
            })
        };
        // Either the configuration at that entry or the current one may have been counted.
        let at = core.membership_at(index.max(core.commit())).unwrap_or(core.membership());
        let durable = quorum::replicates(core.membership(), holds) || quorum::replicates(at, holds);
        assert!(
            durable,
            "RAFT-8: {index} of term {term} commits on {} without a quorum",
            core.id()
        );
    }

    /// T14: a replica that ends its log loss has every committed entry that it ever acknowledged.
    fn check_recovery(&mut self, replica: &Replica, core: &RaftCore) {
        let node = core.id();
        let Some(acked) = self.acked.get_mut(&node) else { return };
        let was = std::mem::replace(&mut acked.is_recovering, core.is_recovering());
        if !was || acked.is_recovering {
            return;
        }
        for (index, term) in acked.terms.range(replica.disk.first_index()..) {
            if self.committed.get(index) == Some(term) {
                let has = replica.disk.term(*index).ok();
                assert_eq!(has, Some(*term), "T14: {node} recovered without {index}");
            }
        }
    }

    /// RAFT-4: a leader has every committed entry.
    fn check_complete(&self, core: &RaftCore, node: NodeId) {
        for (index, term) in self.committed.range(core.first_index()..) {
            // Its own term's predecessors only: a stale leader may lack what later ones commit.
            if *term < core.term() || *index <= core.last_index() {
                let newer = self.leaders.keys().next_back().is_some_and(|t| *t > core.term());
                if newer {
                    return;
                }
                let has = core.term_at(*index);
                assert_eq!(has, Some(*term), "RAFT-4: leader {node} lacks committed {index}");
            }
        }
    }

    /// State machine safety: the same states everywhere.
    pub fn on_apply(&mut self, node: NodeId, entry: &Entry, state: u64) {
        if self.witnesses.contains(&node) {
            return;
        }
        let known = *self.states.entry(entry.index).or_insert(state);
        assert_eq!(known, state, "node {node} applied something else at {}", entry.index);
    }

    /// RAFT-7 and RAFT-8 for outgoing messages.
    pub fn on_send(&mut self, replicas: &BTreeMap<NodeId, Replica>, message: &Message) {
        let Message { from, to, term, body } = message;
        let disk = &replicas[from].disk;
        match body {
            Body::AppendReply { matched, log_generation } => {
                let durable = disk.last_index();
                assert!(
                    *matched <= durable,
                    "RAFT-8: {from} acknowledges {matched}, has {durable}"
                );
                let recorded = replicas[from].disk_hard.log_generation;
                assert!(
                    *log_generation <= recorded,
                    "RAFT-8: {from} uses generation {log_generation}, has {recorded}"
                );
                self.acked.entry(*from).or_default().add(&replicas[from], *term, *matched);
            }
            Body::VoteReply { ballot } if ballot.is_yes() => {
                let hard = replicas[from].disk_hard;
                assert!(
                    hard.term >= *term,
                    "RAFT-8: {from} votes in {term}, durable is {}",
                    hard.term
                );
                let first = *self.votes.entry((*from, *term)).or_insert(*to);
                assert_eq!(first, *to, "RAFT-7: {from} votes twice in term {term}");
            }
            _ => {}
        }
    }

    /// Records the lowest index that a new read may return.
    pub fn on_read(
        &mut self,
        replicas: &BTreeMap<NodeId, Replica>,
        node: NodeId,
        context: ReadContext,
    ) {
        let cores = replicas.values().filter_map(|r| r.core.as_ref());
        let committed = cores.map(RaftCore::commit).max().unwrap_or_default();
        self.reads.insert(context, (node, committed.max(self.committed())));
    }

    /// Linearizability: the read index covers all commits before the read started (R1, R2).
    pub fn on_read_served(&mut self, context: ReadContext, index: LogIndex) {
        if let Some((node, committed)) = self.reads.remove(&context) {
            assert!(
                index >= committed,
                "stale read {} on {node}: index {index}, committed was {committed}",
                context.0
            );
            self.reads_served += 1;
        }
    }

    pub fn forget_reads(&mut self, node: NodeId) {
        self.reads.retain(|_, (at, _)| *at != node);
    }
}
