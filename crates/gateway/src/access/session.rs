//! The checks of a session's requests.
//!
//! A session keeps its initial rights and ends when they change (ACCESS-3). The client then
//! reconnects, logs in again if necessary, and resumes its watches, which rechecks them.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use atoll_api::{Command, Description, KeyEnd, Op, Target, TxnStep, UserHash};
use atoll_base::{Code, Failure, ShardId};
use atoll_cluster::auth::{Action, AuthMode, Check, Denied, LeaseCheck, Level, Rights};
use atoll_cluster::quota::QuotaResponse;
use atoll_cluster::{Catalog, RequestBody, ResponseBody, ShardRequest, StreamQueryResponse};
use atoll_runtime::diagnostics::{Requester, Role};
use bytes::Bytes;

use super::Stage;
use super::leases::{LeftOut, Searched, left_out};
use super::login::{CallerRights, Login};

const CALL: &str = "/atoll.v1.Session/Open";
const KEY_BYTES_SHOWN: usize = 48;

/// The caller of one session.
#[derive(Clone)]
pub struct SessionAccess {
    login: Login,
    /// Read before `caller`.
    stage: Stage,
    /// An error while the node is starting.
    caller: Result<Arc<CallerRights>, Failure>,
}

/// The result of a check that did not reject the request.
pub enum Verdict {
    /// The request may run.
    Allowed,
    /// `SessionAccess::check_lease` decides.
    DependsOnLease(LeaseCheck),
    /// Allowed, but `SessionAccess::filter` must see the response, which is of this keyspace.
    Filtered(String),
}

impl SessionAccess {
    /// Starts checking the requests of a session.
    pub fn new(login: Login) -> Self {
        Self { stage: login.stage(), caller: login.caller(), login }
    }

    /// Returns the sender of the session's requests; `None` while the node is starting.
    pub fn requester(&self) -> Option<&Arc<Requester>> {
        self.caller.as_ref().ok().map(|caller| &caller.requester)
    }

    /// Returns false when the session must end.
    pub fn refresh(&mut self) -> bool {
        self.stage = self.login.stage();
        match (&self.caller, self.login.caller()) {
            (Ok(old), Ok(new)) if Arc::ptr_eq(old, &new) => true,
            (Ok(old), Ok(new)) if *old != new => false,
            (_, Err(failure)) => failure.code != Code::Unauthenticated,
            (_, new) => {
                self.caller = new;
                true
            }
        }
    }

    /// Checks a request. A range of the catalog is first cut to what the caller may read.
    pub fn check(&self, request: &mut ShardRequest) -> Result<Verdict, Failure> {
        let caller = self.caller.as_ref().map_err(Failure::clone)?;
        let access = self.login.access();
        if self.stage < Stage::Confirmed
            && self.stage < access.ctx.catalog.with(|it| Stage::of_request(request, it))
        {
            return Err(access.unconfirmed());
        }
        if request.shard == ShardId::SYSTEM {
            skip_to(caller.rights.catalog_start(), &mut request.body);
        }
        if let RequestBody::Command(Command { op: Op::Owned(_), .. }) = request.body
            && caller.requester.role == Role::Limited
        {
            let text = "command refused: only a node may name the user of a command";
            return Err(Failure::new(Code::PermissionDenied, text));
        }
        if caller.mode != AuthMode::Off {
            let view = &self.login.access().ctx.catalog;
            let rule = |rights: &Rights| view.with(|catalog| check(rights, request, catalog));
            let Some(checked) = rule(&caller.rights) else {
                let text = format!("shard {} is not in the catalog of this node", request.shard);
                return Err(Failure::new(Code::StaleEpoch, text));
            };
            if let Err(Denied::Lease(mut rest)) = checked {
                let start =
                    |it: &Catalog| Some(it.shard(request.shard)?.record.descriptor.start.clone());
                let start = view.with(start).unwrap_or_default();
                let without_key = rest.leases.iter_mut().filter(|(key, _)| key.is_empty());
                without_key.for_each(|(key, _)| key.clone_from(&start));
                return Ok(Verdict::DependsOnLease(rest));
            }
            self.decide(caller, request, checked, |r| rule(r).unwrap_or(Err(Denied::Root)))?;
            if caller.requester.role == Role::Limited
                && matches!(request.body, RequestBody::Reserve(_) | RequestBody::TxnGet(_))
            {
                view.with(|catalog| limit_to_writable(&caller.rights, request, catalog));
            }
            if request.body.describe().is_filtered && caller.rights.level() == Level::User {
                let keyspace = view.with(|it| keyspace_of(request, it).map(str::to_owned));
                return Ok(Verdict::Filtered(keyspace.unwrap_or_default()));
            }
        }
        if request.shard == ShardId::SYSTEM
            && let RequestBody::Command(Command { op, .. }) = &request.body
        {
            self.audit(op);
        }
        if let RequestBody::Command(Command { op, .. }) = &request.body
            && let Description { creates_stream: true, target: Target::Stream(stream), .. } =
                op.describe()
        {
            // The shard does not know partitions, and would create a second stream of the name.
            access.ctx.catalog.with(|it| match it.live_shard(request.shard) {
                Some(shard) => it.partitioned().check_free(shard.keyspace, stream),
                None => Ok(()),
            })?;
        }
        Ok(Verdict::Allowed)
    }

    /// Makes the caller the owner of all that its request stores. Only a node may name another.
    pub fn set_owner(&self, request: &mut ShardRequest) {
        let Ok(caller) = &self.caller else { return };
        if caller.rights.level() == Level::Node {
            return;
        }
        request.body.replace_reader(|| caller.requester.user_with_share().map(UserHash::of));
        if let RequestBody::Command(command) = &mut request.body {
            command.op.take_user();
            command.op.replace_owner(|| self.login.owner_of(caller));
            let user = caller.requester.user_of_commands();
            command.set_user(user.filter(|_| request.shard != ShardId::SYSTEM));
        }
    }

    /// Completes a check. Returns the leases to leave out if the request is a keepalive.
    pub async fn check_lease(
        &self,
        request: &ShardRequest,
        rest: LeaseCheck,
    ) -> Result<LeftOut, Failure> {
        let caller = self.caller.as_ref().map_err(Failure::clone)?;
        let Searched { checked, has_silent_shard } = self.login.search_leases(caller, rest).await?;
        if has_silent_shard
            && caller.mode == AuthMode::On
            && let Err(Denied::Lease(denied)) = &checked
        {
            let text = "another user's lease was not renewed: a shard with a copy does not respond";
            let ids = denied.leases.iter().map(|(_, id)| *id).collect();
            // On this code the libraries divide their batch, and so learn of the other renewals.
            return Ok(LeftOut { ids, failure: Some(Failure::new(Code::PermissionDenied, text)) });
        }
        let count =
            if let RequestBody::KeepAlive { leases } = &request.body { leases.len() } else { 0 };
        let ids = left_out(count, checked, |it| self.decide(caller, request, it, |_| Ok(())))?;
        Ok(LeftOut { ids, failure: None })
    }

    /// As [`Login::decide`]. A line in the audit log names the request.
    fn decide(
        &self,
        caller: &CallerRights,
        request: &ShardRequest,
        checked: Result<(), Denied>,
        rule: impl Fn(&Rights) -> Result<(), Denied>,
    ) -> Result<(), Failure> {
        if checked.is_ok() && caller.user.is_some() {
            return Ok(());
        }
        let catalog = &self.login.access().ctx.catalog;
        let keyspace = catalog.with(|it| keyspace_of(request, it).unwrap_or("?").to_owned());
        let call = format!("{CALL} {} in {keyspace}", name_of(&request.body));
        self.login.decide(caller, &call, checked, rule)
    }

    /// Removes from a response what the caller may not read.
    pub fn filter(&self, keyspace: &str, response: &mut ResponseBody) -> Result<(), Failure> {
        match response {
            ResponseBody::Stream(StreamQueryResponse::Names(names)) => {
                self.login.retain_readable(keyspace, names)?;
            }
            ResponseBody::Quota(QuotaResponse::Readable(all)) => self.login.narrow(all)?,
            ResponseBody::Command(reply) => {
                let caller = self.login.caller()?;
                let (rights, mut may_read) = (&caller.rights, true);
                reply.for_each_pair(&mut |pair| {
                    may_read &= rights.allows(Action::Read, keyspace, &pair.key, &KeyEnd::Single);
                });
                if !may_read && caller.mode == AuthMode::On {
                    reply.remove_pairs();
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Logs the records of users that a command on the catalog writes.
    fn audit(&self, op: &Op) {
        let steps = match op.describe().target {
            Target::Txn(txn) => &txn.then[..],
            Target::Put(put) => &[TxnStep::Put(put.clone())],
            Target::Delete(delete) => &[TxnStep::Delete(delete.clone())],
            _ => return,
        };
        let change = self.login.access().auth().unwrap_or_default().describe(steps);
        if !change.is_empty() {
            self.login.audit_change(CALL, &change);
        }
    }
}

/// Returns `None` for a denial that may be due to an unknown shard.
fn check(rights: &Rights, request: &ShardRequest, catalog: &Catalog) -> Option<Result<(), Denied>> {
    let keyspace = keyspace_of(request, catalog);
    // An unknown keyspace is treated as one of Atoll's own.
    let check = Check { rights, keyspace: keyspace.unwrap_or("atoll.") };
    Some(check.request(&request.body, catalog)).filter(|done| done.is_ok() || keyspace.is_some())
}

/// A user who may only read a key must not hold up its writers.
fn limit_to_writable(rights: &Rights, request: &mut ShardRequest, catalog: &Catalog) {
    let check = Check { rights, keyspace: keyspace_of(request, catalog).unwrap_or_default() };
    match &mut request.body {
        RequestBody::Reserve(reservation) => check.limit_reservation(reservation, catalog),
        RequestBody::TxnGet(get) if check.key(Action::Write, &get.key).is_err() => {
            request.body = get.plain();
        }
        _ => {}
    }
}

fn keyspace_of<'a>(request: &ShardRequest, catalog: &'a Catalog) -> Option<&'a str> {
    match request.shard {
        ShardId::SYSTEM => Some("system"),
        id => catalog.shard(id).and_then(|at| catalog.keyspace_name(at.record.descriptor.keyspace)),
    }
}

/// Names a request by its variants, such as `Get` or `Stream.Delete`, and a transaction's first key.
fn name_of(body: &RequestBody) -> String {
    /// Stops the formatting before the first field, which may be large or secret.
    struct Variants(String);
    impl fmt::Write for Variants {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            match text {
                "(" => self.0.push('.'),
                _ if text.starts_with(char::is_uppercase) && !text.ends_with("Op") => {
                    self.0 += text
                }
                _ => return Err(fmt::Error),
            }
            Ok(())
        }
    }
    let mut name = Variants(String::new());
    let _ = match body {
        RequestBody::Command(command) if let Op::Txn(txn) = command.op.without_user() => {
            let key = txn.first_key().map_or(&[][..], |key| &key[..key.len().min(KEY_BYTES_SHOWN)]);
            return format!("Txn on {}", key.escape_ascii());
        }
        RequestBody::Command(command) => write!(name, "{:?}", command.op.without_user()),
        other => write!(name, "{other:?}"),
    };
    name.0.trim_end_matches('.').to_owned()
}

fn skip_to(first: &'static [u8], body: &mut RequestBody) {
    let (start, end): (_, &KeyEnd) = match body {
        RequestBody::Range { query, .. } | RequestBody::ExpiringRange { query, .. } => {
            (&mut query.start, &query.end)
        }
        RequestBody::Watch(watch) => (&mut watch.start, &watch.end),
        _ => return,
    };
    if end.contains(start, first) {
        *start = Bytes::from_static(first);
    }
}
