//! The endpoint for in-process clients, with the same requests and responses as a session.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use atoll_base::{Failure, ShardId, Time};
use atoll_client::link::{Answers, InProcessNode};
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, ShardResponse};
use atoll_wire::v1::StageTimes;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::driver::{Attached, NodeContext, WatchCredit, observe};
use crate::mutex::lock;

pub(super) struct InProcessEndpoint {
    ctx: Arc<NodeContext>,
    /// Watches and their shards, by call.
    watches: Arc<Mutex<Watches>>,
    /// The times of the responses that each caller is taking.
    stages: Arc<Mutex<BTreeMap<CallerId, Vec<StageTimes>>>>,
}

type Watches = BTreeMap<(CallerId, u64), ShardId>;

impl InProcessEndpoint {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Self {
        Self { ctx, watches: Arc::default(), stages: Arc::default() }
    }
}

impl InProcessNode for InProcessEndpoint {
    fn attach(&self) -> (CallerId, Answers) {
        let Attached { origin, answers, sender: _ } = self.ctx.attach();
        let (ctx, watches, stages) = (self.ctx.clone(), self.watches.clone(), self.stages.clone());
        let answers = ReceiverStream::new(answers).map(move |batch| {
            observe(&ctx.metrics.reply, batch.left_at.elapsed());
            let credits = batch.answers.iter().filter_map(|it| credit(it, &watches));
            // Delivered events return credits to their watches.
            ctx.credit(credits.collect());
            if !batch.stages.is_empty() {
                lock(&stages).entry(origin).or_default().extend(batch.stages);
            }
            batch.answers
        });
        // Only the node holds a sender, so that the queue closes when it disconnects.
        (origin, Box::pin(answers))
    }

    fn detach(&self, origin: CallerId) {
        lock(&self.watches).retain(|(owner, _), _| *owner != origin);
        lock(&self.stages).remove(&origin);
        self.ctx.detach(origin);
    }

    fn submit(&self, requests: Vec<ShardRequest>) -> Result<(), Failure> {
        for request in &requests {
            if request.body.keeps_coming() {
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

    fn take_stages(&self, origin: CallerId) -> Vec<StageTimes> {
        lock(&self.stages).remove(&origin).unwrap_or_default()
    }
}

fn credit(answer: &ShardResponse, watches: &Mutex<Watches>) -> Option<WatchCredit> {
    let Ok(ResponseBody::Watch(_) | ResponseBody::Observed(_)) = answer.body else { return None };
    let (origin, watch) = (answer.origin, answer.id);
    lock(watches).get(&(origin, watch)).map(|&shard| WatchCredit { origin, watch, shard })
}
