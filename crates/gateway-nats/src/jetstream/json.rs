//! The conventions of JetStream's JSON: absent fields, times and durations.

use std::time::{Duration, UNIX_EPOCH};

use atoll_base::{Code, Failure, Timestamp};
use atoll_runtime::jetstream_code::JsCode;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::{ApiError, ApiResult};

/// Go's zero time.
pub(super) const NO_TIME: &str = "0001-01-01T00:00:00Z";
pub(super) const NANOS_PER_MS: u64 = 1_000_000;
/// The values with which clients say that they don't use an option.
const DEFAULT_TEXTS: [&str; 4] = ["", "none", "default", NO_TIME];

/// The fields of a request that have no meaning here.
#[derive(Deserialize, Clone, PartialEq, Default, Debug)]
pub(super) struct Unknown(Map<String, Value>);

/// The metadata of a stream or consumer in its shard.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored<T> {
    /// Milliseconds since 1970.
    pub(super) created: u64,
    pub(super) config: T,
}

impl Unknown {
    /// Removes the field with which a request asks for a refusal instead of adjusted options, and
    /// returns whether it does.
    pub(super) fn take_pedantic(&mut self) -> bool {
        self.0.remove("pedantic").is_some_and(|it| it == true)
    }

    /// Removes the fields, or says which of them asks for something.
    pub(super) fn refuse(&mut self) -> Result<(), String> {
        match std::mem::take(&mut self.0).iter().find(|(_, value)| !is_unused(value)) {
            Some((name, _)) => Err(format!("{name:.64} is not supported")),
            None => Ok(()),
        }
    }
}

impl<T: Serialize + DeserializeOwned> Stored<T> {
    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub(super) fn decode(metadata: &[u8]) -> Result<Self, Failure> {
        serde_json::from_slice(metadata).map_err(|error| {
            let text = format!("the stored configuration is not JetStream's: {error}");
            Failure::new(Code::Unsupported, text)
        })
    }
}

fn is_unused(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(it) => !it,
        Value::Number(it) => it.as_u64() == Some(0),
        Value::String(it) => DEFAULT_TEXTS.contains(&it.as_str()),
        Value::Array(all) => all.is_empty(),
        Value::Object(all) => {
            all.values().all(|it| it != "none" && it != "default" && is_unused(it))
        }
    }
}

/// Parses a request. As in Go, an empty body and `null` leave the defaults.
pub(super) fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> ApiResult<T> {
    fn remove_nulls(value: &mut Value) {
        if let Value::Object(all) = value {
            all.retain(|_, it| !it.is_null());
            all.values_mut().for_each(remove_nulls);
        }
    }
    let invalid = |error| ApiError::new(JsCode::InvalidJson, format!("invalid JSON: {error}"));
    if body.trim_ascii().is_empty() {
        return Ok(T::default());
    }
    let mut value = serde_json::from_slice(body).map_err(invalid)?;
    remove_nulls(&mut value);
    serde_json::from_value::<Option<T>>(value).map(Option::unwrap_or_default).map_err(invalid)
}

/// For `skip_serializing_if`, like Go's `omitempty`.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Converts a limit for which JetStream has 0 or -1 as "none".
pub(super) fn limit(value: i64) -> Option<u64> {
    u64::try_from(value).ok().filter(|it| *it > 0)
}

/// Rounds nanoseconds up to milliseconds.
pub(super) fn millis(nanos: u64) -> u64 {
    nanos.div_ceil(NANOS_PER_MS)
}

/// Formats a time as in RFC 3339.
pub(crate) fn format_time(time: Option<Timestamp>) -> String {
    let time = time.and_then(|it| UNIX_EPOCH.checked_add(Duration::from_millis(it.0)));
    time.map_or_else(|| NO_TIME.to_owned(), atoll_client::rfc3339)
}

/// Returns the first millisecond since 1970 that is not before a time.
pub(super) fn parse_time(text: &str) -> Option<u64> {
    let since = atoll_text::parse_rfc3339(text)?.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos().div_ceil(NANOS_PER_MS.into())).ok()
}

/// As [`parse_time`], for a field of a request.
pub(super) fn required_time(text: &str) -> ApiResult<u64> {
    let invalid = format!("invalid JSON: the time {text:.64} is not in RFC 3339");
    parse_time(text).ok_or_else(|| ApiError::new(JsCode::InvalidJson, invalid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_milliseconds() {
        assert_eq!(format_time(Some(Timestamp(1_798_247_907_019))), "2026-12-26T01:18:27.019Z");
        assert_eq!(format_time(Some(Timestamp(u64::MAX))), "9999-12-31T23:59:59.999Z");
        assert_eq!(parse_time("2026-12-26T02:18:27.018001+01:00"), Some(1_798_247_907_019));
        assert_eq!(parse_time(NO_TIME), Some(0));
    }

    #[test]
    fn unknown_field_is_refused_unless_it_has_its_default() {
        let refused = |body: &str| parse::<Unknown>(body.as_bytes()).unwrap().refuse().is_err();
        assert!(!refused(r#"{"a":null,"b":0,"c":false,"d":[],"e":{"f":""},"g":"none"}"#));
        for value in ["1", "-1", "true", "[0]", r#""s2""#, r#"{"name":"default"}"#] {
            assert!(refused(&format!(r#"{{"a":{value}}}"#)), "{value}");
        }
    }
}
