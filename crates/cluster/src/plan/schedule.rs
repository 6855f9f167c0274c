//! Adds, changes and removes schedules of backups.

use std::time::Duration;

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, secret};

use super::txn::{compare, set};
use super::{NAME_BYTES_MAX, validate_name};
use crate::Catalog;
use crate::catalog::schedule::{KEYSPACES_MAX, Schedule};

/// The ids of the records are below this.
const SCHEDULES_MAX: u64 = 16;
const RECIPIENTS_MAX: usize = 16;
const LOCATION_BYTES_MAX: usize = 512;
/// Each run reads the manifests of all kept backups.
const KEPT_MAX: u64 = 10_000;

/// Adds a schedule; `None` if it exists with the same settings.
///
/// # Errors
/// `InvalidArgument`; `AlreadyExists`; `PreconditionFailed` at the limit .
pub fn add(catalog: &Catalog, schedule: &Schedule) -> Result<Option<TxnOp>, Failure> {
    let refuse = |code, why| Failure::new(code, format!("schedule refused: {why}"));
    validate(schedule).map_err(|why| refuse(Code::InvalidArgument, why))?;
    if let Some((_, old)) = find(catalog, &schedule.name) {
        if has_same_settings(old, schedule) {
            return Ok(None);
        }
        let why = format!("{} exists with other settings; remove it first", old.name);
        return Err(refuse(Code::AlreadyExists, why));
    }
    let is_saved = |name: &str| {
        catalog.keyspace(name).is_some() && name != "system" && !name.starts_with("atoll.")
    };
    if let Some(name) = schedule.keyspaces.iter().find(|name| !is_saved(name)) {
        return Err(refuse(Code::InvalidArgument, format!("there is no keyspace {name} to save")));
    }
    let table = &catalog.balance().schedules;
    let Some(free) = (0..SCHEDULES_MAX).find(|id| table.get(*id).is_none()) else {
        let why = format!("the cluster has {SCHEDULES_MAX} schedules, which is the limit");
        return Err(refuse(Code::PreconditionFailed, why));
    };
    // Another caller may add the same name under another id.
    let others = (0..SCHEDULES_MAX).filter(|id| *id != free);
    let compares = others.map(|id| compare(table.key(id), table.revision(id))).collect();
    let mut txn = TxnOp { compares, ..TxnOp::default() };
    set(&mut txn, table, free, Some(schedule));
    Ok(Some(txn))
}

/// Removes a schedule.
///
/// # Errors
/// `NotFound`.
pub fn remove(catalog: &Catalog, name: &str) -> Result<TxnOp, Failure> {
    let missing = || Failure::new(Code::NotFound, format!("schedule {name} does not exist"));
    let (id, _) = find(catalog, name).ok_or_else(missing)?;
    let mut txn = TxnOp::default();
    set(&mut txn, &catalog.balance().schedules, id, None);
    Ok(txn)
}

/// Replaces the record of the schedule with this name, if there is one.
#[must_use]
pub fn replace(catalog: &Catalog, schedule: &Schedule) -> Option<TxnOp> {
    let (id, _) = find(catalog, &schedule.name)?;
    let mut txn = TxnOp::default();
    set(&mut txn, &catalog.balance().schedules, id, Some(schedule));
    Some(txn)
}

fn find<'a>(catalog: &'a Catalog, name: &str) -> Option<(u64, &'a Schedule)> {
    catalog.balance().schedules.iter().find(|(_, it)| it.name == name)
}

fn has_same_settings(a: &Schedule, b: &Schedule) -> bool {
    (&a.location, a.every, a.keep, &a.recipients) == (&b.location, b.every, b.keep, &b.recipients)
        && (&a.keyspaces, &a.excluded, a.verifies) == (&b.keyspaces, &b.excluded, b.verifies)
}

fn validate(schedule: &Schedule) -> Result<(), String> {
    let Schedule { name, location, every, keep, recipients, keyspaces, excluded, .. } = schedule;
    let names = keyspaces.iter().chain(excluded);
    // Every user can read the record.
    for text in [name, location].into_iter().chain(recipients).chain(names.clone()) {
        secret::check(text).map_err(|it| it.message)?;
    }
    names.clone().try_for_each(|name| validate_name(name)).map_err(|it| it.message)?;
    let named = names.count();
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    let path = location.strip_prefix("s3://").or(location.strip_prefix('/'));
    let has_dots = |path: &str| path.split('/').any(|part| matches!(part, "." | ".."));
    Err(if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
        format!("{name:?} is not a name: use 1 to {NAME_BYTES_MAX} of a-z 0-9 _ -")
    } else if path.is_none_or(|it| it.is_empty() || has_dots(it)) {
        format!("{location:?} is neither s3://BUCKET/FOLDER nor an absolute path without . and ..")
    } else if location.len() > LOCATION_BYTES_MAX {
        format!("the location has {} bytes, limit is {LOCATION_BYTES_MAX}", location.len())
    } else if *every < Duration::from_secs(1) {
        format!("the interval is {every:?}, 1s is the least")
    } else if keep < every {
        format!("backups would be kept for {keep:?}, which is less than the interval of {every:?}")
    } else if schedule.kept_count() > KEPT_MAX {
        format!("it would keep {} backups, limit is {KEPT_MAX}", schedule.kept_count())
    } else if recipients.len() > RECIPIENTS_MAX {
        format!("it has {} recipients, limit is {RECIPIENTS_MAX}", recipients.len())
    } else if named > KEYSPACES_MAX {
        format!("it names {named} keyspaces, limit is {KEYSPACES_MAX}")
    } else {
        return Ok(());
    })
}
