//! The pause of a consumer. It is the same state that Atoll's own API sets, and not part of the
//! stored configuration.

use atoll_api::Expiry;
use atoll_api::control_op::ControlOp;
use atoll_base::{Failure, Timestamp};
use atoll_client::ConsumerControl;
use atoll_runtime::jetstream_code::JsCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::ApiCall;
use super::consumer::Consumer;
use super::error::{ApiError, ApiResult};
use super::json::{NANOS_PER_MS, Unknown, format_time, parse_time};

/// JetStream has no pause without an end, so such a pause shows the end of the year 9999.
const NO_END: u64 = 253_402_300_799_000;

#[derive(Deserialize, Default)]
#[serde(default)]
struct PauseRequest {
    pause_until: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

/// Pauses a consumer until a time. Without a time, or with a past one, it resumes.
pub(super) async fn call(call: &ApiCall<'_>, consumer: Consumer) -> ApiResult {
    let PauseRequest { pause_until, mut unknown } = call.request()?;
    unknown.refuse().map_err(ApiError::bad_request)?;
    let until = parse_end(pause_until.as_deref())?;
    consumer.load().await?;
    set(&consumer, until).await?;
    let mut response = json!({ "paused": false, "pause_until": format_time(until) });
    if let Some(end) = until.filter(|end| *end > call.node.ctx.health.time()) {
        add_state(call, end, &mut response);
    }
    Ok(response)
}

/// Reads a `pause_until`. Clients in Go send their zero time for none.
pub(super) fn parse_end(text: Option<&str>) -> ApiResult<Option<Timestamp>> {
    let Some(text) = text.filter(|it| !it.is_empty()) else { return Ok(None) };
    let invalid =
        || ApiError::new(JsCode::InvalidJson, "invalid JSON: pause_until is not in RFC 3339");
    Ok(Some(Timestamp(parse_time(text).ok_or_else(invalid)?)).filter(|end| end.0 > 0))
}

pub(super) async fn set(consumer: &Consumer, until: Option<Timestamp>) -> Result<(), Failure> {
    let op = until.map_or(ControlOp::Resume, |end| ControlOp::Pause(Some(Expiry::At(end))));
    consumer.stream.control(&consumer.name, op).await
}

/// Whether the stream has no consumer of this name, of JetStream or with workers.
pub(super) async fn is_absent(consumer: &Consumer) -> Result<bool, Failure> {
    let controls = consumer.stream.controls_named(Some(&consumer.name)).await?;
    Ok(!controls.consumers.iter().any(|it| it.exists))
}

/// Adds the pause to the description of a consumer.
pub(super) fn describe(call: &ApiCall<'_>, control: Option<&ConsumerControl>, info: &mut Value) {
    if let Some(control) = control.filter(|it| it.is_paused) {
        let end = Timestamp(control.paused_until_ms.unwrap_or(NO_END));
        info["config"]["pause_until"] = format_time(Some(end)).into();
        add_state(call, end, info);
    }
}

fn add_state(call: &ApiCall<'_>, end: Timestamp, response: &mut Value) {
    let left_ms = end.0.saturating_sub(call.node.ctx.health.time().0);
    response["paused"] = true.into();
    // Clients read a signed number.
    response["pause_remaining"] = left_ms.saturating_mul(NANOS_PER_MS).min(i64::MAX as u64).into();
}
