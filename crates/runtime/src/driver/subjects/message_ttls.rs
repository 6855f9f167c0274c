//! Checks the times to live of published messages against their stream's configuration.

use atoll_base::Failure;
use atoll_client::Stream;
use atoll_client::pull::{Extras, PullOp};
use atoll_state_machine::Header;
use atoll_state_machine::message_ttl::{MessageTtl, is_ttl_header};
use serde_json::Value;

use crate::jetstream_code::JsCode;

/// What a stream does with the time to live of a message.
pub(super) struct TtlPolicy {
    /// Shorter times are raised to so many seconds; `None` if the stream allows no times.
    seconds_min: Option<u64>,
}

impl TtlPolicy {
    /// Reads a stream's policy. If its configuration allows times to live, makes sure that its
    /// shard applies them.
    pub(super) async fn prepare(stream: &Stream) -> Result<Self, Failure> {
        let Some(extras) = stream.describe().await?.extras.filter(is_allowed) else {
            return Ok(Self { seconds_min: None });
        };
        if !extras.allows_ttl {
            stream.pull_command(PullOp::AllowTtl).await?;
        }
        // Otherwise a message could expire before an older one of its subject, and leave no marker.
        let seconds_min = if extras.per_subject_max == 1 { 0 } else { extras.marker_ttl_seconds };
        Ok(Self { seconds_min: Some(seconds_min) })
    }

    /// Refuses a message's time to live with JetStream's error, or raises it to the minimum.
    pub(super) fn apply(&self, headers: &mut [Header]) -> Result<(), (JsCode, &'static str)> {
        let Some((_, value)) = headers.iter_mut().find(|it| is_ttl_header(it)) else {
            return Ok(());
        };
        match (self.seconds_min, MessageTtl::parse(value)) {
            (None, _) => return Err((JsCode::TtlDisabled, "per-message TTL is disabled")),
            (_, None) => return Err((JsCode::InvalidTtl, "invalid per-message TTL")),
            (Some(min), Some(MessageTtl::Seconds(seconds))) if seconds < min => {
                *value = min.to_string().into();
            }
            _ => {}
        }
        Ok(())
    }
}

fn is_allowed(extras: &Extras) -> bool {
    let is_configured = |stored: Value| stored["config"]["allow_msg_ttl"] == true;
    extras.allows_ttl || serde_json::from_slice(&extras.metadata).is_ok_and(is_configured)
}
