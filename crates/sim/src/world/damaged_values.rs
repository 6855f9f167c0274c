//! Damaged values, and the rebuild of the engine with which a server repairs them.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{NodeId, cov_mark};
use atoll_node::DamagedShards;
use atoll_node::records::salvage;

use super::{SimNode, World, index};

const RESTART_TIME: Duration = Duration::from_millis(100);

impl World {
    /// The damage outlasts the faults. Only a rebuild or a write of the key ends it.
    pub(super) fn damage_values(&mut self, node: NodeId) {
        if self.may_damage(node) && self.damaged_max > 0 {
            self.nodes[index(node)].damage_values();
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
