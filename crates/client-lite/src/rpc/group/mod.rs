//! Sends the calls that have waited for one key together, and keeps their order.
//!
//! Each write stays a command of its own, with its own id, revision and result. The commands leave
//! on one connection, and a node logs the commands of a connection on one key in their order. Only
//! a retry could break that order, so a group is sent once and never retried:
//!
//! - If a response is missing, the shard is asked for its recorded reply. That aborts a command which
//!   was not applied, so the outcome is final.
//! - A write that was refused for a passing reason goes back to its key's queue, where the first call
//!   retries alone. If a later write has taken effect, it is too late for that, and the call fails. So
//!   no write joins a group in which a node would prefer it to an earlier one ([`Precedence`]).
//! - A read is not sent. It reads the revision before the next write afterwards.
//!
//! If the locks of the writes' guards are in another shard, each write is a transaction, and the
//! commits are what is sent in order.
//!
//! A [`leaderless`] shard has no ids, but takes the writes of a group in one request.

mod leaderless;

use std::sync::Arc;

use atoll_api::{Command, Expiry, Guard, Op, PartKey, Replaces, Reply, Space, Target, Write};
use atoll_base::{Code, Failure, Happened, Retry, Revision, ShardId};
use atoll_client_connection::ids::CommandIdGuard;
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::node_connection::CallSpec;
use atoll_cluster::call::{Call, IdPool, stale_if_lock_moved};
use atoll_cluster::{
    AnswerForm, Copies, LeaderlessOp, LeaderlessResponse, LeaderlessResult, Protocol, RequestBody,
    ResponseBody,
};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use tokio::time::Instant;

use self::leaderless::{Plan, Step};
use super::call::{Applied, Inner, Where, check_format, unexpected};
use super::map::{KeyspaceRef, Route};

/// The most calls of a group. Their ids must fit into the window of one client id.
pub(super) const GROUP_CALLS_MAX: usize = 100;
/// A group ends with the call that brings it to so many bytes.
pub(super) const GROUP_BYTES_MAX: usize = 256 << 10;
/// The most writes in all groups of a client, which leaves most command ids to other calls.
pub(super) const GROUPED_WRITES_MAX: usize = 2048;

/// A waiting call that a group may send.
#[derive(Clone)]
pub(crate) struct Offer {
    pub(crate) handle: Arc<dyn Handle>,
    /// The key that selects the shard.
    pub(crate) key: Bytes,
    pub(crate) request: Request,
    /// Whether the call has another request to try if a byte quota refuses this one.
    pub(crate) retries_at_byte_quota: bool,
    /// `None` if waits for a rate quota put it off.
    pub(crate) deadline: Option<Instant>,
}

/// What a group needs of the keyspace handle through which a call was made.
pub(crate) trait Handle: Send + Sync {
    fn inner(&self) -> &Arc<Inner>;
    fn target(&self) -> KeyspaceRef<'_>;
    /// Its copies, whether they are local, and the address of its session; `None` if it has none of them.
    fn leaderless_options(&self) -> Option<(Option<Copies>, bool, Option<usize>)>;
    /// Sends a request with these options, and retries it.
    fn send_leaderless<'a>(
        &'a self,
        dest: Where<'a>,
        op: LeaderlessOp,
        deadline: Instant,
    ) -> BoxFuture<'a, Response>;
}

/// What a waiting call would send.
#[derive(Clone)]
pub(crate) enum Request {
    Read,
    /// A command, which may have guards.
    Command(Op),
    Leaderless(Write),
}

/// A node may accept a write while it delays or refuses an earlier one that is later in this list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Precedence {
    /// A cancel is never slowed down, and a rate quota has a reserve for deletes.
    FreesSpace,
    Ordinary,
    /// The node may have to check the right on the lease first.
    HasLease,
}

/// What a group has done for a call.
pub(crate) enum Sent {
    Applied(Applied),
    Leaderless(LeaderlessResponse),
    Read(Seen),
}

/// What a read finds at its place in a group.
pub(crate) enum Seen {
    Revision(Revision),
    /// In a leaderless shard.
    Value(Option<Bytes>),
}

/// `None` puts the call back into its key's queue.
pub(super) type Fate = Option<Result<Sent, Failure>>;

/// The outcome of a request to a leaderless shard.
pub(crate) type Response = Result<(ShardId, LeaderlessResponse), Failure>;

impl Offer {
    pub(super) fn has_route_of(&self, other: &Self) -> bool {
        let (own, its) = (self.handle.target(), other.handle.target());
        (own.name, own.id, &self.key) == (its.name, its.id, &other.key)
            && self.handle.leaderless_options() == other.handle.leaderless_options()
    }

    fn command(&self) -> Option<&Op> {
        if let Request::Command(op) = &self.request { Some(op) } else { None }
    }

    /// A node may hold a command back because of its guards. So the writes of a group have the same.
    pub(super) fn guards(&self) -> Option<&[Guard]> {
        self.command().map(|op| op.describe().guards)
    }

    pub(super) fn precedence(&self) -> Option<Precedence> {
        let description = self.command()?.describe();
        Some(match description.space {
            _ if description.lease.is_some() => Precedence::HasLease,
            Space::Frees => Precedence::FreesSpace,
            Space::DeletesKeys if self.is_strict_with_rate_quota() => Precedence::FreesSpace,
            _ => Precedence::Ordinary,
        })
    }

    fn is_strict_with_rate_quota(&self) -> bool {
        let inner = self.handle.inner();
        inner.look_up(self.dest()).is_ok_and(|route| {
            route.protocol != Protocol::Leaderless
                && inner.map.load().catalog.balance().quota(route.keyspace).rate.is_some()
        })
    }

    pub(super) fn bytes(&self) -> usize {
        let description = match &self.request {
            Request::Read => return 0,
            Request::Command(op) => op.describe(),
            Request::Leaderless(write) => return write.cost(),
        };
        match description.target {
            Target::Put(put) => put.value.len(),
            Target::Txn(txn) => txn.then.iter().filter_map(|it| it.describe().added_bytes).sum(),
            _ => description.messages.iter().map(|it| it.cost() as usize).sum(),
        }
    }

    fn dest(&self) -> Where<'_> {
        Where::Key { keyspace: self.handle.target(), key: &self.key }
    }
}

/// Returns the fates of the first calls. The others have not been sent.
pub(super) async fn send(calls: &[Offer]) -> Vec<Fate> {
    let Some(first) = calls.first() else { return Vec::new() };
    let inner = first.handle.inner();
    let end = |it: &Offer| it.deadline.unwrap_or_else(|| Instant::now() + inner.options.timeout);
    let deadline = calls.iter().map(end).fold(end(first), Instant::max);
    let Ok(route) = inner.look_up(first.dest()) else { return Vec::new() };
    if route.protocol == Protocol::Leaderless {
        return send_leaderless(calls, deadline).await;
    }
    // The shard refuses such calls.
    if first.handle.leaderless_options().is_some()
        || calls.iter().any(|it| matches!(it.request, Request::Leaderless(_)))
    {
        return Vec::new();
    }
    let writes = calls.iter().filter_map(Offer::command).cloned().collect();
    let Some(results) = send_strict(first, &route, writes, deadline).await else {
        return Vec::new();
    };
    let mut results = results.into_iter();
    let result_of = |call: &Offer| {
        let mut result = call.command().and_then(|_| results.next())?;
        if let Err(failure) = &mut result {
            inner.quota_waits.observe(failure);
            if failure.code == Code::DiskFull && call.retries_at_byte_quota {
                failure.retry = Retry::Now;
            }
        }
        Some(result)
    };
    judge(route.shard, calls.iter().map(result_of).collect())
}

/// Returns the final result of each write; `None` if nothing was sent.
async fn send_strict(
    first: &Offer,
    route: &Route,
    writes: Vec<Op>,
    deadline: Instant,
) -> Option<Vec<Result<Reply, Failure>>> {
    let inner = first.handle.inner();
    let _permits = inner.key_order.grouped_writes.try_acquire_many(writes.len() as u32).ok()?;
    let ids = take_ids(route, writes.len())?;
    let key = &PartKey { keyspace: route.keyspace, key: first.key.clone() };
    let guards = writes.first()?.describe().guards;
    inner.check_guards(guards).ok()?;
    if !inner.has_locks_in(route.shard, guards) {
        return inner.commit_in_order((key, route), writes, ids, deadline).await;
    }
    send_in_order(inner, (key, route), writes, &ids, deadline).await
}

/// Sends commands for the shard of `key` once, in order. Returns the final result of each; `None` if
/// nothing was sent.
pub(crate) async fn send_in_order(
    inner: &Inner,
    (key, route): (&PartKey, &Route),
    writes: Vec<Op>,
    ids: &[CommandIdGuard],
    deadline: Instant,
) -> Option<Vec<Result<Reply, Failure>>> {
    let format = inner.map.load().catalog.format();
    let with_id = |(op, id): (Op, &CommandIdGuard)| {
        let body = RequestBody::Command(Command { id: Some(id.id), op });
        check_format(&body, format).is_ok().then_some(body)
    };
    let bodies = writes.into_iter().zip(ids).map(with_id).collect::<Option<Vec<_>>>()?;
    let request = |body| CallSpec { shard: route.shard, epoch: route.epoch, deadline, body };
    let requests = bodies.iter().cloned().map(request).collect();
    let node = Arc::clone(inner.map.load().node(route.node).ok()?);
    let new_leader = || Box::pin(inner.new_leader(route)) as _;
    let responses = node.session().call_in_order(requests, new_leader).await?;
    let results = responses.into_iter().zip(ids).map(|(response, id)| reply_in(response, id));
    // From the last one on, so that no command that is still on its way follows an aborted one.
    let results = results.zip(ids.iter().zip(bodies)).rev();
    let results = results.map(|(result, sent)| final_result(inner, result, sent, key, deadline));
    Some(join_all(results).await.into_iter().rev().collect())
}

/// The ids belong to one client id, so that an expired session refuses all of them or none.
fn take_ids(route: &Route, count: usize) -> Option<Vec<CommandIdGuard>> {
    let mut ids: Vec<CommandIdGuard> = Vec::new();
    let mut first = 0;
    while ids.len() - first < count {
        let id = route.state.ids.take(IdPool::Writes, None).ok()?;
        if ids.last().is_some_and(|last| last.id.client != id.id.client) {
            first = ids.len();
        }
        ids.push(id);
    }
    Some(ids.split_off(first))
}

fn reply_in(
    response: Result<ResponseBody, Failure>,
    id: &CommandIdGuard,
) -> Result<Reply, Failure> {
    match response {
        Ok(ResponseBody::Command(reply)) => Ok(reply),
        Ok(other) => Err(unexpected("a command", &other)),
        Err(failure) if failure.code == Code::SessionExpired => {
            id.retire();
            // This attempt was not executed.
            Err(failure.with_happened(Happened::No))
        }
        Err(failure) => Err(stale_if_lock_moved(failure)),
    }
}

async fn final_result(
    inner: &Inner,
    result: Result<Reply, Failure>,
    (id, body): (&CommandIdGuard, RequestBody),
    key: &PartKey,
    deadline: Instant,
) -> Result<Reply, Failure> {
    let lost = match result {
        Err(failure) if failure.happened == Happened::Maybe => failure,
        result => return result,
    };
    if let Some(reply) = inner.recorded_reply(id.id.into(), key, deadline).await? {
        return Ok(reply);
    }
    // The shard has recorded the command's own refusal, or else the abort. A repeat tells which.
    let mut repeat = Call::read().ending_on(Code::Conflict);
    match inner.run(&mut repeat, Where::Part(key), deadline, |_| body.clone()).await {
        Ok((_, ResponseBody::Command(reply))) => Ok(reply),
        Err(refusal) if refusal.code != Code::Conflict => Err(refusal.with_happened(Happened::No)),
        _ => Err(lost.with_retry(Retry::Now).with_happened(Happened::No)),
    }
}

/// Decides about each call from the results of the writes. A read has no result.
fn judge(shard: ShardId, results: Vec<Option<Result<Reply, Failure>>>) -> Vec<Fate> {
    let may_have_effect =
        |it: &Result<Reply, Failure>| !it.as_ref().is_err_and(|it| it.happened == Happened::No);
    let last_effect = results.iter().rposition(|it| it.as_ref().is_some_and(may_have_effect));
    let after_effects = last_effect.map_or(0, |at| at + 1);
    let needs_retry = |it: &Option<_>| matches!(it, Some(Err(failure)) if is_passing(failure));
    let retried = results[after_effects..].iter().position(needs_retry);
    let decided = retried.map_or(results.len(), |at| after_effects + at);
    let mut fates = Vec::new();
    // What a read at this place gets.
    let mut read: Option<Result<Revision, Failure>> = None;
    for result in results.into_iter().take(decided).rev() {
        fates.push(match result {
            None => read.clone().map(|it| it.map(|at| Sent::Read(Seen::Revision(at)))),
            Some(Ok(reply)) => {
                read = revision_before(&reply).map(Ok);
                Some(Ok(Sent::Applied(Applied { shard, reply })))
            }
            Some(Err(failure)) => {
                if failure.happened != Happened::No {
                    read = Some(Err(failure_of_earlier_read(&failure)));
                }
                Some(Err(failure))
            }
        });
    }
    fates.reverse();
    fates
}

/// A read fails if the write after it has no known revision, because it would read just before that.
fn failure_of_earlier_read(of_write: &Failure) -> Failure {
    if of_write.code != Code::ReplyForgotten {
        return of_write.clone().with_happened(Happened::No);
    }
    // The write must not be repeated, but the read may be.
    let text = "the response to the next write of the key was lost, so the read has no revision";
    Failure::new(Code::Unreachable, text).with_retry(Retry::Now).with_happened(Happened::No)
}

/// Whether a call that is alone would go on after this refusal.
fn is_passing(failure: &Failure) -> bool {
    let is_outdated = matches!(failure.code, Code::SessionExpired | Code::NotFound);
    failure.happened == Happened::No && (failure.retry != Retry::Never || is_outdated)
}

fn revision_before(reply: &Reply) -> Option<Revision> {
    match reply {
        Reply::Delete { revision, deleted: 0, .. } => Some(*revision),
        _ => reply.revision().map(|it| Revision(it.0.saturating_sub(1))),
    }
}

/// As [`send`], for a leaderless shard.
async fn send_leaderless(calls: &[Offer], deadline: Instant) -> Vec<Fate> {
    let Some(first) = calls.first() else { return Vec::new() };
    let request = |op| first.handle.send_leaderless(first.dest(), op, deadline);
    let (mut plan, mut fates) = (Plan::default(), Vec::new());
    if let Some((delete @ Write::Delete { replaces: Replaces::All, .. }, _)) = write_of(first) {
        let response = request(LeaderlessOp::Write(vec![delete])).await;
        plan.value = response.is_ok().then_some(None);
        fates.push(fate(first, response));
        if plan.value.is_none() {
            return fates;
        }
    }
    let calls = &calls[fates.len()..];
    let step_of = |call: &Offer| match call.request {
        Request::Read => plan.add_read(),
        _ => write_of(call).and_then(|(write, expiry)| plan.add_write(write, expiry)),
    };
    let steps: Vec<_> = calls.iter().map_while(step_of).collect();
    let shared = async {
        match plan.expiry {
            _ if plan.writes.is_empty() => None,
            Some(expiry) => Some(request(LeaderlessOp::ExpiringWrite(plan.writes, expiry)).await),
            None => Some(request(LeaderlessOp::Write(plan.writes)).await),
        }
    };
    let own_request = |step: &Step| match step {
        Step::Alone(write) => Some(request(LeaderlessOp::Write(vec![write.clone()]))),
        _ => None,
    };
    let (shared, alone) = join(shared, join_all(steps.iter().filter_map(own_request))).await;
    let mut alone = alone.into_iter();
    fates.extend(calls.iter().zip(steps).map(|(call, step)| match (step, &shared) {
        (Step::Alone(_), _) => fate(call, alone.next()?),
        (Step::Removes(count), shared) => fate(call, with_count(shared.clone()?, count)),
        (Step::Finds(_), Some(Err(failure))) => {
            let failure = failure.clone();
            (failure.happened != Happened::No).then(|| Err(failure.with_happened(Happened::No)))
        }
        (Step::Finds(value), _) => Some(Ok(Sent::Read(Seen::Value(value)))),
    }));
    fates
}

fn body_of(call: &Offer) -> Option<RequestBody> {
    Some(RequestBody::Command(Command::anonymous(call.command()?.clone())))
}

/// The call's write as a leaderless shard takes it.
fn write_of(call: &Offer) -> Option<(Write, Option<Expiry>)> {
    if let Request::Leaderless(write) = &call.request {
        return Some((write.clone(), None));
    }
    match LeaderlessOp::of(&body_of(call)?).ok()? {
        LeaderlessOp::Write(mut writes) => Some((writes.pop()?, None)),
        LeaderlessOp::ExpiringWrite(mut writes, expiry) => Some((writes.pop()?, Some(expiry))),
        _ => None,
    }
}

fn with_count(mut response: Response, count: u64) -> Response {
    if let Ok((_, it)) = &mut response
        && let LeaderlessResult::Written { replaced, .. } = &mut it.result
    {
        *replaced = count;
    }
    response
}

fn fate(call: &Offer, response: Response) -> Fate {
    let (shard, response) = match response {
        Ok(response) => response,
        // The refusal may be due to another write of the request.
        Err(failure) if failure.happened == Happened::No => return None,
        Err(failure) => return Some(Err(failure)),
    };
    let Some(body) = body_of(call) else { return Some(Ok(Sent::Leaderless(response))) };
    Some(match response.in_form(AnswerForm::of(&body)) {
        ResponseBody::Command(reply) => Ok(Sent::Applied(Applied { shard, reply })),
        other => Err(unexpected("a command", &other)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_before_a_forgotten_reply_may_be_repeated() {
        let forgotten = Failure::new(Code::ReplyForgotten, "lost").with_happened(Happened::Yes);
        let fates = judge(ShardId(2), vec![None, Some(Err(forgotten.clone()))]);
        let [Some(Err(read)), Some(Err(write))] = &fates[..] else { panic!("both must fail") };
        assert_eq!(
            (read.code, read.happened, read.retry),
            (Code::Unreachable, Happened::No, Retry::Now)
        );
        assert_eq!(*write, forgotten);
    }
}
