//! Checks that a cluster can satisfy a region policy, and chooses the members of new shards by it.

use std::collections::BTreeMap;

use atoll_base::{Code, Failure, NodeId, Role};

use super::Load;
use super::rules::{Rules, SURVIVAL_MIN, is_usable, usable_nodes};
use crate::catalog::Catalog;
use crate::catalog::region::{Region, list};
use crate::copysets;
use crate::descriptor::Protocol;

/// Refuses a policy that contradicts itself or the keyspace, or that needs nodes which the cluster
/// lacks. Lost, draining and manually managed nodes don't count.
pub(crate) fn check(
    catalog: &Catalog,
    rules: &Rules<'_>,
    (name, protocol): (&str, Protocol),
) -> Result<(), Failure> {
    if let Some(why) = contradiction(rules, protocol) {
        let text = format!("{name} can't have the policy \"{}\": {why}", rules.policy);
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    match missing_nodes(catalog, rules) {
        Some(what) => Err(Failure::new(Code::PreconditionFailed, format!("{name} needs {what}"))),
        None => Ok(()),
    }
}

fn contradiction(rules: &Rules<'_>, protocol: Protocol) -> Option<String> {
    let Rules { policy, replicas, .. } = *rules;
    let mut named = policy.home.iter().chain(&policy.read_in);
    if let Some(region) = named.find(|it| !policy.allows(Some(it))) {
        Some(format!("{region} is not one of the allowed regions"))
    } else if protocol == Protocol::Leaderless && !policy.read_in.is_empty() {
        Some("learners of leaderless shards serve no reads; use --survive region".to_owned())
    } else if policy.survives_region && replicas < SURVIVAL_MIN {
        Some(format!("it has {replicas} replicas, surviving a region needs {SURVIVAL_MIN}"))
    } else {
        None
    }
}

fn missing_nodes(catalog: &Catalog, rules: &Rules<'_>) -> Option<String> {
    let Rules { records, policy, replicas, .. } = *rules;
    let usable = catalog.nodes().filter(|node| is_usable(records, node.id)).count();
    let mut counts = usable_nodes(catalog);
    counts.retain(|region, _| policy.allows(Some(region)));
    let lacks = |region: &Region, needed: usize| {
        let has = counts.get(region).copied().unwrap_or(0);
        let nodes = if needed == 1 { "a node".to_owned() } else { format!("{needed} nodes") };
        (has < needed).then(|| format!("{nodes} in {region}, which has {has}"))
    };
    let in_home = if policy.survives_region { 1 } else { replicas };
    let home = policy.home.iter().map(|home| (home, in_home));
    let mut named = home.chain(policy.read_in.iter().map(|region| (region, 1)));
    if let Some(missing) = named.find_map(|(region, needed)| lacks(region, needed)) {
        return Some(missing);
    }
    let (total, most) = (counts.values().sum::<usize>(), replicas.saturating_sub(1) / 2);
    if !policy.only.is_empty() && total < replicas {
        let verb = if policy.only.len() == 1 { "has" } else { "have" };
        return Some(format!("{replicas} nodes in {}, which {verb} {total}", list(&policy.only)));
    }
    let spread: usize = counts.values().map(|count| most.min(*count)).sum();
    if !policy.survives_region {
        return (usable < replicas).then(|| format!("{replicas} nodes, the cluster has {usable}"));
    }
    (spread < replicas).then(|| {
        let has = counts.iter().map(|(region, count)| format!("{region} has {count}"));
        let has = has.reduce(|a, b| format!("{a}, {b}"));
        let has = has.unwrap_or_else(|| "no node has a region".to_owned());
        format!("{replicas} nodes, at most {most} in each region, to survive a region: {has}")
    })
}

/// Chooses the members of `shards` new shards: the preferred leader, the other voters, then the
/// learners. Adds them to `loads`. The policy must have passed [`check`].
pub(crate) fn place(
    rules: &Rules<'_>,
    shards: usize,
    loads: &mut BTreeMap<NodeId, Load>,
) -> Vec<Vec<(NodeId, Role)>> {
    let zones = copysets::zones(rules.records, loads.keys().copied());
    let is_able = |id: &NodeId| rules.allows(*id) && is_usable(rules.records, *id);
    let nodes: Vec<NodeId> = loads.keys().copied().filter(is_able).collect();
    let mut place_one = || {
        let mut chosen: Vec<(NodeId, Role)> = Vec::new();
        let best = |chosen: &[(NodeId, Role)], role| {
            let free = nodes.iter().filter(|id| chosen.iter().all(|it| it.0 != **id));
            free.map(|id| (*id, role)).min_by_key(|&(id, role)| {
                let defects = rules.judge(chosen.iter().copied().chain([(id, role)]));
                let zone_peers = chosen.iter().filter(|it| zones[&it.0] == zones[&id]).count();
                let Load { replicas, leaders } = loads[&id];
                (defects, !rules.is_home(id), zone_peers, replicas, leaders)
            })
        };
        for _ in 0..rules.replicas {
            chosen.extend(best(&chosen, Role::Voter));
        }
        chosen.sort_by_key(|(id, _)| (!rules.is_home(*id), loads[id].leaders, loads[id].replicas));
        for _ in 0..rules.judge(chosen.iter().copied()).unread {
            chosen.extend(best(&chosen, Role::Learner));
        }
        for (place, (id, _)) in chosen.iter().enumerate() {
            let load = loads.entry(*id).or_default();
            load.replicas += 1;
            load.leaders += u64::from(place == 0);
        }
        chosen
    };
    (0..shards).map(|_| place_one()).collect()
}
