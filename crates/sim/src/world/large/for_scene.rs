//! A small cluster for a scene. It records its packets, and goes on after a violation.

use std::time::Duration;

use atoll_base::NodeId;
use atoll_cluster::plan::balance;

use super::{FOUNDERS, LargeCluster, SHORT_BOUND};
use crate::check::Violation;
use crate::client::inbox::Inbox;
use crate::fabric::{Event, Token};
use crate::scale::ScaleOptions;
use crate::world::CheckLevel;

impl LargeCluster {
    /// Starts the nodes up to `last`, and those of the catalog. The balancer begins no moves.
    pub(crate) fn for_scene(last: NodeId) -> Result<Self, Violation> {
        let options = ScaleOptions::new(FOUNDERS.max(last.0 as usize), 0);
        let mut this = Self::found(&options, |shell| shell.has_catalog_watches = true)?;
        this.change(|catalog| balance::update_settings(catalog, |it| it.enabled = false))?;
        this.join(options.nodes)?;
        this.wait(SHORT_BOUND, Self::leaderless_shard)?;
        this.world.observer.findings = Some(Vec::new());
        this.world.fabric.sent = Some(Vec::new());
        Ok(this)
    }

    /// Adds a client that only collects its responses, and returns its number.
    pub(crate) fn add_client(&mut self, inbox: Inbox) -> u32 {
        self.world.agents.add(Box::new(inbox))
    }

    /// Runs for exactly this long. The last agent must be a client of the scene.
    pub(crate) fn run_scene_for(&mut self, time: Duration) {
        let end = self.world.fabric.now().after(time);
        let (client, token) =
            (self.world.agents.all().count() as u32 - 1, Token { slot: 0, number: 0 });
        self.world.fabric.queue.at(end, Event::Client { client, token });
        while let Err(violation) = self.run_for(end.since(self.world.fabric.now())) {
            self.world.record.violation = None;
            self.world.observer.keep_finding(violation);
        }
    }

    /// Compares the replicas.
    pub(crate) fn inspect_for_scene(&mut self) {
        if let Err(violation) = self.world.inspect_nodes(CheckLevel::Compare) {
            self.world.observer.keep_finding(violation);
        }
    }
}
