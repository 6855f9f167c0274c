//! Completes the checks that depend on what a lease holds, by asking the leaders of its shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, LeaseId};
use atoll_client::Keyspace;
use atoll_cluster::auth::{Check, Denied, LeaseAt, LeaseCheck, LeaseUse, Rights};
use atoll_cluster::{Catalog, KeepAliveResponse, LeaseStatus};
use atoll_state_machine::{KeyEnd, Op};
use bytes::Bytes;
use tokio::task::JoinSet;

use super::Login;
use super::login::CallerRights;

/// Leases of one request that are read concurrently.
const READS_MAX: usize = 256;
/// Bounds the work for a request with very many leases.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Login {
    /// Checks a keepalive for all copies of leases in the shard of `key`. Returns those to renew.
    pub async fn check_renewal(
        &self,
        call: &str,
        (keyspace, key): (&str, &Bytes),
        ids: &[LeaseId],
    ) -> Result<Vec<LeaseId>, Failure> {
        let rule = |rights: &Rights| {
            let leases = ids.iter().map(|id| (key.clone(), *id));
            Check { rights, keyspace }.leases(LeaseUse::Renew, leases)
        };
        let caller = self.identify(call)?;
        let checked = self.complete(&caller, caller.check(rule)).await?;
        let left_out = left_out(ids.len(), checked, |it| self.decide(&caller, call, it, rule))?;
        Ok(ids.iter().copied().filter(|id| !left_out.contains(id)).collect())
    }

    /// Checks the leases that a command attaches keys to, for a call with several keyspaces.
    pub async fn check_attachments(
        &self,
        call: &str,
        keyspace: &str,
        op: &Op,
    ) -> Result<(), Failure> {
        let rule = |rights: &Rights| Check { rights, keyspace }.attachments(op);
        let caller = self.identify(call)?;
        match caller.check(rule) {
            Ok(()) => Ok(()),
            denied => self.decide(&caller, call, self.complete(&caller, denied).await?, rule),
        }
    }

    /// Lifts a denial about leases if the caller has the permission on all that they hold.
    /// Otherwise it names only the leases that hold something else.
    pub(super) async fn complete(
        &self,
        caller: &CallerRights,
        checked: Result<(), Denied>,
    ) -> Result<Result<(), Denied>, Failure> {
        let Err(Denied::Lease(mut check)) = checked else { return Ok(checked) };
        check.leases.sort_unstable_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
        self.access().ctx.catalog.with(|catalog| by_shard(&mut check, catalog));
        let keyspace = self.access().client.keyspace(&check.keyspace);
        let search = Box::pin(find_foreign(keyspace, &caller.rights, &check));
        let foreign = tokio::time::timeout(TIMEOUT, search).await.map_err(|_| {
            let text = format!("the leases of the request could not be read within {TIMEOUT:?}");
            Failure::new(Code::DeadlineExceeded, text).with_happened(atoll_base::Happened::No)
        })??;
        check.leases = foreign;
        Ok(if check.leases.is_empty() { Ok(()) } else { Err(Denied::Lease(check)) })
    }
}

/// Returns the leases that a decision leaves out of a keepalive for `count` leases. The keepalive
/// fails only if none remains: a client must not lose the locks of all others.
pub(super) fn left_out(
    count: usize,
    checked: Result<(), Denied>,
    decide: impl FnOnce(Result<(), Denied>) -> Result<(), Failure>,
) -> Result<BTreeSet<LeaseId>, Failure> {
    let foreign: BTreeSet<_> = match &checked {
        Err(Denied::Lease(it)) => it.leases.iter().map(|(_, id)| *id).collect(),
        _ => BTreeSet::new(),
    };
    match decide(checked) {
        Ok(()) => Ok(BTreeSet::new()),
        Err(_) if (1..count).contains(&foreign.len()) => Ok(foreign),
        Err(failure) => Err(failure),
    }
}

/// Returns a response for each of `ids`; a lease that was left out counts as ended.
pub fn in_order(ids: &[LeaseId], kept: &[KeepAliveResponse]) -> Vec<KeepAliveResponse> {
    let ttls: BTreeMap<_, _> = kept.iter().map(|it| (it.id, it.ttl)).collect();
    ids.iter().map(|&id| KeepAliveResponse { id, ttl: ttls.get(&id).copied().flatten() }).collect()
}

/// Keeps one entry per lease and shard; none in a leaderless keyspace, which refuses leases itself.
fn by_shard(check: &mut LeaseCheck, catalog: &Catalog) {
    let Some(keyspace) = catalog.keyspace(&check.keyspace).map(|at| &at.record) else { return };
    if keyspace.protocol.is_hashed() {
        return check.leases.clear();
    }
    let shard = |key: &[u8]| catalog.shard_of(keyspace.id, key).map(|it| it.shard);
    check.leases.dedup_by(|a, b| a.1 == b.1 && shard(&a.0) == shard(&b.0));
}

/// Returns the leases that hold something without a permission in `rights`.
async fn find_foreign(
    keyspace: Keyspace,
    rights: &Arc<Rights>,
    check: &LeaseCheck,
) -> Result<Vec<LeaseAt>, Failure> {
    let mut foreign = Vec::new();
    for leases in check.leases.chunks(READS_MAX) {
        let read = |lease: &LeaseAt| {
            let (keyspace, rights, usage, lease) =
                (keyspace.clone(), rights.clone(), check.usage, lease.clone());
            async move {
                let is_foreign = is_foreign(&keyspace, &rights, usage, lease.clone()).await?;
                Ok::<_, Failure>(is_foreign.then_some(lease))
            }
        };
        for found in leases.iter().map(read).collect::<JoinSet<_>>().join_all().await {
            foreign.extend(found?);
        }
    }
    Ok(foreign)
}

async fn is_foreign(
    keyspace: &Keyspace,
    rights: &Rights,
    usage: LeaseUse,
    lease: LeaseAt,
) -> Result<bool, Failure> {
    let (action, name) = (usage.action(), keyspace.name());
    let decide = |copy: &LeaseStatus| {
        if !copy.keys.iter().all(|key| rights.allows(action, name, key, &KeyEnd::Single)) {
            return Some(true);
        }
        match usage {
            // An older build has listed only the first keys.
            LeaseUse::Show | LeaseUse::Revoke => {
                (1..copy.attached).contains(&(copy.keys.len() as u64)).then_some(true)
            }
            LeaseUse::Renew => None,
            LeaseUse::RenewCopy => Some(false),
            // All copies were read when the first of these keys was attached.
            LeaseUse::Attach => (copy.attached > 0).then_some(false),
        }
    };
    match keyspace.search_lease(lease, rights.ranges(action, name), decide).await {
        // The request reports that, unless it is a retry or meant for a remaining copy.
        Err(failure) if failure.code == Code::NotFound => Ok(false),
        found => Ok(found? == Some(true)),
    }
}
