//! Lets a node in the leaders' region coordinate a transaction, by the call `Kv.Transact`.
//!
//! The client chooses the id and knows the anchor, so after a lost response it gets the outcome from
//! the anchor's shard.

use std::time::Duration;

use atoll_api::{PartKey, StepTarget, StreamReply, TxnResult, TxnStep};
use atoll_base::{Code, Failure, Happened, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::link::Connector as _;
use atoll_cluster::call::IdPool;
use atoll_cluster::routing::LeaderSearch;
use atoll_cluster::txn::{Outcome, Plan};
use atoll_transport::call::{decode_transacted, encode_transact};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;

use super::TxnResponse;
use super::once::OnceResponse;
use super::terms::Terms;
use super::ticket::TxnTicket;
use crate::rpc::call::Inner;
use crate::rpc::map::Route;

/// The longest that a node works on a call.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

impl Inner {
    /// `None` if nothing has happened, and the client coordinates itself.
    ///
    /// Boxed, so that only this crate compiles it.
    pub(super) fn delegate<'a>(
        &'a self,
        plan: &'a Plan,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Option<Outcome>> {
        Box::pin(async move {
            let (anchor, route) = self.far_anchor(plan)?;
            let caller = self.caller(&route);
            let id_guard =
                route.state.ids.take(IdPool::Writes, caller.as_deref().or(terms.user)).ok()?;
            let request = encode_transact(id_guard.id, plan.clone(), &self.map.load().catalog)?;
            let node = self.map.load().node(route.node).ok()?.clone();
            let connect = node.channel.get_or_try_init(|| self.links.channel(&node.address));
            let channel = self.unless_silent(connect, &route, terms.deadline).await.ok()?;
            let call = self.transact(channel, request, terms.deadline);
            let failure = match self.unless_silent(call, &route, terms.deadline).await {
                Ok(OnceResponse { txn, is_repeated: true }) => {
                    return Some(without_results(plan, txn, terms));
                }
                Ok(OnceResponse {
                    txn: TxnResponse { shard, revision, succeeded, results },
                    ..
                }) => {
                    return Some(Outcome::Done { shard, revision, succeeded, results });
                }
                Err(failure) => failure,
            };
            match (failure.code, failure.happened) {
                // A gateway needs the place of the refusal, which it gets from its own attempt.
                (Code::PreconditionFailed, Happened::No) if terms.user.is_none() => {
                    return Some(Outcome::Failed(failure, None));
                }
                (Code::Conflict, Happened::No) => return Some(Outcome::Repeat(failure)),
                // The id was sent once, and refused.
                (Code::SessionExpired, _) => {
                    id_guard.retire();
                    return None;
                }
                // gRPC has these codes also for a response that was lost.
                (Code::TooLarge | Code::Overloaded, _) | (_, Happened::Maybe | Happened::Yes) => {}
                (_, Happened::No) => return None,
            }
            match self.recorded(plan, (id_guard.id, &anchor), terms.deadline).await {
                Ok(recorded) => recorded.map(|txn| without_results(plan, txn, terms)),
                Err(failure) => {
                    id_guard.retire();
                    let ticket = TxnTicket::new(self, id_guard.id.into(), &anchor, terms.selected);
                    Some(Outcome::Failed(ticket.attach(failure), None))
                }
            }
        })
    }

    /// The anchor and its leader, if that should coordinate.
    fn far_anchor(&self, plan: &Plan) -> Option<(PartKey, Route)> {
        let map = self.map.load();
        let route = |at: &PartKey| map.route_for_keys(map.find_in(at.keyspace, &at.key).ok()?).ok();
        let leaders: Option<Vec<_>> = plan.keys().map(|key| Some(route(&key)?.node)).collect();
        let anchor = plan.anchor().ok()?;
        let route = route(&anchor)?;
        map.proximity()?.delegates(leaders?).then_some((anchor, route))
    }

    async fn transact(
        &self,
        channel: &Channel,
        request: pb::TransactRequest,
        deadline: Instant,
    ) -> Result<OnceResponse, Failure> {
        let client = KvClient::new(channel.clone());
        let client = client.max_decoding_message_size(self.options.message_bytes_max);
        let credentials = self.links.credentials();
        let call = credentials.call(channel, |token| async {
            let mut request = token.request(request.clone());
            request
                .set_timeout(deadline.saturating_duration_since(Instant::now()).min(TIMEOUT_MAX));
            client.clone().transact(request).await
        });
        let response = call.await?.into_inner();
        let (shard, is_repeated) = (ShardId(response.shard), response.repeated);
        let (revision, succeeded, results) = decode_transacted(response)?;
        Ok(OnceResponse { txn: TxnResponse { shard, revision, succeeded, results }, is_repeated })
    }

    /// Ends the wait at the deadline, or when another node leads the shard and this one is silent or
    /// knows no leader. Its status also corrects the client's view of the leader.
    async fn unless_silent<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
        route: &Route,
        deadline: Instant,
    ) -> Result<T, Failure> {
        let replaced = async {
            loop {
                while let Some(status) =
                    self.status_of(route.shard, route.node, LeaderSearch::TIMEOUT).await
                    && status.leader.is_some()
                {
                    route.state.learn_leader(status.leader);
                    sleep(LeaderSearch::SLOW_AFTER).await;
                }
                // The same node may be elected again, and fall silent later.
                if let Ok(leader) =
                    tokio::time::timeout(2 * LeaderSearch::TIMEOUT, self.new_leader(route)).await
                {
                    return route.state.learn_leader(Some(leader));
                }
            }
        };
        tokio::select! {
            result = call => return result,
            () = replaced => {}
            () = sleep_until(deadline) => {}
        }
        let text = format!("node {} did not respond to a transaction in time", route.node);
        Err(Failure::new(Code::DeadlineExceeded, text))
    }
}

/// The outcome of a transaction whose response was lost. Only plain puts, acks and naks have results that
/// are known without it.
fn without_results(plan: &Plan, txn: TxnResponse, terms: Terms<'_>) -> Outcome {
    let TxnResponse { shard, revision, succeeded, .. } = txn;
    let result = |(_, step): &(_, TxnStep)| match step.describe().target {
        StepTarget::Set(_) if step.describe().needs_read => None,
        StepTarget::Set(_) => Some(TxnResult::Put { previous: None }),
        StepTarget::Stream(step) => step.delivery().map(|_| TxnResult::Stream(StreamReply::Done)),
        StepTarget::Delete(_) | StepTarget::Range(_) | StepTarget::Txn(_) => None,
    };
    let steps = if succeeded { &plan.then } else { &plan.otherwise };
    match steps.iter().map(result).collect::<Option<Vec<_>>>() {
        None if terms.needs_results => {
            let text = format!("applied at revision {revision}, the response was lost");
            Outcome::Failed(Failure::new(Code::ReplyForgotten, text), None)
        }
        results => {
            Outcome::Done { shard, revision, succeeded, results: results.unwrap_or_default() }
        }
    }
}
