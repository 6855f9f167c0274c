//! The last phase of ordinary runs: the cluster is healthy and has no clients. All work in progress
//! must end, no node may keep anything of a shard that it has left, and nobody may campaign.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{NodeId, cov_mark};
use atoll_node::Lane;
use atoll_node::audit::Finding;

use super::node::SimNode;
use super::{Phase, Rest, World};
use crate::check::{Violation, remains, require};

/// The longest timeout of any work is half of this: that of a silent receiver of a snapshot.
const SETTLE_MAX: Duration = Duration::from_secs(60);
/// A follower that hears nothing campaigns within two election timeouts. Its leader may need a few
/// heartbeats before it quiesces.
const QUIET_TIMEOUTS: u32 = 3;

impl World {
    /// Ends the run, after a rest if it is an ordinary one.
    pub(super) fn rest_or_end(&mut self) {
        if !self.shell.mix.is_ordinary {
            self.phase = Phase::Over;
            return;
        }
        self.fabric.trace_line(format_args!("all clients disconnect"));
        for node in &mut self.nodes {
            node.disconnect_clients(&mut self.fabric);
        }
        self.phase = Phase::Resting(Rest::Settling(None));
        self.phase_ends = self.fabric.now().after(SETTLE_MAX);
    }

    /// Returns the phase that follows this inspection.
    pub(super) fn check_rest(&mut self, rest: Rest) -> Result<Phase, Violation> {
        let now = self.fabric.now();
        match rest {
            Rest::Settling(before) => {
                let mut work = self.unfinished_work()?;
                work.retain(|it| before.as_ref().is_none_or(|before| before.contains(it)));
                let has_time = now < self.phase_ends;
                if let Some((node, finding)) = work.first() {
                    require(has_time, "rest", || format!("node {node} still has {finding:?}"))?;
                } else if let Some(what) = self.nodes.iter().find_map(|it| self.remains_on(it)) {
                    require(has_time, "remains", || what)?;
                } else {
                    let until = now.after(self.quiet_time());
                    return Ok(Phase::Resting(Rest::Quiet { pre_votes: self.pre_votes(), until }));
                }
                Ok(Phase::Resting(Rest::Settling(Some(work))))
            }
            Rest::Quiet { pre_votes, until } => {
                require(self.pre_votes() == pre_votes, "stable leaders", || {
                    "a replica campaigns in a healthy cluster without clients".to_owned()
                })?;
                if now < until {
                    return Ok(Phase::Resting(rest));
                }
                cov_mark!("a cluster came to rest");
                Ok(Phase::Over)
            }
        }
    }

    fn unfinished_work(&mut self) -> Result<BTreeSet<(NodeId, Finding)>, Violation> {
        let mut work = BTreeSet::new();
        for node in &mut self.nodes {
            for audit in node.audit()? {
                let requests = audit.requests.iter().filter(|it| it.deadline.is_none()).take(1);
                let requests = requests.map(|_| Finding { shard: None, what: "a request" });
                work.extend(audit.unfinished.into_iter().chain(requests).map(|it| (node.id, it)));
            }
        }
        Ok(work)
    }

    /// Describes what the node stores of a shard of which it has no replica.
    fn remains_on(&self, node: &SimNode) -> Option<String> {
        let lanes = Vec::from_iter(node.lanes());
        let logs = self.observer.logs.absent(node.id, &remains::shards_of(&lanes));
        let log = logs.first().map(|shard| format!("the log of shard {shard}"));
        let what = log.or_else(|| remains::in_engine(&node.engine, &self.observer.catalog, &lanes));
        what.map(|what| format!("node {} keeps {what} without a replica", node.id))
    }

    /// A transfer of leadership needs no pre-vote, so it does not count.
    fn pre_votes(&self) -> u64 {
        let counters = self.nodes.iter().flat_map(SimNode::lanes).map(Lane::counters);
        counters.map(|it| it.pre_campaigns).sum()
    }

    fn quiet_time(&self) -> Duration {
        self.shell.settings.0.election_timeout_min * QUIET_TIMEOUTS
    }
}
