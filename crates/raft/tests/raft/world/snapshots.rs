//! Simulated snapshots: offered, then installed in two steps or aborted in between.

use atoll_base::NodeId;
use atoll_raft::{Input, LogLoss, RaftCore};

use super::mem_log::MemLog;
use super::{Health, Snapshot, World};

impl World {
    /// Takes and offers all requested snapshots.
    pub fn send_snapshots(&mut self) {
        for (leader, to) in self.wanted.clone() {
            self.offer_snapshot(leader, to, true);
        }
        self.wanted.clear();
    }

    /// Takes and offers one requested snapshot, or reports a failure.
    pub fn offer_snapshot(&mut self, leader: NodeId, to: NodeId, ok: bool) {
        let Some(at) = self.wanted.iter().rposition(|w| *w == (leader, to)) else { return };
        self.wanted.remove(at);
        let Some(snapshot) = self.take_snapshot(leader) else { return };
        let index = snapshot.index;
        let core = self.replicas[&leader].core.as_ref();
        let message = core.and_then(|c| c.snapshot_message(to, index));
        if let Some(message) = message.filter(|_| ok) {
            self.post(message);
        }
        self.step(leader, Input::SnapshotSent { to, index, ok });
    }

    /// A snapshot of what `node` has applied.
    pub fn take_snapshot(&mut self, node: NodeId) -> Option<Snapshot> {
        let replica = &self.replicas[&node];
        let core = replica.core.as_ref()?;
        let index = replica.applied;
        let (term, membership) = (core.term_at(index)?, core.membership_at(index)?.clone());
        let snapshot = Snapshot { index, term, membership, state: replica.state };
        self.snapshots.insert(index, snapshot.clone());
        Some(snapshot)
    }

    pub fn install_snapshots(&mut self) {
        for (node, _, snapshot) in std::mem::take(&mut self.offers) {
            self.install(node, snapshot);
        }
    }

    /// Installs an offered snapshot, if it is still wanted.
    pub fn install(&mut self, node: NodeId, snapshot: Snapshot) {
        self.begin_install(node, snapshot);
        self.finish_install(node);
    }

    /// Discards the old state, unless the snapshot is obsolete.
    pub fn begin_install(&mut self, node: NodeId, snapshot: Snapshot) {
        let replica = self.replicas.get_mut(&node).expect("a replica");
        let accepts = |c: &RaftCore| c.accepts_snapshot(snapshot.index, snapshot.term);
        if !replica.core.as_ref().is_some_and(accepts) {
            return;
        }
        replica.install = Some(snapshot);
        replica.state = 0;
        if replica.health == Health::Intact {
            replica.health = Health::NoState;
        }
        self.step(node, Input::InstallBegun);
    }

    /// Completes the installation.
    pub fn finish_install(&mut self, node: NodeId) {
        // Log writes are ordered, so pending ones complete first.
        self.write_done(node, usize::MAX);
        let replica = self.replicas.get_mut(&node).expect("a replica");
        let Some(snapshot) = replica.install.take() else { return };
        let Snapshot { index, term, membership, state } = snapshot;
        (replica.applied, replica.state) = (index, state);
        replica.persisted = (index, state);
        replica.health = Health::Intact;
        if replica.core.as_ref().is_some_and(|c| c.snapshot_replaces_log(index, term)) {
            replica.notices.clear();
            replica.disk = MemLog::after(index, term);
            replica.log = replica.disk.clone();
            replica.base = membership.clone();
        } else if replica.core.as_ref().is_some_and(|c| {
            let known = c.membership_at(index);
            c.accepts_snapshot(index, term) && known.is_some_and(|it| it.members.is_empty())
        }) {
            // A new member keeps its log, and learns the first configuration from the snapshot.
            replica.base = membership.clone();
        }
        self.step(node, Input::SnapshotInstalled { index, term, membership });
    }

    /// Aborts the installation.
    pub fn fail_install(&mut self, node: NodeId) {
        let replica = self.replicas.get_mut(&node).expect("a replica");
        if replica.install.take().is_none() {
            return;
        }
        match replica.health {
            Health::LogLost => self.step(node, Input::Damaged(LogLoss::Entries)),
            _ => self.step(node, Input::StateLost),
        }
    }
}
