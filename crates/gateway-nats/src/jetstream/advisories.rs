//! The advisories for messages that a consumer gives up: those that have used up their deliveries,
//! and those that a client terminates. Users build their dead letters on them.
//!
//! An advisory is published before its message is given up (JETSTREAM-6), so a failure repeats it
//! and does not lose it. The repeat has the same id.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::Failure;
use atoll_cluster::subjects::ADVISORY_PREFIX;
use atoll_runtime::backoff;
use atoll_runtime::driver::{Clock, Event, Subjects};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::ack::Ack;
use super::consumer::Consumer;
use super::error::is_gone;
use super::json::format_time;

/// The shortest and the longest time between two checks for used-up messages.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Longer reasons of a termination are cut.
const REASON_BYTES_MAX: usize = 1024;

/// A kind of advisory: its token in the subject, and the end of its type.
type Kind = (&'static str, &'static str);
const USED_UP: Kind = ("MAX_DELIVERIES", "max_deliver");
const TERMINATED: Kind = ("MSG_TERMINATED", "terminated");

/// Publishes the advisories of one node.
pub(super) struct Advisories {
    pub(super) subjects: Arc<Subjects>,
}

impl Advisories {
    /// Publishes an advisory for each termination.
    pub(super) async fn report_terminated(
        &self,
        consumer: &Consumer,
        terminations: &[&Ack<'_>],
    ) -> Result<(), Failure> {
        let mut all = Vec::new();
        for Ack { offset, sent, reason, .. } in terminations {
            let mut fields = json!({
                "consumer_seq": sent.sequence, "stream_seq": offset, "deliveries": sent.deliveries,
            });
            if !reason.is_empty() {
                let reason = reason.get(..REASON_BYTES_MAX).unwrap_or(reason);
                fields["reason"] = String::from_utf8_lossy(reason).into();
            }
            all.push(fields);
        }
        self.publish(consumer, TERMINATED, all).await
    }

    /// Publishes an advisory whenever a message of the consumer has used up its deliveries.
    /// Returns when no message is in its last delivery. A wake brings the next check forward.
    pub(super) async fn report_used_up(&self, consumer: &Consumer, wakes: &mut mpsc::Receiver<()>) {
        let mut backoff = backoff::up_to(CHECK_INTERVAL_MAX);
        loop {
            let _ = wakes.try_recv();
            let next = self.check(consumer).await;
            sleep(CHECK_INTERVAL_MIN).await;
            match next {
                Ok(Some(wait)) => {
                    backoff.reset();
                    let wait = wait.saturating_sub(CHECK_INTERVAL_MIN).min(CHECK_INTERVAL_MAX);
                    let _ = timeout(wait, wakes.recv()).await;
                }
                Err(failure) if !is_gone(&failure) => {
                    tracing::debug!(%failure, "used-up deliveries could not be reported");
                    sleep(backoff.pause()).await;
                }
                Ok(None) | Err(_) => return,
            }
        }
    }

    /// Reports the messages that are used up. Returns the time until there may be more.
    async fn check(&self, consumer: &Consumer) -> Result<Option<Duration>, Failure> {
        let next = consumer.stream.next_report(consumer.name.clone()).await?;
        if next == Some(0) {
            let mut claimed = consumer.report(Vec::new()).await?;
            while !claimed.is_empty() {
                let (reported, all) = claimed
                    .into_iter()
                    .map(|(offset, count)| {
                        (offset, json!({ "stream_seq": offset, "deliveries": count }))
                    })
                    .unzip();
                self.publish(consumer, USED_UP, all).await?;
                claimed = consumer.report(reported).await?;
            }
        }
        Ok(next.map(Duration::from_millis))
    }

    /// Adds the fields that all advisories have, and publishes them.
    async fn publish(
        &self,
        consumer: &Consumer,
        (token, kind): Kind,
        all: Vec<Value>,
    ) -> Result<(), Failure> {
        if all.is_empty() {
            return Ok(());
        }
        let ((stream, name), created) = (consumer.names(), consumer.load().await?.created);
        let subject = format!("{ADVISORY_PREFIX}{token}.{stream}.{name}");
        let event = |mut fields: Value| {
            // A consumer that is created again has other ids.
            let hash = Sha256::digest(format!("{subject} {created} {fields}"));
            let id = BASE64_URL_SAFE_NO_PAD.encode(&hash[..16]);
            fields["type"] = format!("io.nats.jetstream.advisory.v1.{kind}").into();
            fields["timestamp"] = format_time(Some(Clock::wall())).into();
            (fields["id"], fields["stream"], fields["consumer"]) =
                (id.clone().into(), stream.into(), name.into());
            Event { id, payload: fields.to_string() }
        };
        let events: Vec<_> = all.into_iter().map(event).collect();
        self.subjects.publish_events(consumer.stream.keyspace(), &subject, &events).await
    }
}
