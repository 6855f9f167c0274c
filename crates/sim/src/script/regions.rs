//! Reads the statements of a script that are about regions.

use std::collections::BTreeSet;

use atoll_base::Time;
use atoll_cluster::catalog::region::{Region, RegionPolicy};

use super::reader::{Read, Words};
use crate::faults::{Damage, Fault, FaultKind, Target};
use crate::regions::{Expected, Regions};

/// Reads the rest of a line that begins with `first`.
pub(super) fn statement(regions: &mut Regions, first: &str, words: &mut Words<'_>) -> Read<()> {
    match first {
        "region" => {
            let region = words.next("a name")?.parse::<Region>().map_err(|it| it.message)?;
            words.expect("nodes")?;
            for number in words.next("nodes, as 1,2")?.split(',') {
                regions.nodes.insert(words.size()?.node(number)?, region.clone());
            }
        }
        "round-trip" => {
            let trip = (region(regions, words)?, region(regions, words)?, words.duration()?);
            regions.round_trips.push(trip);
        }
        "clients" => {
            words.expect("in")?;
            regions.clients = Some(region(regions, words)?);
        }
        "policy" => {
            let from = if words.may("at") { time(words)? } else { Time::ZERO };
            let policy = policy(regions, words)?;
            regions.policies.push((from, policy));
        }
        _ => {
            let from = words.expect("from").and_then(|()| time(words))?;
            let until = words.expect("to").and_then(|()| time(words))?;
            let expected = expected(regions, words)?;
            regions.expected.push((from..until, expected));
        }
    }
    Ok(())
}

/// The faults of `cut region NAME` or `lose region NAME`; `None` for other words.
pub(super) fn faults(
    regions: &Regions,
    words: &mut Words<'_>,
) -> Read<Option<Vec<(FaultKind, Fault)>>> {
    let is_cut = words.may("cut");
    if !is_cut && !words.may("lose") {
        return Ok(None);
    }
    words.expect("region")?;
    let region = region(regions, words)?;
    let crash =
        |i| (FaultKind::Crash, Fault::Crash { target: Target::Node(i), damage: Damage::None });
    Ok(Some(match is_cut {
        true => vec![(FaultKind::Partition, regions.cut(&region))],
        false => regions.indexes(&region).into_iter().map(crash).collect(),
    }))
}

fn policy(regions: &Regions, words: &mut Words<'_>) -> Read<RegionPolicy> {
    let list = |words: &mut Words<'_>, word| match words.may(word) {
        true => words.next("regions")?.split(',').map(|name| known(regions, name)).collect(),
        false => Ok(BTreeSet::new()),
    };
    let mut policy = RegionPolicy::default();
    policy.home = words.may("home").then(|| region(regions, words)).transpose()?;
    policy.only = list(words, "only")?;
    policy.survives_region = words.may("survive");
    policy.read_in = list(words, "read-in")?;
    Ok(policy)
}

fn expected(regions: &Regions, words: &mut Words<'_>) -> Read<Expected> {
    if words.may("policies") {
        return words.expect("hold").map(|()| Expected::PoliciesHold);
    }
    if words.may("progress") {
        return words.expect("within").and_then(|()| words.duration()).map(Expected::Progress);
    }
    let shard = words.shard()?;
    match words.next("`led in`, `keeps its term` or `serves`")? {
        "led" => {
            words.expect("in").and_then(|()| Ok(Expected::LedIn(shard, region(regions, words)?)))
        }
        "keeps" => {
            words.expect("its").and(words.expect("term")).map(|()| Expected::KeepsTerm(shard))
        }
        "serves" => Ok(Expected::Serves(shard)),
        other => Err(format!("`{other}` can't be expected; known: led in, keeps its term, serves")),
    }
}

fn time(words: &mut Words<'_>) -> Read<Time> {
    let text = words.next("a time")?;
    words.size()?.time(text)
}

fn region(regions: &Regions, words: &mut Words<'_>) -> Read<Region> {
    known(regions, words.next("a region")?)
}

fn known(regions: &Regions, name: &str) -> Read<Region> {
    let found = regions.nodes.values().find(|region| region.as_str() == name).cloned();
    found.ok_or_else(|| format!("`region {name}` must come before this"))
}
