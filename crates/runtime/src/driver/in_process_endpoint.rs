//! The endpoint for in-process clients, with the same requests and responses as a session.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use atoll_base::{Failure, ShardId, Time};
use atoll_client::link::{Answers, InProcessNode};
use atoll_client::observer::as_reply;
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, ShardResponse};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use super::metrics::node_metrics::observe;
use super::node_context::{NodeContext, WatchCredit};
use super::queues::response_router::Attached;
use crate::mutex::lock;

/// Passes the calls of a client in the node's process to the lanes.
pub struct InProcessEndpoint {
    ctx: Arc<NodeContext>,
    /// Watches and their shards, by call.
    watches: Arc<Mutex<Watches>>,
}

type Watches = BTreeMap<(CallerId, u64), ShardId>;

impl InProcessEndpoint {
    /// Creates the endpoint of a node.
    pub fn new(ctx: Arc<NodeContext>) -> Self {
        Self { ctx, watches: Arc::default() }
    }
}

impl InProcessNode for InProcessEndpoint {
    fn attach(&self) -> (CallerId, Answers) {
        let Attached { origin, answers, .. } = self.ctx.attach();
        let (ctx, watches) = (self.ctx.clone(), self.watches.clone());
        let answers = ReceiverStream::new(answers).map(move |mut batch| {
            observe(&ctx.metrics.reply, batch.left_at.elapsed());
            let credits = batch.answers.iter().filter_map(|it| credit(it, &watches));
            // Delivered events return credits to their watches.
            ctx.credit(credits.collect());
            let stages = batch.stages.iter().map(as_reply);
            batch.answers.extend(stages.map(|(id, body)| ShardResponse {
                origin,
                id,
                body,
                place: None,
            }));
            batch.answers
        });
        // Only the node holds a sender, so that the queue closes when it disconnects.
        (origin, Box::pin(answers))
    }

    fn detach(&self, origin: CallerId) {
        lock(&self.watches).retain(|(owner, _), _| *owner != origin);
        self.ctx.detach(origin);
    }

    fn submit(&self, requests: Vec<ShardRequest>) -> Result<(), Failure> {
        for request in &requests {
            if request.body.is_watch() {
                lock(&self.watches).insert((request.origin, request.id), request.shard);
            }
            if let RequestBody::CancelWatch { watch } = request.body {
                lock(&self.watches).remove(&(request.origin, watch));
            }
        }
        self.ctx.submit(requests)
    }

    fn now(&self) -> Time {
        self.ctx.now()
    }
}

fn credit(answer: &ShardResponse, watches: &Mutex<Watches>) -> Option<WatchCredit> {
    let Ok(ResponseBody::Watch(_) | ResponseBody::Observed(_)) = answer.body else { return None };
    let (origin, watch) = (answer.origin, answer.id);
    lock(watches).get(&(origin, watch)).map(|&shard| WatchCredit { origin, watch, shard })
}
