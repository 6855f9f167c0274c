//! The loop of a worker of `Streams.Consume`.

use std::time::{Duration, UNIX_EPOCH};

use atoll_api::Expiry;
use atoll_base::{Code, Failure};
use atoll_client::observer::inherited;
use atoll_client::{Consumer, Delivery};
use atoll_gateway::streaming::Responder;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_transport::call::{decode_postponement, encode_message};
use atoll_wire::v1 as pb;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use pb::stream_consume_request::Request as IncomingCall;
use tokio::sync::watch;
use tonic::Streaming;

use super::deliveries::Deliveries;
use super::stopping;
use crate::request::refused;

/// Acknowledgements of one call that are in progress at a time.
const SETTLING_MAX: usize = 1024;

/// What the program says about a delivery.
enum Verdict {
    Ack,
    Nak { pause_ms: Option<u64>, reason: String },
    Reject { reason: String },
    Postpone(Expiry),
}

/// Serves one worker until its call ends.
pub(super) async fn run(
    mut consumer: Consumer,
    mut held: Deliveries,
    mut requests: Streaming<pb::StreamConsumeRequest>,
    (sender, confirms): (&Responder<pb::StreamConsumeResponse>, bool),
    stop: watch::Receiver<bool>,
) {
    let stopped = atoll_gateway::deadline::stopped(stop);
    tokio::pin!(stopped);

    let mut settling = FuturesOrdered::new();
    let confirm = |one| async move {
        let answer = pb::StreamConsumeResponse { confirmations: vec![one], deliveries: vec![] };
        if confirms {
            // The loop notices a closed call.
            let _ = sender.send(answer).await;
        }
    };
    let mut has_gap = false;
    let mut prune_timer = tokio::time::interval(Duration::from_millis(200));
    prune_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (is_broken, mut status) = loop {
        tokio::select! {
            next = consumer.next() => match next {
                Some(Ok(mut delivery)) => {
                    let answer = encode(&mut delivery);
                    held.insert(delivery).await;
                    if sender.send(answer).await.is_err() {
                        break (true, None);
                    }
                }
                Some(Err(failure)) => break (true, Some(refused(failure))),
                None => break (true, None),
            },
            request = requests.message(), if settling.len() < SETTLING_MAX => match request {
                Ok(Some(request)) => match settle(request, &mut held) {
                    Ok(settled) => settling.push_back(settled),
                    Err(failure) => break (true, Some(refused(failure))),
                },
                Ok(None) => break (false, None),
                Err(_) => break (true, None),
            },
            Some(settled) = settling.next() => match settled {
                Ok(one) => confirm(one).await,
                Err(failure) => {
                    has_gap = true;
                    break (true, Some(refused(failure)));
                }
            },
            // A suspect may wait for a message that a transaction has acknowledged.
            _ = prune_timer.tick(), if !held.is_empty() => {
                if consumer.waits_for_settlement() {
                    held.prune().await;
                }
            }
            () = sender.closed() => break (true, None),
            () = &mut stopped => break (false, Some(stopping())),
        }
    };
    // Confirmations have no gaps: none follows a failure.
    while let Some(settled) = settling.next().await {
        match settled {
            Ok(one) if !has_gap => confirm(one).await,
            Ok(_) => {}
            Err(failure) => (has_gap, status) = (true, status.or(Some(refused(failure)))),
        }
    }
    let report = async {
        if let Some(status) = status {
            sender.fail(status).await;
        }
    };
    if is_broken || has_gap {
        report.await;
        fail(consumer, held).await;
    } else {
        leave(consumer, held).await;
        report.await;
    }
}

/// After a broken call, fails each unacknowledged delivery.
async fn fail(consumer: Consumer, mut held: Deliveries) {
    if let Err(failure) = consumer.close_after_crash(held.take_all().collect()).await {
        tracing::debug!(%failure, "a worker's messages go to others when its session ends");
    }
}

/// Returns the worker's messages without counting a failed delivery.
async fn leave(consumer: Consumer, mut held: Deliveries) {
    if let Err(failure) = consumer.close().await {
        tracing::debug!(%failure, "a worker's messages go to others when its session ends");
    }
    held.take_all().for_each(Delivery::forget);
}

fn encode(delivery: &mut Delivery) -> pb::StreamConsumeResponse {
    let one = pb::StreamDelivery {
        token: delivery.id().token.0,
        failures: delivery.failures(),
        hold_ms: delivery
            .hold()
            .map_or(0, |hold| u64::try_from(hold.as_millis()).unwrap_or(u64::MAX)),
        by_key: delivery.is_by_key(),
        partition: delivery.partition(),
        suspect: false,
        rate_limited: false,
        stream_checksum: 0,
        queue: 0,
        retries: None,
        job: delivery.job_id().to_string(),
        message: Some(encode_message(delivery.take_message())),
    };
    pb::StreamConsumeResponse { deliveries: vec![one], confirmations: Vec::new() }
}

/// Starts to acknowledge or fail a delivery. If another worker has the message by now, the call
/// continues.
fn settle(
    request: pb::StreamConsumeRequest,
    held: &mut Deliveries,
) -> Result<impl Future<Output = Result<pb::StreamConfirmation, Failure>> + use<>, Failure> {
    let malformed = |text: &str| Failure::new(Code::InvalidArgument, text);
    let (ack, verdict) = match request.request {
        Some(IncomingCall::Ack(ack)) => (Some(ack), Verdict::Ack),
        Some(IncomingCall::Nak(pb::StreamNak { delivery, pause_ms, reason })) => {
            (delivery, Verdict::Nak { pause_ms, reason })
        }
        Some(IncomingCall::Reject(it)) => (it.delivery, Verdict::Reject { reason: it.reason }),
        Some(IncomingCall::Postpone(it)) => {
            (it.delivery, Verdict::Postpone(decode_postponement(it.delay_ms, it.due_at_ms)?))
        }
        Some(IncomingCall::Join(_)) => return Err(malformed("a call joins one consumer only")),
        None => return Err(malformed("the request is empty or of an unknown type")),
    };
    let ack = ack.unwrap_or_default();
    let (token, delivery) = (ack.token, held.take(&ack)?);
    // A task, so that it goes on while the call waits for a slow reader.
    let task = spawn(
        Scope::Isolated,
        inherited(async move {
            let Some(delivery) = delivery else { return Ok(false) };
            match send(&delivery, verdict).await {
                // A refusal for the cluster's format has this code too, but leaves the job held.
                Err(failure)
                    if failure.code == Code::PreconditionFailed && delivery.is_settled() =>
                {
                    tracing::debug!(%failure, "an acknowledgement was late");
                    Ok(false)
                }
                other => other.map(|()| true),
            }
        }),
    );
    Ok(async move {
        let applied = task.await.map_err(|it| Failure::new(Code::Internal, it.to_string()))??;
        Ok(pb::StreamConfirmation { token, applied })
    })
}

async fn send(delivery: &Delivery, verdict: Verdict) -> Result<(), Failure> {
    let millis = Duration::from_millis;
    match verdict {
        Verdict::Ack => delivery.try_ack().await,
        Verdict::Nak { pause_ms, reason } => {
            delivery.try_nak_with_reason(pause_ms.map(millis), &reason).await
        }
        Verdict::Reject { reason } => delivery.try_reject(&reason).await,
        Verdict::Postpone(Expiry::After(ms)) => delivery.try_postpone(millis(ms)).await,
        Verdict::Postpone(Expiry::At(time)) => {
            delivery.try_postpone_until(UNIX_EPOCH + millis(time.0)).await
        }
    }
}
