//! Requests of a session whose permission check can't be completed at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_base::ShardId;
use atoll_cluster::auth::{LeaseCheck, LeaseUse};
use atoll_cluster::{ResponseBody, ShardRequest, ShardResponse, StreamQueryResponse};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Session, forward};
use crate::driver::{Batch, Caller};
use crate::gateway::access::{SessionAccess, Verdict};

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
            Verdict::Allowed => drop(tokio::spawn(forward(session, request, answers))),
            Verdict::ListsStreams(keyspace) => {
                tokio::spawn(list_streams(session, access.clone(), (request, keyspace), answers));
            }
            Verdict::DependsOnLease(rest) => {
                let (shard, is_ordered) = (request.shard, rest.usage == LeaseUse::Attach);
                let previous = if is_ordered { self.last.remove(&shard) } else { None };
                let task = check_lease(session, access.clone(), (request, rest), previous, answers);
                let task = tokio::spawn(task);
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
    if checked.is_ok() && must_forward {
        return forward(session, request, answers).await;
    }
    if let Err(failure) = checked.and_then(|()| session.ctx.submit(vec![request])) {
        let refusal = ShardResponse { origin, id, body: Err(failure) };
        let _ = answers.send(Batch::now(vec![refusal])).await;
    }
}

/// Responds with those streams of a shard that the caller may read.
async fn list_streams(
    session: Arc<Session>,
    access: SessionAccess,
    (request, keyspace): (ShardRequest, String),
    answers: mpsc::Sender<Batch>,
) {
    let ShardRequest { origin, id, shard, epoch, deadline, body } = request;
    let left = deadline.since(session.ctx.now());
    let listed = Caller::new(session.ctx.clone()).call_at((shard, epoch), body, left).await;
    let body = listed.body.and_then(|mut body| {
        if let ResponseBody::Stream(StreamQueryResponse::Names(names)) = &mut body {
            access.retain_readable(&keyspace, names)?;
        }
        Ok(body)
    });
    let _ = answers.send(Batch::now(vec![ShardResponse { origin, id, body }])).await;
}
