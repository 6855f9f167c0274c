//! The endpoint for in-process clients, with the same requests and responses as a session.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use atoll_base::{Epoch, Failure, ShardId, Time};
use atoll_client::link::{Answers, InProcessNode};
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, ShardResponse};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::driver::{Attached, NodeContext, observe};
use crate::mutex::lock;

pub(super) struct InProcessEndpoint {
    ctx: Arc<NodeContext>,
    /// Watches and their shards, by call.
    watches: Arc<Mutex<Watches>>,
}

type Watches = BTreeMap<(CallerId, u64), ShardId>;

impl InProcessEndpoint {
    pub(super) fn new(ctx: Arc<NodeContext>) -> Self {
        Self { ctx, watches: Arc::default() }
    }
}

impl InProcessNode for InProcessEndpoint {
    fn attach(&self) -> (CallerId, Answers) {
        let Attached { origin, answers, sender: _ } = self.ctx.attach();
        let (ctx, watches) = (self.ctx.clone(), self.watches.clone());
        let answers = ReceiverStream::new(answers).map(move |batch| {
            observe(&ctx.metrics.reply, batch.left_at.elapsed());
            let credits = credits(&batch.answers, &watches, ctx.now());
            // Delivered events return credits to their watches.
            if !credits.is_empty() {
                ctx.credit(credits);
            }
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
}

fn credits(batch: &[ShardResponse], watches: &Mutex<Watches>, now: Time) -> Vec<ShardRequest> {
    let mut credits = Vec::new();
    for answer in batch {
        if let Ok(ResponseBody::Watch(_) | ResponseBody::Observed(_)) = &answer.body
            && let Some(shard) = lock(watches).get(&(answer.origin, answer.id))
        {
            credits.push(ShardRequest {
                origin: answer.origin,
                id: answer.id,
                shard: *shard,
                epoch: Epoch::ZERO,
                deadline: now,
                body: RequestBody::WatchCredit { watch: answer.id },
            });
        }
    }
    credits
}
