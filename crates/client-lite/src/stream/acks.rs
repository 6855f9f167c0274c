//! Sends the acknowledgements that a worker makes at the same time as one transaction. None waits
//! for an earlier request.

use std::time::Duration;

use atoll_api::{Command, DeliveryId, Op, StreamOp, StreamStep, TxnOp, TxnStep};
use atoll_base::{Code, Failure, Happened, KeyspaceId};
use atoll_cluster::RequestBody;
use atoll_cluster::call::Call;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::Stream;
use crate::rpc::call::Where;

/// The most acknowledgements in one transaction.
const BATCH_MAX: usize = 128;
/// Acknowledgements that wait for the task. Further ones are sent alone.
const QUEUE_MAX: usize = 1024;
/// How long a worker that leaves waits for its acknowledgements.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after its timeout an ack waits for the task's failure, which names the cause.
const RESULT_WAIT: Duration = Duration::from_millis(100);

struct Ack {
    /// The keyspace in which the message was delivered.
    keyspace: Option<KeyspaceId>,
    delivery: DeliveryId,
    sender: oneshot::Sender<Result<(), Failure>>,
}

/// The queue of an [`AckTask`].
#[derive(Clone)]
pub(crate) struct AckQueue(mpsc::Sender<Ack>);

/// The task that sends a worker's acknowledgements.
pub(crate) struct AckTask {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl AckQueue {
    pub(crate) async fn ack(&self, stream: &Stream, delivery: DeliveryId) -> Result<(), Failure> {
        let (sender, result) = oneshot::channel();
        let keyspace = stream.keyspace.bound_id;
        if let Err(refused) = self.0.try_send(Ack { keyspace, delivery, sender }) {
            return send_one(stream, refused.into_inner().delivery).await;
        }
        // The task's runtime may have stopped.
        let deadline = stream.keyspace.deadline();
        let limit = deadline.duration_since(Instant::now()).saturating_add(RESULT_WAIT);
        timeout(limit, result).await.ok().and_then(Result::ok).unwrap_or_else(|| {
            Err(Failure::new(
                Code::DeadlineExceeded,
                "the worker's task did not send the ack in time",
            )
            .with_happened(Happened::Maybe))
        })
    }
}

impl AckTask {
    pub(crate) fn spawn(stream: Stream) -> (Self, AckQueue) {
        let ((sender, queue), (stop, stopped)) = (mpsc::channel(QUEUE_MAX), oneshot::channel());
        (Self { stop, task: tokio::spawn(run(stream, queue, stopped)) }, AckQueue(sender))
    }

    /// Waits for the queued acknowledgements, which would fail after the worker has left.
    pub(crate) async fn finish(self) {
        drop(self.stop);
        let _ = timeout(FINISH_TIMEOUT, self.task).await;
    }
}

async fn run(stream: Stream, mut queue: mpsc::Receiver<Ack>, mut stopped: oneshot::Receiver<()>) {
    let (mut sending, mut is_stopped) = (FuturesUnordered::new(), false);
    loop {
        tokio::select! {
            first = queue.recv() => {
                let Some(first) = first else { break };
                // Tasks that are ready add theirs first.
                tokio::task::yield_now().await;
                let others = std::iter::from_fn(|| queue.try_recv().ok());
                let batch = std::iter::once(first).chain(others).take(BATCH_MAX);
                sending.push(send(&stream, batch.collect()));
            }
            Some(()) = sending.next() => {}
            _ = &mut stopped, if !is_stopped => {
                is_stopped = true;
                queue.close();
            }
        }
    }
    sending.count().await;
}

async fn send(stream: &Stream, batch: Vec<Ack>) {
    let of =
        |keyspace: Option<_>| keyspace.map_or_else(|| stream.clone(), |id| stream.bound_to(id));
    let keyspace = batch.first().and_then(|it| it.keyspace);
    let shared = match batch.iter().all(|it| it.keyspace == keyspace) {
        true => send_together(&of(keyspace), &batch).await,
        false => None,
    };
    let finish = async |Ack { keyspace, delivery, sender }| {
        let result = match &shared {
            Some(result) => result.clone(),
            None => send_one(&of(keyspace), delivery).await,
        };
        // The caller may have been cancelled.
        let _ = sender.send(result);
    };
    join_all(batch.into_iter().map(finish)).await;
}

/// Returns the result of all, or `None` if none was applied and each needs a command of its own.
async fn send_together(stream: &Stream, batch: &[Ack]) -> Option<Result<(), Failure>> {
    let (keyspace, home) = (&stream.keyspace, stream.home());
    if batch.len() == 1 || stream.is_guarded() {
        return None;
    }
    let step = |it: &Ack| TxnStep::Stream(StreamStep::Ack(it.delivery.clone()));
    let (compares, otherwise) = (Vec::new(), Vec::new());
    let txn = Op::Txn(TxnOp { compares, then: batch.iter().map(step).collect(), otherwise });
    let dest = Where::Key { keyspace: keyspace.target(), key: &home };
    let command = Command::anonymous(txn);
    let mut call = Call::command(&command).ending_on(Code::Conflict);
    let body = |_: &_| RequestBody::Command(command.clone());
    let Err(failure) = keyspace.inner().run(&mut call, dest, keyspace.deadline(), body).await
    else {
        return Some(Ok(()));
    };
    match failure.code {
        // An earlier attempt was applied, and its reply is not needed.
        Code::ReplyForgotten => Some(Ok(())),
        // One message is lost, locked or there twice, or `txn_ops_max` is low.
        Code::PreconditionFailed | Code::Conflict | Code::InvalidArgument | Code::TooLarge => None,
        _ => Some(Err(failure)),
    }
}

async fn send_one(stream: &Stream, delivery: DeliveryId) -> Result<(), Failure> {
    stream.command(StreamOp::Ack(delivery)).await.map(drop)
}
