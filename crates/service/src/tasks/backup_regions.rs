//! Which keyspaces of a schedule a node may save. All data of a backup passes through its node, so
//! that node must be in a region that the keyspace's policy allows.

use anyhow::{Result, bail};
use atoll_client::backup::Missing;
use atoll_client::backup::offline::is_internal;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::KeyspaceRecord;
use atoll_cluster::catalog::region::{Region, list};
use atoll_cluster::catalog::schedule::Schedule;

/// The keyspaces that a node in this region must leave out.
///
/// # Errors
/// If that is all of them.
pub(super) fn left_out(
    catalog: &Catalog,
    schedule: &Schedule,
    region: Option<&Region>,
) -> Result<Missing> {
    let forbidden = forbidden(catalog, schedule, region);
    if forbidden.len() == wanted(catalog, schedule).count() {
        check(catalog, schedule, region, &Missing::new())?;
    }
    Ok(forbidden)
}

/// Checks that a node in this region may save all keyspaces but those that it leaves out.
pub(super) fn check(
    catalog: &Catalog,
    schedule: &Schedule,
    region: Option<&Region>,
    left_out: &Missing,
) -> Result<()> {
    for (name, why) in forbidden(catalog, schedule, region) {
        if !left_out.contains_key(&name) {
            bail!("keyspace {name} can't be saved here: {why}");
        }
    }
    Ok(())
}

/// Whether a node in another region would leave out fewer than so many keyspaces.
pub(super) fn has_better_region(catalog: &Catalog, schedule: &Schedule, count: usize) -> bool {
    let mut regions = catalog.balance().regions().map(|(_, region)| region);
    count > 0 && regions.any(|region| forbidden(catalog, schedule, Some(region)).len() < count)
}

/// Whether the last good backup lacks more than so many keyspaces because of its node's region.
pub(super) fn has_left_out_more(catalog: &Catalog, schedule: &Schedule, count: usize) -> bool {
    let Some(run) = schedule.run.filter(|it| it.has_ended && !schedule.has_failed()) else {
        return false;
    };
    let region = catalog.balance().regions().find(|(node, _)| *node == run.node);
    forbidden(catalog, schedule, region.map(|(_, region)| region)).len() > count
}

fn forbidden(catalog: &Catalog, schedule: &Schedule, region: Option<&Region>) -> Missing {
    let forbidden = wanted(catalog, schedule).filter_map(|keyspace| {
        let policy = catalog.region_policy(keyspace.id).filter(|it| !it.allows(region))?;
        Some((keyspace.name.clone(), format!("it may be only in {}", list(&policy.only))))
    });
    forbidden.collect()
}

fn wanted<'a>(
    catalog: &'a Catalog,
    schedule: &'a Schedule,
) -> impl Iterator<Item = &'a KeyspaceRecord> {
    catalog.keyspaces().filter(|it| !is_internal(&it.name) && schedule.wants(&it.name))
}
