//! A simulated node's view of the catalog, from its own replica of shard 1 or from other nodes.

use std::collections::BTreeMap;

use atoll_api::Event;
use atoll_base::{ClusterFormat, KeyspaceId, LaneId, NodeId, Revision, ShardId};
use atoll_cluster::{Catalog, Descriptor, ReplicaMember};
use atoll_node::Input;
use atoll_raft::Role;
use atoll_storage::Engine;

use super::node::SimNode;
use crate::fabric::{Fabric, Packet};
use crate::mix::Focus;
use crate::shell::Shell;

/// In a large cluster, the heartbeats for which a node polls the same peer.
const BEATS_PER_PEER: u64 = 10;
/// Heartbeats between two polls of a remote catalog.
const ASK_EVERY: u64 = 3;

impl SimNode {
    /// Shard 1's replica here has applied these changes.
    pub(super) fn follow_catalog(
        &mut self,
        events: Vec<Event>,
        fabric: &mut Fabric,
        shell: &mut Shell,
    ) {
        let Some(running) = self.running.as_mut().filter(|_| !events.is_empty()) else { return };
        // The view may already be newer, from a remote catalog.
        let known = running.view.revision();
        let mut changed: BTreeMap<ShardId, Descriptor> = BTreeMap::new();
        for event in events.iter().filter(|event| event.revision > known) {
            match running.view.apply(event) {
                Ok(descriptors) => changed.extend(descriptors.into_iter().map(|d| (d.shard, d))),
                Err(error) => fabric.trace_line(format_args!("n{} catalog: {error}", self.id)),
            }
        }
        if shell.has_catalog_watches {
            self.serve_catalog_watches(fabric, shell);
        }
        self.notify_lanes(known, changed.into_values().collect(), fabric, shell);
    }

    /// The leader of shard 1 sends its view to the nodes that are no voters of that shard.
    fn serve_catalog_watches(&self, fabric: &mut Fabric, shell: &Shell) {
        let leads = self.lanes().any(|lane| lane.leads(ShardId::SYSTEM));
        let Some(running) = self.running.as_ref().filter(|_| leads) else { return };
        let Some(system) = running.view.live_shard(ShardId::SYSTEM) else { return };
        for node in (1..=shell.shape.all_nodes() as u64).map(NodeId) {
            if node != self.id && system.role_of(node) != Some(Role::Voter) {
                fabric.send(self.id, node, Packet::Catalog(Box::new(running.view.clone())));
            }
        }
    }

    /// Shards that were split off here, and replicas that hold fewer keys now.
    pub(super) fn describe(&mut self, described: Vec<Descriptor>, fabric: &mut Fabric) {
        let Some(running) = self.running.as_ref().filter(|_| !described.is_empty()) else { return };
        let described = running.view.with_newer(described);
        self.give_all(|| Input::Catalog(described.clone()), fabric);
    }

    /// Passes on what has changed since the view had this revision.
    fn notify_lanes(
        &mut self,
        known: Revision,
        changed: Vec<Descriptor>,
        fabric: &mut Fabric,
        shell: &mut Shell,
    ) {
        let Some(running) = &self.running else { return };
        let (records, format) = (running.view.in_sync_since(known), running.view.format());
        if !records.is_empty() {
            fabric.trace_line(format_args!("n{} receives {records:?}", self.id));
            self.give_all(|| Input::InSync(records.clone()), fabric);
        }
        self.learn_format(format, fabric);
        if !changed.is_empty() {
            shell.on_descriptors(&changed);
            self.give_all(|| Input::Catalog(changed.clone()), fabric);
        }
    }

    /// Stores the format if it is newer, and passes it on.
    pub(super) fn learn_format(&mut self, format: ClusterFormat, fabric: &mut Fabric) {
        if self.running.is_some() && format > self.format {
            self.format = format;
            self.give_all(|| Input::Format(format), fabric);
        }
    }

    /// Polls a peer for a newer catalog if no local replica supplies it.
    pub(super) fn ask_catalog(&mut self, fabric: &mut Fabric, shell: &Shell) {
        let has_leader = self.lanes().any(|lane| lane.leader(ShardId::SYSTEM).is_some());
        let Some(running) = &mut self.running else { return };
        running.beats += 1;
        let me = self.id;
        let system = running.view.shard(ShardId::SYSTEM).map(|at| &at.record.descriptor);
        // A learner does not notice its removal or a lost leader; a witness has no catalog.
        let votes = |m: &ReplicaMember| m.node == me && m.role == Role::Voter;
        let is_voter = system.is_some_and(|d| d.members.iter().any(votes));
        let is_large = shell.mix.focus == Focus::Scale;
        if (has_leader && is_voter) || !is_large && !running.beats.is_multiple_of(ASK_EVERY) {
            return;
        }
        let mut peers: Vec<NodeId> = match is_large {
            // Through random peers, a change would take seconds to reach all.
            true => shell.members(ShardId::SYSTEM),
            false => (1..=shell.shape.all_nodes() as u64).map(NodeId).collect(),
        };
        peers.retain(|peer| *peer != me);
        if is_large && !peers.is_empty() {
            // Only the catalogs of one peer share memory, which makes them quick to compare.
            peers = vec![peers[(running.beats / BEATS_PER_PEER) as usize % peers.len()]];
        }
        let revision = running.view.revision();
        let is_informed = fabric.now() >= self.uninformed_until;
        if let Some(peer) = self.rng.pick(&peers).copied().filter(|_| is_informed) {
            fabric.send(me, peer, Packet::AskCatalog(revision));
        }
    }

    /// Handles a catalog request or response.
    pub(super) fn on_catalog_packet(
        &mut self,
        from: NodeId,
        packet: Packet,
        fabric: &mut Fabric,
        shell: &mut Shell,
    ) {
        let Some(running) = &mut self.running else { return };
        match packet {
            Packet::AskCatalog(known) if running.view.revision() > known => {
                let view = Box::new(running.view.clone());
                fabric.send(self.id, from, Packet::Catalog(view));
            }
            Packet::Catalog(catalog) if catalog.revision() > running.view.revision() => {
                let changed = catalog.changed_descriptors(&running.view).cloned().collect();
                let before = running.view.revision();
                running.view = Catalog::clone(&catalog);
                self.notify_lanes(before, changed, fabric, shell);
            }
            Packet::InSync(txn) => self.propose_in_sync(*txn, fabric),
            _ => {}
        }
    }

    /// A lane has released these keyspaces. Their data is deleted when all lanes have.
    pub(super) fn drop_keyspaces(&mut self, lane: LaneId, keyspaces: Vec<KeyspaceId>) {
        let lanes = self.lanes().count();
        let Some(running) = &mut self.running else { return };
        for keyspace in keyspaces {
            let reported = running.dropped.entry(keyspace).or_default();
            reported.insert(lane);
            if reported.len() == lanes {
                running.dropped.remove(&keyspace);
                self.engine.drop_keyspace(keyspace).expect("an engine in memory forgets");
            }
        }
    }
}
