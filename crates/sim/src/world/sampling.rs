//! Shows the timeline, if the run has one, the state of the nodes after each step.

use atoll_base::{NodeId, Time};

use super::World;
use super::node::SimNode;
use crate::network::{Network, Place};

impl World {
    pub(super) fn sample_for_timeline(&mut self) {
        let now = self.fabric.now();
        let Some(timeline) = &mut self.fabric.timeline else { return };
        timeline.on_stamp(self.record.history.last_stamp());
        for node in &self.nodes {
            let condition = condition(node, &self.nodes, &self.fabric.network, now);
            let turns = node.running.as_ref().map(|_| node.turns);
            timeline.on_node(node.id, condition, turns, node.lanes().flat_map(|it| it.statuses()));
        }
    }
}

/// What keeps a node from talking to the others; empty if nothing does.
fn condition(node: &SimNode, all: &[SimNode], network: &Network, now: Time) -> String {
    if node.running.is_none() {
        return "down".to_owned();
    }
    if now < node.paused_until {
        return "paused".to_owned();
    }
    let is_cut = |from: NodeId, to: NodeId| network.is_cut(Place::Node(from), Place::Node(to));
    let others = all.iter().map(|it| it.id).filter(|id| *id != node.id);
    let cut = others.filter(|id| is_cut(node.id, *id) || is_cut(*id, node.id));
    let cut: Vec<_> = cut.map(|id| id.to_string()).collect();
    if cut.is_empty() { String::new() } else { format!("link cut to node {}", cut.join(", ")) }
}
