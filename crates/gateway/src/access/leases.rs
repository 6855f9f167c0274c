//! Completes the checks that depend on what a lease holds, by asking the leaders of its shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_api::{KeyEnd, KeyRange, Op};
use atoll_base::{Code, Failure, LeaseId};
use atoll_client::Keyspace;
use atoll_cluster::auth::{
    Action, Auth, Check, Denied, LeaseAt, LeaseCheck, LeaseUse, Level, Rights,
};
use atoll_cluster::{Catalog, KeepAliveResponse, LeaseStatus};
use atoll_runtime::mutex::lock;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Login;
use super::login::CallerRights;

/// Leases of one request that are read concurrently.
const READS_MAX: usize = 256;
/// Bounds the work for a request with very many leases.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long the renewal of an empty copy waits for the other copies of its lease. The library
/// recognizes this wait by its length (`SLOW_DENIAL`), so it must not be shorter.
const OTHER_COPIES_TIMEOUT: Duration = Duration::from_secs(1);

/// The leases that a keepalive must not renew.
pub struct LeftOut {
    /// Their ids.
    pub ids: BTreeSet<LeaseId>,
    /// Replaces the response if some could not be checked. The response would report them as ended.
    pub failure: Option<Failure>,
}

/// The result of a search for foreign leases.
pub(super) struct Searched {
    pub(super) checked: Result<(), Denied>,
    /// The denial also names leases whose other copies could not be read.
    pub(super) has_silent_shard: bool,
}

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

    /// Lifts a denial about leases if the caller may use all of them. Otherwise it names only those
    /// that the caller may not use.
    pub(super) async fn complete(
        &self,
        caller: &CallerRights,
        checked: Result<(), Denied>,
    ) -> Result<Result<(), Denied>, Failure> {
        let Err(Denied::Lease(check)) = checked else { return Ok(checked) };
        Ok(self.search_leases(caller, check).await?.checked)
    }

    pub(super) async fn search_leases(
        &self,
        caller: &CallerRights,
        mut check: LeaseCheck,
    ) -> Result<Searched, Failure> {
        check.leases.sort_unstable_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
        let access = self.access();
        let search = Arc::new(Search {
            login: self.clone(),
            auth: access.auth()?,
            keyspace: access.client.keyspace(&check.keyspace),
            user: caller.user.clone(),
            rights: caller.rights.clone(),
            usage: check.usage,
            has_silent_shard: AtomicBool::new(false),
            attached: if check.usage == LeaseUse::Attach {
                check.leases.clone()
            } else {
                Vec::new()
            },
        });
        access.ctx.catalog.with(|catalog| by_shard(&mut check, catalog));
        let found = search.clone().find_foreign(&check.leases);
        let foreign = tokio::time::timeout(TIMEOUT, found).await.map_err(|_| {
            let text = format!("the leases of the request could not be read within {TIMEOUT:?}");
            Failure::new(Code::DeadlineExceeded, text).with_happened(atoll_base::Happened::No)
        })??;
        check.leases = foreign;
        let checked = if check.leases.is_empty() { Ok(()) } else { Err(Denied::Lease(check)) };
        Ok(Searched { checked, has_silent_shard: search.has_silent_shard.load(Relaxed) })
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

/// The search for the leases of a request that its caller may not use.
struct Search {
    login: Login,
    auth: Arc<Auth>,
    keyspace: Keyspace,
    user: Option<String>,
    rights: Arc<Rights>,
    usage: LeaseUse,
    /// Whether a search for the other copies of a lease has failed or timed out.
    has_silent_shard: AtomicBool,
    /// All names that the request attaches, in the order of their leases.
    attached: Vec<LeaseAt>,
}

impl Search {
    /// Boxed, so that only this crate compiles it.
    fn find_foreign(
        self: Arc<Self>,
        leases: &[LeaseAt],
    ) -> BoxFuture<'_, Result<Vec<LeaseAt>, Failure>> {
        Box::pin(async move {
            let mut foreign = Vec::new();
            for leases in leases.chunks(READS_MAX) {
                let read = |lease: &LeaseAt| {
                    let (search, lease) = (self.clone(), lease.clone());
                    async move {
                        match search.is_foreign(&lease).await {
                            // The request reports that, unless it is a retry or meant for a
                            // remaining copy.
                            Err(failure) if failure.code == Code::NotFound => Ok(None),
                            found => found.map(|is_foreign| is_foreign.then_some(lease)),
                        }
                    }
                };
                for found in leases.iter().map(read).collect::<JoinSet<_>>().join_all().await {
                    foreign.extend(found?);
                }
            }
            Ok(foreign)
        })
    }

    async fn is_foreign(&self, lease: &LeaseAt) -> Result<bool, Failure> {
        // Any user can add a copy to a lease, so its copies may differ in their owners.
        let owners = Mutex::new(BTreeSet::new());
        let decide = |copy: &LeaseStatus, owner: Option<&str>| {
            // Whoever may write what a copy holds may renew it.
            if self.usage != LeaseUse::RenewCopy || copy.attached == 0 {
                lock(&owners).extend(owner.map(str::to_owned));
            }
            self.holds_foreign_name(copy)
        };
        let ranges = self.rights.ranges(self.usage.action(), self.keyspace.name());
        match self.keyspace.search_lease(lease.clone(), ranges, decide).await {
            Ok(Some(true)) => return Ok(true),
            // The lease may still be getting its other copies.
            Err(it) if it.code == Code::NotFound && self.usage == LeaseUse::Attach => {}
            Err(failure) => return Err(failure),
            Ok(_) => {}
        }
        let owners = std::mem::take(&mut *lock(&owners));
        for user in owners {
            if let Some(owner) = self.rights_of_other(&user)
                && self.takes_from_owner(lease, &owner).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The rights of a user other than the caller. The leases of a deleted user have no owner.
    fn rights_of_other(&self, user: &str) -> Option<Arc<Rights>> {
        let record = self.auth.users.get(user).filter(|_| self.user.as_deref() != Some(user))?;
        Some(self.login.access().rights_of(&self.auth, user, record))
    }

    /// `None` if further copies decide.
    fn holds_foreign_name(&self, copy: &LeaseStatus) -> Option<bool> {
        let (action, name) = (self.usage.action(), self.keyspace.name());
        if !copy.keys.iter().all(|key| self.rights.allows(action, name, key, &KeyEnd::Single)) {
            return Some(true);
        }
        match self.usage {
            LeaseUse::Show | LeaseUse::Revoke | LeaseUse::Renew => None,
            LeaseUse::RenewCopy => Some(false),
            // All copies were read when the first of these keys was attached.
            LeaseUse::Attach => (copy.attached > 0).then_some(false),
        }
    }

    /// Whether the request would lock the owner out of its lease, or decide when a lease ends
    /// that is not shared.
    async fn takes_from_owner(&self, lease: &LeaseAt, owner: &Rights) -> Result<bool, Failure> {
        let (write, name) = (Action::Write, self.keyspace.name());
        match self.usage {
            LeaseUse::Attach => {
                let first = self.attached.partition_point(|(_, id)| *id < lease.1);
                let mut names = self.attached[first..].iter().take_while(|(_, id)| *id == lease.1);
                Ok(names.any(|(key, _)| !owner.allows(write, name, key, &KeyEnd::Single)))
            }
            LeaseUse::Revoke | LeaseUse::Renew | LeaseUse::RenewCopy => {
                let may_write =
                    |it: &KeyRange| self.rights.allows(write, name, &it.start, &it.key_end());
                let ranges = owner.ranges(write, name);
                if owner.level() == Level::User
                    && !ranges.is_empty()
                    && ranges.iter().all(may_write)
                {
                    return Ok(false);
                }
                let first_name = |copy: &LeaseStatus, _: Option<&str>| copy.keys.first().cloned();
                let search = self.keyspace.search_lease(lease.clone(), &[], first_name);
                if self.usage != LeaseUse::RenewCopy {
                    return Ok(search.await?.is_none());
                }
                // Another shard that is down must not end the other leases of this keepalive.
                if self.has_silent_shard.load(Relaxed) {
                    return Ok(true);
                }
                match timeout(OTHER_COPIES_TIMEOUT, search).await {
                    Ok(Ok(name)) => Ok(name.is_none()),
                    Ok(Err(failure)) if failure.code == Code::NotFound => Err(failure),
                    _ => {
                        self.has_silent_shard.store(true, Relaxed);
                        Ok(true)
                    }
                }
            }
            LeaseUse::Show => Ok(false),
        }
    }
}
