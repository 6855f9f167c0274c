//! No member is added outside `only`, and none is there while the policy is reported to hold
//! (REGION-1). A finished move keeps a survival goal that held (REGION-2). Also checks what a script
//! expects of leaders and of a region that is cut off (REGION-4).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{NodeId, ShardId, Time, cov_mark};
use atoll_cluster::catalog::balance::MoveReason;
use atoll_cluster::placement::Placement;
use atoll_cluster::{Catalog, Descriptor, ReplicaMember, ReplicaStatus, ReportedState};

use crate::regions::{Expected, Regions};

/// The longest time without a write in a shard that is expected to serve.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Checks every transaction of the catalog. It does not use the product's rules.
#[derive(Default, Debug)]
pub(crate) struct Policies {
    /// The shards that survived a region when their open moves began.
    surviving: BTreeSet<ShardId>,
}

impl Policies {
    pub(crate) fn observe(&mut self, before: &Catalog, after: &Catalog) -> Result<(), String> {
        for shard in after.descriptors().filter(|d| !d.dropped) {
            let (id, policy) = (shard.shard, after.region_policy(shard.keyspace));
            if policy != before.region_policy(shard.keyspace) {
                self.surviving.remove(&id);
            }
            let Some(policy) = policy else { continue };
            let old = before.live_shard(id).or_else(|| before.live_shard(shard.parent?));
            let is_outside = |node: &NodeId| {
                let region = after.balance().region(*node);
                !policy.only.is_empty() && region.is_none_or(|it| !policy.only.contains(it))
            };
            for node in shard.members.iter().map(|m| m.node).filter(is_outside) {
                if old.is_none_or(|old| old.role_of(node).is_none()) {
                    return Err(format!("REGION-1: shard {id} ({policy}) got node {node}"));
                } else if Placement::of(after, shard.keyspace).holds() {
                    return Err(format!("REGION-1: {policy} holds with node {node} in shard {id}"));
                }
            }
            if let Some(old) = old.filter(|_| policy.survives_region) {
                self.check_move([before, after], [old, shard])?;
            }
        }
        Ok(())
    }

    fn check_move(
        &mut self,
        [before, after]: [&Catalog; 2],
        [old, new]: [&Descriptor; 2],
    ) -> Result<(), String> {
        let id = new.shard;
        let is_lost = |it: &ReplicaMember| it.role.votes() && after.balance().node(it.node).is_lost;
        let moves = [before, after].map(|it| it.balance().move_of(id));
        // The node may be back by the time that its repair begins.
        let is_repair = moves[1].is_some_and(|open| open.reason == MoveReason::Lost);
        match moves {
            [None, None] => {}
            // Allowed by docs/design/balancing.md: "The goal does not hold while a voter is lost."
            _ if is_repair || old.members.iter().any(is_lost) => {
                cov_mark!("exempt: a shard with a survival goal moved beside a lost voter");
                self.surviving.remove(&id);
            }
            [None, Some(_)] if survives(before, old) => {
                self.surviving.insert(id);
            }
            [Some(open), None] if self.surviving.remove(&id) && !survives(after, new) => {
                return Err(format!("REGION-2: after {open:?} shard {id} has {:?}", new.members));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether the shard has all its votes, and a majority of them without any one region.
fn survives(catalog: &Catalog, shard: &Descriptor) -> bool {
    let voting = shard.members.iter().filter(|m| m.role.votes());
    let regions: Vec<_> = voting.map(|m| catalog.balance().region(m.node)).collect();
    let keyspace = catalog.keyspace_name(shard.keyspace).and_then(|name| catalog.keyspace(name));
    let is_minority = |region: &Option<_>| {
        region.is_some() && 2 * regions.iter().filter(|it| *it == region).count() < regions.len()
    };
    keyspace.is_some_and(|at| regions.len() >= at.record.replicas as usize)
        && regions.iter().all(is_minority)
}

/// Checks the expectations of a script at each inspection.
#[derive(Default, Debug)]
pub(crate) struct Expectations {
    /// For each one: the last term or revision, and since when it is seen.
    seen: BTreeMap<usize, (u64, Time)>,
}

impl Expectations {
    pub(crate) fn check(
        &mut self,
        (regions, now): (&Regions, Time),
        catalog: &Catalog,
        replicas: &[ReplicaStatus],
    ) -> Result<(), String> {
        let due = regions.expected.iter().enumerate().filter(|(_, it)| it.0.contains(&now));
        for (i, (_, expected)) in due {
            let of = |shard: ShardId| replicas.iter().filter(move |it| it.shard == shard);
            let is_met = match expected {
                Expected::LedIn(shard, region) => of(*shard).any(|it| {
                    it.state() == ReportedState::Leader
                        && regions.nodes.get(&it.node) == Some(region)
                }),
                Expected::KeepsTerm(shard) => {
                    let term = of(*shard).map(|it| it.term.0).max().unwrap_or(0);
                    self.seen.entry(i).or_insert((term, now)).0 == term
                }
                Expected::Serves(shard) => {
                    let revision = of(*shard).map(|it| it.revision.0).max().unwrap_or(0);
                    let seen = self.seen.entry(i).or_insert((revision, now));
                    *seen = if revision > seen.0 { (revision, now) } else { *seen };
                    now.since(seen.1) <= PAUSE_MAX
                }
                // It has a checker of its own.
                Expected::Progress(_) => true,
                Expected::PoliciesHold => {
                    let mut all = catalog.keyspaces().map(|it| (it, Placement::of(catalog, it.id)));
                    if let Some((keyspace, found)) = all.find(|it| !it.1.holds()) {
                        return Err(format!("keyspace {} has {found:?}", keyspace.name));
                    }
                    catalog.keyspaces().any(|it| catalog.region_policy(it.id).is_some())
                }
            };
            if !is_met {
                return Err(format!("the script expects {expected:?}"));
            }
        }
        Ok(())
    }
}
