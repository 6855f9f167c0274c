//! Calls that respond with a stream of messages.

use std::pin::Pin;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_client::observer::inherited;
use atoll_runtime::spawn::Scope;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Response, Status};

/// Buffered responses per call.
pub const STREAM_QUEUE: usize = 4;

/// The shortest interval of heartbeats.
const HEARTBEAT_MS_MIN: u64 = 100;

/// The responses of a streaming call.
pub type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Sends the responses of one call.
pub struct Responder<T>(mpsc::Sender<Result<T, Status>>);

impl<T> Responder<T> {
    /// Sends a response. Fails if the caller is gone.
    pub async fn send(&self, response: T) -> Result<(), Status> {
        self.0.send(Ok(response)).await.map_err(|_| Status::cancelled("the caller is gone"))
    }
}

/// Runs `produce` in a task until it ends, the caller is gone, or `stopped` has a status.
pub fn spawn<T: Send + 'static, F: Future<Output = Result<(), Status>> + Send + 'static>(
    stopped: impl Future<Output = Status> + Send + 'static,
    produce: impl FnOnce(Responder<T>) -> F,
) -> Response<Answers<T>> {
    let (sender, answers) = mpsc::channel(STREAM_QUEUE);
    let producing = inherited(produce(Responder(sender.clone())));
    let task = atoll_runtime::spawn::spawn(Scope::Isolated, async move {
        let ended = tokio::select! {
            ended = producing => ended,
            () = sender.closed() => return,
            status = stopped => Err(status),
        };
        if let Err(status) = ended {
            let _ = sender.send(Err(status)).await;
        }
    });
    responses_of(task, answers)
}

/// The responses that an isolated task sends, followed by an error if the task panics. Without
/// that error, the responses before the panic would look complete.
pub fn responses_of<T: Send + 'static>(
    task: tokio::task::JoinHandle<()>,
    answers: mpsc::Receiver<Result<T, Status>>,
) -> Response<Answers<T>> {
    let panic = futures_util::stream::once(task).filter_map(Result::err);
    let panic = panic.map(|_| Err(Status::internal("the call panicked; see the node's log")));
    Response::new(Box::pin(ReceiverStream::new(answers).chain(panic)))
}

/// Reads a request's interval of heartbeats; 0 asks for none.
pub fn heartbeat_interval(ms: u64) -> Result<Option<Duration>, Failure> {
    if (1..HEARTBEAT_MS_MIN).contains(&ms) {
        let text = format!("the interval of heartbeats is {ms} ms, minimum {HEARTBEAT_MS_MIN}");
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

/// Waits for `next`, which must be cancel safe. Returns `None` if a heartbeat is due first.
pub async fn unless_silent<T>(
    interval: Option<Duration>,
    next: impl Future<Output = T>,
) -> Option<T> {
    match interval {
        Some(interval) => tokio::time::timeout(interval, next).await.ok(),
        None => Some(next.await),
    }
}

/// Adds `heartbeat` to the responses whenever there was none for an interval.
pub fn with_heartbeats<T: Clone + Send + 'static>(
    response: Response<Answers<T>>,
    interval: Option<Duration>,
    heartbeat: T,
) -> Response<Answers<T>> {
    let Some(interval) = interval else { return response };
    response.map(|answers| -> Answers<T> {
        Box::pin(futures_util::stream::unfold(answers, move |mut answers| {
            let heartbeat = Some(Ok(heartbeat.clone()));
            async move {
                let next = tokio::time::timeout(interval, answers.next()).await;
                Some((next.unwrap_or(heartbeat)?, answers))
            }
        }))
    })
}

/// Returns `status` when the node stops.
pub async fn on_stop(stop: tokio::sync::watch::Receiver<bool>, status: Status) -> Status {
    super::deadline::stopped(stop).await;
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_ends_only_its_call_and_with_an_error() {
        let response = spawn(std::future::pending(), |out| async move {
            out.send(1).await?;
            panic!("injected")
        });
        let answers = response.into_inner().map(|it| it.map_err(|status| status.code()));
        assert_eq!(answers.collect::<Vec<_>>().await, [Ok(1), Err(tonic::Code::Internal)]);
    }
}
