//! The input of a job, and the regions that the job inherits from it.

use atoll_base::Rng;
use atoll_cluster::catalog::region::{Region, RegionPolicy};
use atoll_cluster::mapreduce::{MapReduceInput, MapReduceRegions};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_job::{InputFile, ShardRange, Split, SplitRange};

use crate::check::{Violation, require};
use crate::models::catalog::{NODES, new_catalog_with};

/// Draws an input. A job may run exactly in the regions that both of its keyspaces allow.
pub(super) fn random_input(rng: &mut Rng) -> Result<MapReduceInput, Violation> {
    let all = ["ap", "eu", "us"].map(|it| it.parse::<Region>().expect("the name is valid"));
    let inputs = ["a", "b"].map(|name| {
        let mut policy = RegionPolicy::default();
        policy.only = all.iter().filter(|_| rng.chance(1, 2)).cloned().collect();
        (name, policy)
    });
    let catalog = new_catalog_with(|it| {
        let set = |(node, region)| plan::region::set_region(it, node, Some(region)).transpose();
        let create = inputs.iter().find(|(name, _)| it.keyspace(name).is_none()).map(|input| {
            let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new(input.0) };
            plan::region::create_keyspace(it, &spec, None, &input.1).map(|it| it.txn)
        });
        NODES.into_iter().zip(&all).find_map(set).or(create).transpose()
    });
    let regions = MapReduceRegions::default().or_of(&catalog, ["a", "b"]).ok();
    let allows =
        |region| inputs.iter().all(|it| it.1.only.is_empty() || it.1.only.contains(region));
    let runs_in = |region| regions.as_ref().is_some_and(|it| it.obstacle(Some(region)).is_none());
    let is_restricted = inputs.iter().any(|it| !it.1.only.is_empty());
    let is_right = all.iter().all(|it| runs_in(it) == allows(it))
        && regions.iter().all(|it| it.withheld(&catalog).is_some() == is_restricted);
    require(is_right, "jobs", || format!("a job over {inputs:?} has {regions:?}"))?;
    let [len, revision, from] = [(); 3].map(|()| rng.below(1 << 40));
    let file = InputFile { name: "f".into(), input: 1, len, modified: -1 };
    let end = rng.chance(1, 2).then(|| "z".into());
    let shard = ShardRange { keyspace: "a".into(), input: 2, start: "k".into(), end, revision };
    let split = Split { ranges: vec![SplitRange { file, bytes: from..len }], shards: vec![shard] };
    let keyspaces = catalog.keyspaces().map(|it| (it.name.clone(), it.id));
    Ok(MapReduceInput {
        splits: vec![split; rng.range(1, 3) as usize],
        files: vec![("map.sh".into(), "cat".into())],
        checksums: vec![7; rng.below(2) as usize],
        regions: regions.unwrap_or_default(),
        keyspaces: keyspaces.take(rng.below(3) as usize).collect(),
    })
}
