//! Lets a node see the requests that its internal client sends for one call of a gateway.

use std::sync::Arc;

use atoll_base::{Failure, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
pub use atoll_wire::v1::StageTimes;

/// The result of one attempt.
pub type Response = Result<ResponseBody, Failure>;

/// Gets the result of one attempt. It is dropped without a call if the attempt is cancelled.
pub type OnResponse = Box<dyn FnOnce(&Response) + Send>;

/// Sees each attempt that a task makes within [`observed`]. Watches are no attempts.
pub trait Observer: Send + Sync {
    /// An attempt begins.
    fn on_request(&self, shard: ShardId, body: &RequestBody) -> Option<OnResponse>;

    /// Returns the failure that replaces a response for which the node has no memory.
    fn refusal(&self, _shard: ShardId, _response: &ResponseBody) -> Option<Failure> {
        None
    }

    /// An attempt has ended. It has no response if it was cancelled.
    fn on_end(&self, response: Option<&Response>, stages: StageTimes);

    /// Whether a client's call waits for only this request. It holds memory that all clients share,
    /// so the request is not retried when a rate quota refuses it.
    fn is_awaited(&self) -> bool {
        false
    }

    /// The user against whose shares of a shard the commands count.
    fn limited_user(&self) -> Option<Arc<str>> {
        None
    }
}

/// Wraps times, so that a link can deliver them in one batch with their response.
pub fn as_reply(it: &StageTimes) -> (u64, Response) {
    (it.id, Ok(ResponseBody::Stages([it.queue_us, it.disk_us, it.apply_us])))
}

tokio::task_local! {
    static OBSERVER: Option<Arc<dyn Observer>>;
}

/// Shows the attempts of `work` to `observer`.
pub fn observed<F: Future>(
    observer: Option<Arc<dyn Observer>>,
    work: F,
) -> impl Future<Output = F::Output> {
    OBSERVER.scope(observer, work)
}

/// Passes the observer of the current task on to `work`, which will run in another task.
pub fn inherited<F: Future>(work: F) -> impl Future<Output = F::Output> {
    observed(current(), work)
}

/// Returns [`Observer::is_awaited`] of the current task's observer; false without one.
pub fn is_awaited() -> bool {
    OBSERVER.try_with(|it| it.as_ref().is_some_and(|it| it.is_awaited())).unwrap_or(false)
}

/// Returns [`Observer::limited_user`] of the current task's observer.
pub fn limited_user() -> Option<Arc<str>> {
    current()?.limited_user()
}

fn current() -> Option<Arc<dyn Observer>> {
    OBSERVER.try_with(Clone::clone).ok().flatten()
}

/// An attempt that is reported when it ends or is dropped.
pub(crate) struct Attempt {
    shard: ShardId,
    observer: Option<Arc<dyn Observer>>,
    on_response: Option<OnResponse>,
}

impl Attempt {
    pub(crate) fn begin(shard: ShardId, body: &RequestBody) -> Self {
        let observer = current();
        let on_response = observer.as_ref().and_then(|it| it.on_request(shard, body));
        Self { shard, observer, on_response }
    }

    pub(crate) fn end(mut self, mut response: Response, stages: StageTimes) -> Response {
        if let Some(on_response) = self.on_response.take() {
            on_response(&response);
        }
        if let Some(observer) = self.observer.take() {
            if let Ok(body) = &response
                && let Some(failure) = observer.refusal(self.shard, body)
            {
                response = Err(failure);
            }
            observer.on_end(Some(&response), stages);
        }
        response
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(observer) = &self.observer {
            observer.on_end(None, StageTimes::default());
        }
    }
}
