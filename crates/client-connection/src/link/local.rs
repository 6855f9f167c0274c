//! A link to a node in the same process.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use atoll_base::{Code, Failure, Time};
use atoll_cluster::{CallerId, ResponseBody, ShardRequest, ShardResponse};
use tokio::time::Instant;
use tokio_stream::Stream;

use super::{AnswerSource, BoxFuture, Call, CallSink, Connection, Link, Reply};

/// Batches of responses to one caller. The node closes the stream when it stops or the caller reads
/// too slowly.
pub type Answers = Pin<Box<dyn Stream<Item = Vec<ShardResponse>> + Send>>;

/// The interface of a node for callers in its own process.
pub trait InProcessNode: Send + Sync + 'static {
    /// Registers a caller, which receives responses until it is detached.
    fn attach(&self) -> (CallerId, Answers);

    /// Unregisters a caller, cancels its watches and drops its responses.
    fn detach(&self, origin: CallerId);

    /// Submits requests to the node's lanes, all or none.
    ///
    /// # Errors
    /// `Overloaded` or `ShuttingDown`; no request was submitted.
    fn submit(&self, requests: Vec<ShardRequest>) -> Result<(), Failure>;

    /// The node's clock.
    fn now(&self) -> Time;
}

/// Calls a node in the same process.
pub struct LocalLink {
    node: Arc<dyn InProcessNode>,
}

impl LocalLink {
    /// Creates a link to an in-process node.
    #[must_use]
    pub fn new(node: Arc<dyn InProcessNode>) -> Self {
        Self { node }
    }
}

impl Link for LocalLink {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        let (origin, answers) = self.node.attach();
        let attached = Arc::new(Attached { node: Arc::clone(&self.node), origin });
        let calls = LocalCalls { attached: Arc::clone(&attached) };
        let answers = LocalResponses { answers, _attached: attached };
        let connection = Connection { calls: Box::new(calls), answers: Box::new(answers) };
        Box::pin(async { Ok(connection) })
    }
}

/// Detaches the origin when the last half of the connection is dropped.
struct Attached {
    node: Arc<dyn InProcessNode>,
    origin: CallerId,
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.node.detach(self.origin);
    }
}

struct LocalCalls {
    attached: Arc<Attached>,
}

impl CallSink for LocalCalls {
    fn send<'a>(
        &'a mut self,
        calls: &'a mut Vec<Call>,
        refused: &'a mut Vec<Reply>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        let Attached { node, origin } = &*self.attached;
        let (now, clock) = (node.now(), Instant::now());
        let ids: Vec<u64> = calls.iter().map(|c| c.id).collect();
        let request = |call: Call| ShardRequest {
            origin: *origin,
            id: call.id,
            shard: call.shard,
            epoch: call.epoch,
            deadline: now.after(call.deadline.saturating_duration_since(clock)),
            body: call.body,
        };
        if let Err(failure) = node.submit(calls.drain(..).map(request).collect()) {
            refused.extend(ids.into_iter().map(|id| (id, Err(failure.clone()))));
        }
        Box::pin(async { Ok(()) })
    }
}

struct LocalResponses {
    answers: Answers,
    _attached: Arc<Attached>,
}

impl AnswerSource for LocalResponses {
    fn receive<'a>(&'a mut self, out: &'a mut Vec<Reply>) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(poll_fn(|cx| {
            let had = out.len();
            loop {
                match self.answers.as_mut().poll_next(cx) {
                    Poll::Ready(Some(answers)) => {
                        let join = ResponseBody::join_place;
                        out.extend(answers.into_iter().map(|a| (a.id, join(a.body, a.place))))
                    }
                    // Deliver the received responses before reporting a closed stream.
                    _ if out.len() > had => return Poll::Ready(Ok(())),
                    Poll::Ready(None) => {
                        let text = "the in-process node closed the connection";
                        return Poll::Ready(Err(Failure::new(Code::Indeterminate, text)));
                    }
                    Poll::Pending => return Poll::Pending,
                }
            }
        }))
    }
}
