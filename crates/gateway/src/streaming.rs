//! Calls that respond with a stream of messages.

use std::pin::Pin;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_client::observer::{CallMemory, HeldBytes, inherited};
use atoll_runtime::spawn::Scope;
use prost::Message;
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

/// Sends the responses of one call. They count against the memory for responses while they wait.
pub struct Responder<T> {
    sender: mpsc::Sender<Queued<T>>,
    memory: CallMemory,
}

type Queued<T> = Result<(T, HeldBytes), Status>;

impl<T: Message> Responder<T> {
    /// Sends a response. Fails if the caller is gone.
    pub async fn send(&self, response: T) -> Result<(), Status> {
        let held = self.memory.hold(response.encoded_len());
        let sent = self.sender.send(Ok((response, held))).await;
        sent.map_err(|_| Status::cancelled("the caller is gone"))
    }

    /// As `send`, and then waits until there is memory for another such response. The producer must
    /// hold no counted memory, as a watch does, or it could wait for itself.
    pub async fn send_and_pause(&self, response: T) -> Result<(), Status> {
        let bytes = response.encoded_len();
        self.send(response).await?;
        drop(self.memory.reserve(bytes).await);
        Ok(())
    }
}

impl<T> Responder<T> {
    /// Ends the call with an error, unless the caller is gone.
    pub async fn fail(&self, status: Status) {
        let _ = self.sender.send(Err(status)).await;
    }

    /// Waits until the caller is gone. Cancel safe: yes.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// Runs `produce` in a task until it ends, the caller is gone, or `stopped` has a status.
pub fn spawn<T: Send + 'static, F: Future<Output = Result<(), Status>> + Send + 'static>(
    stopped: impl Future<Output = Status> + Send + 'static,
    produce: impl FnOnce(Responder<T>) -> F,
) -> Response<Answers<T>> {
    spawn_to_end(|out| {
        let own = Responder { sender: out.sender.clone(), memory: out.memory.clone() };
        let producing = inherited(produce(own));
        async move {
            let ended = tokio::select! {
                ended = producing => ended,
                () = out.closed() => return,
                status = stopped => Err(status),
            };
            if let Err(status) = ended {
                out.fail(status).await;
            }
        }
    })
}

/// Runs `produce` in a task, also after the caller is gone.
pub fn spawn_to_end<T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
    produce: impl FnOnce(Responder<T>) -> F,
) -> Response<Answers<T>> {
    let (sender, answers) = mpsc::channel(STREAM_QUEUE);
    let producing = produce(Responder { sender, memory: CallMemory::current() });
    let task = atoll_runtime::spawn::spawn(Scope::Isolated, producing);
    responses_of(task, ReceiverStream::new(answers).map(|it| it.map(|(response, _held)| response)))
}

/// The responses that an isolated task sends, followed by an error if the task panics. Without
/// that error, the responses before the panic would look complete.
pub fn responses_of<T: Send + 'static>(
    task: tokio::task::JoinHandle<()>,
    answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Response<Answers<T>> {
    let panic = futures_util::stream::once(task).filter_map(Result::err);
    let panic = panic.map(|_| Err(Status::internal("the call panicked; see the node's log")));
    Response::new(Box::pin(answers.chain(panic)))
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
