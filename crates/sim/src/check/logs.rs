//! Log matching, leader append-only, leader completeness, committed entries never change, and
//! commit only on what a quorum has made durable.
//!
//! Source: Raft paper, figure 3; thesis 3.5, 3.6, 10.2.1 (a leader counts itself only after its own
//! write). The checker keeps its own copy of every replica's log from the writes that nodes issue,
//! once as issued and once as durable, and compares the claims that nodes make with these copies.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Entry, EntryKind, LogIndex, NodeId, Role, ShardId, Term};
use atoll_raft::{Membership, quorum};

use super::Violation;

/// An entry's term and a hash of all its bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Mark {
    term: Term,
    hash: u64,
}

/// One replica's log as the checker knows it.
#[derive(Clone, Default, Debug)]
struct Copy {
    /// Earlier entries are compacted.
    first: LogIndex,
    entries: BTreeMap<LogIndex, Mark>,
    /// Compacted entries, which were committed. A sole voter compacts entries before any message
    /// reports their commit.
    cut: BTreeMap<LogIndex, Mark>,
    /// The first index after a snapshot installed since the node started.
    begun: Option<LogIndex>,
    /// Entries that overwrote others since the node started.
    replacing: BTreeSet<(LogIndex, Mark)>,
}

impl Copy {
    fn append(&mut self, index: LogIndex, mark: Mark) {
        if self.entries.get(&index).is_some_and(|old| *old != mark) {
            self.replacing.insert((index, mark));
        }
        while self.entries.last_key_value().is_some_and(|(last, _)| *last >= index) {
            self.entries.pop_last();
        }
        self.entries.insert(index, mark);
    }

    fn start(&mut self, first: LogIndex, kept: Kept) {
        match kept {
            Kept::Suffix => {
                while let Some(entry) = self.entries.first_entry().filter(|e| *e.key() < first) {
                    let (index, mark) = entry.remove_entry();
                    self.cut.insert(index, mark);
                }
            }
            Kept::Nothing => {
                self.entries.clear();
                self.begun = Some(first);
            }
        }
        self.first = first;
    }

    fn covers(&self, index: LogIndex, mark: Mark) -> bool {
        index < self.first || self.entries.get(&index) == Some(&mark)
    }
}

/// What a log keeps when its start moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kept {
    /// The entries from the new start on: the log was compacted.
    Suffix,
    /// Nothing: a snapshot took the log's place.
    Nothing,
}

/// Whether a write was only issued or has become durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// Handed to the log thread.
    Issued,
    /// Synced.
    Durable,
}

/// Every replica's log and everything known to be committed.
#[derive(Default, Debug)]
pub struct Logs {
    /// The initial configuration of each group.
    initial: BTreeMap<ShardId, Membership>,
    /// Every configuration that any log held.
    memberships: BTreeMap<ShardId, BTreeMap<(LogIndex, Term), Membership>>,
    copies: BTreeMap<(Stage, ShardId, NodeId), Copy>,
    /// The hash of the entry at `(shard, index, term)`, and the preceding term.
    known: BTreeMap<(ShardId, LogIndex, Term), (u64, Option<Term>)>,
    committed: BTreeMap<ShardId, BTreeMap<LogIndex, Mark>>,
    /// The term in which the entry was first reported as committed.
    committed_in: BTreeMap<(ShardId, LogIndex), Term>,
    leading: BTreeMap<(ShardId, NodeId), Term>,
    /// Shards whose commits are checked against their in-sync set instead of a quorum.
    primary_backup: BTreeSet<ShardId>,
    /// Shards that the catalog has dropped. A leader with a stale catalog counts deleted copies.
    dropped: BTreeSet<ShardId>,
    /// Replicas whose removal was handed to the log, and that may be gone after a crash.
    leaving: BTreeSet<(ShardId, NodeId)>,
    /// Deleted replicas.
    removed: BTreeSet<(ShardId, NodeId)>,
    /// Durable entries lost to damage, until the replica installs a snapshot. A leader that is
    /// unaware of the loss may still count them. The Raft core's random walk checks that other
    /// leaders don't.
    lost: BTreeMap<(ShardId, NodeId), Copy>,
}

impl Logs {
    /// These nodes vote in `shard`'s group from the start; without this, commits are not counted
    /// before the group's log holds a configuration.
    pub fn voters(&mut self, shard: ShardId, voters: impl IntoIterator<Item = NodeId>) {
        self.initial.insert(shard, Membership::of_voters(voters));
    }

    /// The catalog has created `shard` with these members.
    pub fn created(&mut self, shard: ShardId, members: impl Iterator<Item = (NodeId, Role)>) {
        let membership = || Membership { members: members.collect(), ..Membership::default() };
        self.initial.entry(shard).or_insert_with(membership);
    }

    /// The catalog has dropped `shard`, or merged it into another.
    pub fn mark_dropped(&mut self, shard: ShardId) {
        self.dropped.insert(shard);
    }

    /// `node` appends `entry` to its log of `shard`, truncating from its index on.
    ///
    /// # Errors
    /// When it differs from what another log holds at this index and term, or a leader overwrites
    /// its own log, or a committed entry is replaced.
    pub fn append(
        &mut self,
        stage: Stage,
        node: NodeId,
        shard: ShardId,
        entry: &Entry,
    ) -> Result<(), Violation> {
        let mark = self.mark(shard, entry);
        let copy = self.copies.entry((stage, shard, node)).or_default();
        let replaced = copy.entries.get(&entry.index).copied();
        let before = copy.entries.get(&entry.index.prev()).map(|mark| mark.term);
        copy.append(entry.index, mark);
        if stage == Stage::Durable {
            return Ok(());
        }
        if entry.kind == EntryKind::Membership
            && let Ok(membership) = Membership::decode(&entry.payload)
        {
            let place = (entry.index, entry.term);
            self.memberships.entry(shard).or_default().insert(place, membership);
        }
        let place = || format!("shard {shard} entry {} term {}", entry.index, entry.term);
        let known =
            self.known.entry((shard, entry.index, entry.term)).or_insert((mark.hash, before));
        known.1 = known.1.or(before);
        if known.0 != mark.hash || (before.is_some() && known.1 != before) {
            let what = format!(
                "{}: node {node} holds another entry than its peers, or another before it",
                place()
            );
            return Err(Violation::new("log matching", what));
        }
        if let Some(replaced) = replaced
            && replaced != mark
        {
            if self.leading.get(&(shard, node)).is_some_and(|term| *term == entry.term) {
                let what = format!(
                    "{}: leader {node} replaces its own entry of term {}",
                    place(),
                    replaced.term
                );
                return Err(Violation::new("leader append-only", what));
            }
            if self.committed_mark(shard, entry.index) == Some(replaced) {
                let what = format!(
                    "{}: node {node} replaces a committed entry of term {}",
                    place(),
                    replaced.term
                );
                return Err(Violation::new("committed entries stay", what));
            }
        }
        Ok(())
    }

    /// `node`'s log of `shard` starts at `first` from now on.
    pub fn start(
        &mut self,
        stage: Stage,
        node: NodeId,
        shard: ShardId,
        first: LogIndex,
        kept: Kept,
    ) {
        self.copies.entry((stage, shard, node)).or_default().start(first, kept);
        if stage == Stage::Durable && kept == Kept::Nothing {
            self.lost.remove(&(shard, node));
        }
    }

    /// `node` writes its term. A former leader may get its own entries back from a successor.
    pub fn at_term(&mut self, node: NodeId, shard: ShardId, term: Term) {
        if self.leading.get(&(shard, node)).is_some_and(|led| *led < term) {
            self.leading.remove(&(shard, node));
        }
    }

    /// `node` no longer has a replica of `shard`.
    pub fn remove(&mut self, stage: Stage, node: NodeId, shard: ShardId) {
        self.copies.remove(&(stage, shard, node));
        match stage {
            Stage::Issued => self.leaving.insert((shard, node)),
            Stage::Durable => {
                self.lost.remove(&(shard, node));
                self.removed.insert((shard, node))
            }
        };
    }

    /// True when `node` deleted its replica of `shard` and has no new log. It has lost what it
    /// acknowledged, so it must not vote before it has a snapshot.
    #[must_use]
    pub fn is_blank(&self, node: NodeId, shard: ShardId) -> bool {
        let copy = self.copies.get(&(Stage::Issued, shard, node));
        let is_empty = copy.is_none_or(|c| c.entries.is_empty() && c.first <= LogIndex(1));
        is_empty && self.removed.contains(&(shard, node)) && self.initial.contains_key(&shard)
    }

    /// `node` crashed: it no longer leads.
    pub fn crashed(&mut self, node: NodeId) {
        self.leading.retain(|(_, n), _| *n != node);
    }

    /// `node` restarted with this log of `shard`, which replaces the copy.
    ///
    /// # Errors
    /// When something that was durable is missing or changed.
    pub fn recovered(
        &mut self,
        node: NodeId,
        shard: ShardId,
        first: LogIndex,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        let entries = entries.iter().map(|e| (e.index, self.mark(shard, e))).collect();
        let now = Copy { first, entries, ..Copy::default() };
        let issued = self.copies.get(&(Stage::Issued, shard, node)).cloned().unwrap_or_default();
        let before = self.restart(node, shard, now.clone());
        if issued.begun == Some(first) && before.begun != issued.begun {
            // An unacknowledged log start after a snapshot survived and replaced the log.
            return Ok(());
        }
        // A suffix may have been replaced by a write that survived without being acknowledged.
        let replaced = now.entries.iter().find(|(index, mark)| {
            before.entries.get(index).is_some_and(|old| old != *mark)
                && issued.replacing.contains(&(**index, **mark))
        });
        let held = replaced.map_or(LogIndex(u64::MAX), |(index, _)| *index);
        for (index, mark) in before.entries.range(first..held).map(|(i, m)| (*i, *m)) {
            let found = now.entries.get(&index);
            if found != Some(&mark) {
                let what = format!(
                    "shard {shard} node {node}: durable entry {index} of term {} came back as {:?}",
                    mark.term,
                    found.map(|m| m.term)
                );
                return Err(Violation::new("log durability", what));
            }
        }
        Ok(())
    }

    /// `node` restarted with logs of these shards. Returns the shards whose removal reached the
    /// disk without being acknowledged.
    ///
    /// # Errors
    /// When a log that had entries is not there any more.
    pub fn present(
        &mut self,
        node: NodeId,
        shards: &BTreeSet<ShardId>,
    ) -> Result<Vec<ShardId>, Violation> {
        let durable = self.copies.iter().filter(|((stage, shard, n), _)| {
            *stage == Stage::Durable && *n == node && !shards.contains(shard)
        });
        let absent: Vec<(ShardId, bool)> =
            durable.map(|((_, shard, _), copy)| (*shard, copy.entries.is_empty())).collect();
        let mut gone = Vec::new();
        for (shard, is_empty) in absent {
            if !self.leaving.contains(&(shard, node)) && !is_empty {
                let what = format!("shard {shard} node {node}: the whole log is gone");
                return Err(Violation::new("log durability", what));
            }
            self.copies.remove(&(Stage::Durable, shard, node));
            self.copies.remove(&(Stage::Issued, shard, node));
            self.removed.insert((shard, node));
            gone.push(shard);
        }
        Ok(gone)
    }

    /// `node` restarted with a damaged log of `shard` that has these entries left.
    pub fn damaged(&mut self, node: NodeId, shard: ShardId, first: LogIndex, entries: &[Entry]) {
        let entries = entries.iter().map(|e| (e.index, self.mark(shard, e))).collect();
        let before = self.restart(node, shard, Copy { first, entries, ..Copy::default() });
        let lost = self.lost.entry((shard, node)).or_default();
        lost.entries.extend(before.entries);
    }

    /// The disk of `node` loses the entry at `index` without a trace.
    pub fn lose(&mut self, node: NodeId, shard: ShardId, index: LogIndex) {
        let copy = self.copies.entry((Stage::Durable, shard, node)).or_default();
        let lost = self.lost.entry((shard, node)).or_default();
        lost.entries.extend(copy.entries.remove_entry(&index));
    }

    /// Whether the durable log of `node` has the entry with this index and term.
    #[must_use]
    pub fn is_durable(
        &self,
        node: NodeId,
        shard: ShardId,
        (index, term): (LogIndex, Term),
    ) -> bool {
        let copy = self.copies.get(&(Stage::Durable, shard, node));
        copy.and_then(|copy| copy.entries.get(&index)).is_some_and(|mark| mark.term == term)
    }

    /// Replaces the copies by `now`, except compacted entries. Returns the previous durable copy.
    fn restart(&mut self, node: NodeId, shard: ShardId, mut now: Copy) -> Copy {
        let before = self.copies.insert((Stage::Durable, shard, node), now.clone());
        let issued = self.copies.remove(&(Stage::Issued, shard, node));
        now.cut = issued.unwrap_or_default().cut;
        self.copies.insert((Stage::Issued, shard, node), now);
        before.unwrap_or_default()
    }

    /// The shards outside `shards` for which `node` had a log that it did not remove.
    #[must_use]
    pub fn absent(&self, node: NodeId, shards: &BTreeSet<ShardId>) -> Vec<ShardId> {
        let had = self.copies.keys().filter(|(stage, shard, n)| {
            *stage == Stage::Durable
                && *n == node
                && !shards.contains(shard)
                && !self.leaving.contains(&(*shard, node))
        });
        had.map(|(_, shard, _)| *shard).collect()
    }

    /// `node` acts as the leader of `shard` in `term` for the first time.
    ///
    /// # Errors
    /// When a committed entry is missing in its log.
    pub fn led(&mut self, node: NodeId, shard: ShardId, term: Term) -> Result<(), Violation> {
        self.leading.insert((shard, node), term);
        let Some(committed) = self.committed.get(&shard) else { return Ok(()) };
        let copy = self.copies.entry((Stage::Issued, shard, node)).or_default();
        for (index, mark) in committed.range(copy.first..) {
            // A leader may be paused between its election and its first message. It need not have
            // entries that were committed in later terms, even if they were created earlier.
            let committed_in = self.committed_in.get(&(shard, *index)).copied();
            if committed_in.is_none_or(|t| t <= term) && !copy.covers(*index, *mark) {
                let what = format!(
                    "shard {shard} term {term}: leader {node} lacks committed entry {index} of \
                    term {}",
                    mark.term
                );
                return Err(Violation::new("leader completeness", what));
            }
        }
        Ok(())
    }

    /// `node`, leading `shard` in `term`, says that everything up to `index` is committed.
    ///
    /// # Errors
    /// When that contradicts an earlier commit or no quorum has made it durable.
    pub fn committed(
        &mut self,
        node: NodeId,
        shard: ShardId,
        term: Term,
        index: LogIndex,
    ) -> Result<(), Violation> {
        let known = self.committed.get(&shard).and_then(|c| c.last_key_value());
        let from = known.map_or(LogIndex(1), |(last, _)| last.next());
        for i in from.0..=index.0 {
            let i = LogIndex(i);
            let copy = self.copies.get(&(Stage::Issued, shard, node));
            let Some(mark) = copy.and_then(|copy| copy.entries.get(&i)).copied() else {
                if let Some(copy) = copy.filter(|copy| i < copy.first) {
                    if let Some(mark) = copy.cut.get(&i).copied() {
                        self.committed.entry(shard).or_default().insert(i, mark);
                        self.committed_in.insert((shard, i), term);
                    }
                    continue;
                }
                let what = format!(
                    "shard {shard} term {term}: leader {node} commits {index} without holding {i}"
                );
                return Err(Violation::new("commit rule", what));
            };
            self.check_quorum(node, shard, i, mark)?;
            self.committed_in.insert((shard, i), term);
            self.committed.entry(shard).or_default().insert(i, mark);
        }
        Ok(())
    }

    /// The configurations that the leader `node` may have used to commit `index`: the one in force
    /// at that index, and later ones in its log.
    fn counted_by(&self, node: NodeId, shard: ShardId, index: LogIndex) -> Vec<&Membership> {
        let copy = self.copies.get(&(Stage::Issued, shard, node));
        let held = |place: LogIndex, term: Term| {
            let mark = copy.and_then(|copy| copy.entries.get(&place).or(copy.cut.get(&place)));
            let mark = mark.copied().or_else(|| self.committed_mark(shard, place));
            mark.is_some_and(|mark| mark.term == term)
        };
        let mut all: Vec<&Membership> = self.initial.get(&shard).into_iter().collect();
        for ((place, term), membership) in self.memberships.get(&shard).into_iter().flatten() {
            if !held(*place, *term) {
                continue;
            }
            if *place <= index {
                all.clear();
            } else if all.is_empty() {
                // The configuration in force there is in no log: the operator created the shard.
                break;
            }
            all.push(membership);
        }
        all
    }

    fn check_quorum(
        &self,
        leader: NodeId,
        shard: ShardId,
        index: LogIndex,
        mark: Mark,
    ) -> Result<(), Violation> {
        let holds = |node: NodeId| {
            let copy = self.copies.get(&(Stage::Durable, shard, node));
            let lost = self.lost.get(&(shard, node));
            copy.is_some_and(|copy| copy.covers(index, mark))
                || lost.is_some_and(|lost| lost.entries.get(&index) == Some(&mark))
        };
        let counted = self.counted_by(leader, shard, index);
        if self.dropped.contains(&shard)
            || self.primary_backup.contains(&shard)
            || counted.is_empty()
            || counted.iter().any(|m| quorum::replicates(m, holds))
        {
            return Ok(());
        }
        let nodes = counted.iter().flat_map(|m| m.nodes()).collect::<BTreeSet<NodeId>>();
        let members = Vec::from_iter(nodes.iter().map(|node| node.0));
        let holders = Vec::from_iter(nodes.iter().filter(|node| holds(**node)).map(|node| node.0));
        let what = format!(
            "shard {shard} entry {index} term {} is called committed by node {leader}, but is \
             durable only on nodes {holders:?} of {members:?}",
            mark.term
        );
        Err(Violation::new("quorum durability", what))
    }

    /// `shard` commits by its in-sync set.
    pub fn mark_primary_backup(&mut self, shard: ShardId) {
        self.primary_backup.insert(shard);
    }

    /// The last committed entry of `shard`, if it is not durable on `node`.
    #[must_use]
    pub fn missing_commit(&self, node: NodeId, shard: ShardId) -> Option<LogIndex> {
        let (index, mark) = self.committed.get(&shard)?.last_key_value()?;
        let copy = self.copies.get(&(Stage::Durable, shard, node));
        let has = copy.is_some_and(|copy| copy.covers(*index, *mark));
        (!has && !self.dropped.contains(&shard)).then_some(*index)
    }

    /// The newest configuration known to be committed, with its index, unless the shard still has its
    /// first one.
    #[must_use]
    pub fn committed_membership(&self, shard: ShardId) -> Option<(LogIndex, &Membership)> {
        let mut all = self.memberships.get(&shard)?.iter().rev();
        all.find(|((index, term), _)| self.committed_term(shard, *index) == Some(*term))
            .map(|((index, _), membership)| (*index, membership))
    }

    /// The newest index known to be committed.
    #[must_use]
    pub fn last_committed(&self, shard: ShardId) -> LogIndex {
        let last = self.committed.get(&shard).and_then(|c| c.last_key_value());
        last.map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// The term of the entry at `index`, if that is known to be committed.
    #[must_use]
    pub fn committed_term(&self, shard: ShardId, index: LogIndex) -> Option<Term> {
        self.committed_mark(shard, index).map(|mark| mark.term)
    }

    /// Identifies an entry. A witness's entry without payload counts as the leader's original.
    fn mark(&self, shard: ShardId, entry: &Entry) -> Mark {
        let is_blank = entry.kind == EntryKind::Commands && entry.payload.is_empty();
        let whole = self.known.get(&(shard, entry.index, entry.term)).filter(|_| is_blank);
        Mark { term: entry.term, hash: whole.map_or_else(|| hash(entry), |(hash, _)| *hash) }
    }

    fn committed_mark(&self, shard: ShardId, index: LogIndex) -> Option<Mark> {
        self.committed.get(&shard)?.get(&index).copied()
    }
}

fn hash(entry: &Entry) -> u64 {
    let head = [entry.kind as u8, 0, 0, 0];
    let head = atoll_base::checksum::crc32c(&head);
    let whole = atoll_base::checksum::crc32c_append(head, &entry.payload);
    (u64::from(whole) << 32) | entry.payload.len() as u64
}

#[cfg(test)]
mod tests;
