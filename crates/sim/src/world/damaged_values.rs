//! Damaged values, and the rebuild of the engine with which a server repairs them.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{Feature, NodeId, Time, cov_mark};
use atoll_node::DamagedShards;
use atoll_node::records::salvage;

use super::{SimNode, World, index};
use crate::check::require;

const RESTART_TIME: Duration = Duration::from_millis(100);
/// A node asks its engine once a second whether the damage is still there.
const NOTICE_TIME: Duration = Duration::from_millis(1500);

impl World {
    /// Without an `end` the damage outlasts the faults. Only a repair or a write of the key ends it.
    pub(super) fn damage_values(&mut self, node: NodeId, end: Option<Time>) {
        if self.may_damage(node) && self.damaged_max > 0 {
            let it = &mut self.nodes[index(node)];
            let has_lasting_damage = it.damaged_shards.is_some() && it.read_errors_end.is_none();
            it.read_errors_end = end.filter(|_| !has_lasting_damage);
            // The values may be from before the upgrade, and compressed. Only a rebuild repairs those.
            if !self.shell.mix.first_format().has(Feature::UncompressedChecksums) {
                cov_mark!("values without a checksum were damaged");
                it.engine.forget_checksums();
            }
            it.damage_values();
        }
    }

    /// Lets the reads succeed again whose errors were a false alarm.
    pub(super) fn end_read_errors(&mut self) {
        let now = self.fabric.now();
        for node in &self.nodes {
            if node.read_errors_end.is_some_and(|end| end <= now) && node.damaged_shards.is_some() {
                cov_mark!("read errors of values passed");
                node.engine.repair_values();
            }
        }
    }

    /// Before all data is deleted, the only node of a cluster loses its large values for good.
    pub(super) fn damage_only_copies(&mut self) {
        if let [only] = &mut self.nodes[..]
            && only.damage_values()
        {
            cov_mark!("values without another copy were damaged");
        }
    }

    /// Restarts a node, with a new engine that has the replicas which can still be read.
    pub(super) fn rebuild_engine(&mut self, node: NodeId) {
        cov_mark!("a node rebuilt its engine because of a damaged value");
        self.fabric.trace_line(format_args!("n{node} rebuilds its engine"));
        let end = self.nodes[index(node)].read_errors_end;
        let is_needed = end.is_none_or(|end| self.fabric.now() < end.after(NOTICE_TIME));
        self.record.note(require(is_needed, "false alarm", || {
            format!("node {node} rebuilds its engine, although its read errors ended at {end:?}")
        }));
        self.power_off(node, RESTART_TIME);
        let it = &mut self.nodes[index(node)];
        let old = std::mem::take(&mut it.engine);
        let moved = salvage(&old, &it.engine, BTreeSet::new(), &|| {}, &|_, _, _| Ok(()));
        moved.expect("the replica records are intact");
        old.repair_values();
        it.lost_engine = Some(old);
        it.damaged_shards = None;
    }
}

impl SimNode {
    /// Returns whether it had any large value.
    fn damage_values(&mut self) -> bool {
        let has_damage = self.engine.damage_large_values();
        if has_damage {
            self.engine.hide_damage();
            self.damaged_shards.get_or_insert_with(DamagedShards::default);
        }
        has_damage
    }
}
