//! Requests of a session whose permission check can't be completed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_base::{Failure, LeaseId, ShardId};
use atoll_cluster::auth::{LeaseCheck, LeaseUse};
use atoll_cluster::{RequestBody, ResponseBody, ShardRequest, ShardResponse};
use atoll_gateway::access::{LeftOut, SessionAccess, Verdict, in_order};
use atoll_runtime::driver::{Batch, LocalCaller};
use atoll_runtime::spawn::{Scope, spawn};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Session, forward};

/// Starts the tasks of such requests.
pub(super) struct Deferred {
    session: Arc<Session>,
    answers: mpsc::Sender<Batch>,
    /// The last request to each shard that attaches something to a lease. These are checked
    /// concurrently and submitted in order: a lock request must precede its cancellation.
    last: BTreeMap<ShardId, JoinHandle<()>>,
}

impl Deferred {
    pub(super) fn new(session: Arc<Session>, answers: mpsc::Sender<Batch>) -> Self {
        Self { session, answers, last: BTreeMap::new() }
    }

    pub(super) fn start(
        &mut self,
        access: &SessionAccess,
        request: ShardRequest,
        verdict: Verdict,
    ) {
        let (session, answers) = (self.session.clone(), self.answers.clone());
        match verdict {
            Verdict::Allowed => drop(spawn(Scope::Isolated, forward(session, request, answers))),
            Verdict::Filtered(keyspace) => {
                spawn(
                    Scope::Isolated,
                    filter_response(session, access.clone(), (request, keyspace), answers),
                );
            }
            Verdict::DependsOnLease(rest) => {
                let (shard, is_ordered) = (request.shard, rest.usage == LeaseUse::Attach);
                let previous = if is_ordered { self.last.remove(&shard) } else { None };
                let task = check_lease(session, access.clone(), (request, rest), previous, answers);
                let task = spawn(Scope::Isolated, task);
                self.last.extend(is_ordered.then_some((shard, task)));
            }
        }
    }
}

/// Submits a request after `previous` if its caller may use its leases.
async fn check_lease(
    session: Arc<Session>,
    access: SessionAccess,
    (request, mut rest): (ShardRequest, LeaseCheck),
    previous: Option<JoinHandle<()>>,
    answers: mpsc::Sender<Batch>,
) {
    let (origin, id, must_forward) = (request.origin, request.id, session.must_forward(&request));
    if must_forward && rest.usage == LeaseUse::RenewCopy {
        rest.usage = LeaseUse::Renew;
    }
    let checked = access.check_lease(&request, rest).await;
    if let Some(previous) = previous {
        let _ = previous.await;
    }
    let body = match checked {
        Ok(LeftOut { ids, failure }) if !ids.is_empty() => {
            let renewed = renew_others(&session, request, &ids).await;
            renewed.and_then(|response| failure.map_or(Ok(response), Err))
        }
        Ok(_) if must_forward => return forward(session, request, answers).await,
        Ok(_) => match session.ctx.submit(vec![request]) {
            Ok(()) => return,
            Err(failure) => Err(failure),
        },
        Err(failure) => Err(failure),
    };
    let _ = answers.send(Batch::now(vec![ShardResponse { origin, id, body, place: None }])).await;
}

/// Serves a keepalive without some of its leases.
async fn renew_others(
    session: &Session,
    mut request: ShardRequest,
    left_out: &BTreeSet<LeaseId>,
) -> Result<ResponseBody, Failure> {
    let mut ids = Vec::new();
    if let RequestBody::KeepAlive { leases } = &mut request.body {
        ids.clone_from(leases);
        leases.retain(|id| !left_out.contains(id));
    }
    let mut response = call(session, request).await?;
    let body = if let ResponseBody::LeaseCopies(copies) = &mut response {
        &mut copies.0
    } else {
        &mut response
    };
    if let ResponseBody::KeptAlive(kept) = body {
        *kept = in_order(&ids, kept);
    }
    Ok(response)
}

/// Returns the response of the local replica, instead of sending it to the client.
async fn call(session: &Session, request: ShardRequest) -> Result<ResponseBody, Failure> {
    let ShardRequest { shard, epoch, deadline, body, .. } = request;
    let left = deadline.since(session.ctx.now());
    LocalCaller::new(session.ctx.clone()).call_at((shard, epoch), body, left).await.body
}

/// Responds with those parts of the response that the caller may read.
async fn filter_response(
    session: Arc<Session>,
    access: SessionAccess,
    (request, keyspace): (ShardRequest, String),
    answers: mpsc::Sender<Batch>,
) {
    let (origin, id) = (request.origin, request.id);
    let body = call(&session, request).await.and_then(|mut body| {
        access.filter(&keyspace, &mut body)?;
        Ok(body)
    });
    let _ = answers.send(Batch::now(vec![ShardResponse { origin, id, body, place: None }])).await;
}
