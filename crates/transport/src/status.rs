//! Failures on the wire: a message in session streams, a gRPC status elsewhere.
//!
//! A status carries the whole [`Failure`] in the binary metadata `atoll-failure-bin`, and again as
//! the standard details `ErrorInfo` and `RetryInfo`. Its gRPC code is the nearest one. A code that
//! generic clients retry on their own
//! (`UNAVAILABLE`) is only used if the request had no effect.

use std::collections::HashMap;
use std::time::Duration;

use atoll_api::refusal;
use atoll_base::{Code, Failure, Happened, NodeId, Retry};
use atoll_wire::v1 as pb;
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code as Grpc, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The metadata that holds an encoded `atoll.v1.Failure`.
pub const FAILURE_METADATA: &str = "atoll-failure-bin";

/// The schema of the details, for reflection.
pub const DETAILS_DESCRIPTORS: &[u8] = tonic_types::pb::FILE_DESCRIPTOR_SET;

/// Longest message text put into a status; statuses travel in headers.
const STATUS_TEXT_BYTES_MAX: usize = 2048;
/// A reason repeats the names in its message, so a status has room only for their beginnings.
const REASON_VALUE_BYTES_MAX: usize = 128;
/// The trailer with the ticket of a transaction whose outcome is unknown.
pub const TICKET_METADATA: &str = "atoll-ticket";
/// Common clients accept 8 KiB of trailers, and the failure takes up to 5.
const TICKET_BYTES_MAX: usize = 2560;
/// The details repeat message and ticket. Each byte of a message takes almost four in the
/// trailers, so one that is longer leaves no room for them.
const DETAILED_BYTES_MAX: usize = 1900;
/// The domain of `google.rpc.ErrorInfo`.
const DOMAIN: &str = "atoll";

/// Encodes a failure.
#[must_use]
pub fn encode_failure(failure: &Failure) -> pb::Failure {
    let happened = match failure.happened {
        Happened::No => pb::failure::Happened::No,
        Happened::Maybe => pb::failure::Happened::Maybe,
        Happened::Yes => pb::failure::Happened::Yes,
    };
    pb::Failure {
        code: u32::from(failure.code as u16),
        happened: happened as i32,
        retry: match failure.retry {
            Retry::Never => 0,
            Retry::Now => 1,
            Retry::After(wait) => u64::try_from(wait.as_millis()).map_or(u64::MAX, |ms| ms + 1),
        },
        leader: failure.leader.unwrap_or_default().0,
        message: failure.message.clone(),
        code_name: failure.code.name().to_owned(),
        reason: failure.reason().to_vec(),
        ..Default::default()
    }
}

/// Decodes a failure. An unknown code from a newer server becomes `internal`, with its name in the
/// message; the outcome, retry advice and leader hint are preserved.
#[must_use]
pub fn decode_failure(wire: pb::Failure) -> Failure {
    let known = u16::try_from(wire.code).ok().and_then(Code::from_u16);
    let failure = match known {
        Some(code) => Failure::new(code, wire.message),
        None => {
            let text = format!("{} (unknown code {} {})", wire.message, wire.code, wire.code_name);
            Failure::new(Code::Internal, text)
        }
    };
    let happened = match pb::failure::Happened::try_from(wire.happened) {
        Ok(pb::failure::Happened::No) => Happened::No,
        Ok(pb::failure::Happened::Yes) => Happened::Yes,
        Ok(pb::failure::Happened::Maybe) | Err(_) => Happened::Maybe,
    };
    let retry = match wire.retry {
        0 => Retry::Never,
        1 => Retry::Now,
        ms => Retry::After(Duration::from_millis(ms - 1)),
    };
    let leader = (wire.leader != 0).then_some(NodeId(wire.leader));
    let reason = if wire.reason.is_empty() { wire.refusal } else { wire.reason };
    failure.with_happened(happened).with_retry(retry).with_leader(leader).with_reason(reason)
}

/// Converts a failure to a gRPC status.
#[must_use]
pub fn to_status(failure: &Failure) -> Status {
    to_status_at(failure, None)
}

/// As [`to_status`], with the refused field of the request, such as `parts[1].then[0]`.
#[must_use]
pub fn to_status_at(failure: &Failure, step: Option<&str>) -> Status {
    let mut detail = encode_failure(failure);
    let cause = refusal::cause(failure);
    detail.cause = cause.unwrap_or_default().to_owned();
    detail.step = step.unwrap_or_default().to_owned();
    for value in &mut detail.reason {
        value.truncate(value.floor_char_boundary(REASON_VALUE_BYTES_MAX));
    }
    let mut end = detail.message.len().min(STATUS_TEXT_BYTES_MAX - "...".len());
    while !detail.message.is_char_boundary(end) {
        end -= 1;
    }
    if end < detail.message.len() {
        // Without the mark, a cut ticket would parse and could name another shard.
        detail.message.replace_range(end.., "...");
    }
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(FAILURE_METADATA, MetadataValue::from_bytes(&detail.encode_to_vec()));
    let ticket = failure.ticket().filter(|it| it.len() <= TICKET_BYTES_MAX);
    if let Some(Ok(ticket)) = ticket.map(str::parse) {
        metadata.insert(TICKET_METADATA, ticket);
    }
    let (code, text) = (grpc_code(failure.code), detail.message);
    // The trailer `grpc-message` has three bytes for some characters.
    let escaped = text.bytes().filter(|byte| !byte.is_ascii_alphanumeric()).count();
    let ticket_bytes = ticket.map_or(0, str::len);
    let bytes = text.len() + escaped / 2 + ticket_bytes / 3;
    let reason_bytes: usize = detail.reason.iter().map(String::len).sum();
    let bytes = bytes + 2 * (detail.cause.len() + detail.step.len()) + reason_bytes / 2;
    if bytes > DETAILED_BYTES_MAX {
        return Status::with_metadata(code, text, metadata);
    }
    let ticket = ticket.filter(|_| bytes + ticket_bytes / 2 <= DETAILED_BYTES_MAX);
    let details = details(failure, [("ticket", ticket), ("cause", cause), ("step", step)]);
    Status::with_error_details_and_metadata(code, text, details, metadata)
}

/// What a failure says about its outcome and a retry, in the words of the API.
pub struct Advice {
    /// `no`, `maybe` or `yes`.
    pub happened: &'static str,
    /// `never`, `now` or `after`.
    pub retry: &'static str,
    /// The time to wait before a retry, if one is allowed.
    pub delay: Option<Duration>,
}

/// Returns the advice of a failure.
#[must_use]
pub fn advice(failure: &Failure) -> Advice {
    let happened = match failure.happened {
        Happened::No => "no",
        Happened::Maybe => "maybe",
        Happened::Yes => "yes",
    };
    let (retry, delay) = match failure.retry {
        Retry::Never => ("never", None),
        Retry::Now => ("now", Some(Duration::ZERO)),
        Retry::After(delay) => ("after", Some(delay)),
    };
    Advice { happened, retry, delay }
}

fn details(failure: &Failure, optional: [(&str, Option<&str>); 3]) -> ErrorDetails {
    let Advice { happened, retry, delay } = advice(failure);
    let fields = [("happened", happened), ("retry", retry)].into_iter();
    let fields = fields.chain(optional.into_iter().filter_map(|(name, it)| Some((name, it?))));
    let fields: HashMap<_, _> = fields.map(|(name, it)| (name.to_owned(), it.to_owned())).collect();
    let reason = failure.code.name().to_ascii_uppercase();
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, fields);
    if delay.is_some() {
        details.set_retry_info(delay);
    }
    details
}

/// Returns the failure in Atoll's metadata of a status.
#[must_use]
pub fn failure_message(status: &Status) -> Option<pb::Failure> {
    let bytes = status.metadata().get_bin(FAILURE_METADATA)?.to_bytes().ok()?;
    pb::Failure::decode(bytes).ok()
}

/// Extracts the failure from a status. Without Atoll's metadata, derives it from the gRPC code.
#[must_use]
pub fn from_status(status: &Status) -> Failure {
    if let Some(detail) = failure_message(status) {
        let mut failure = decode_failure(detail);
        if let Some(Ok(ticket)) = status.metadata().get(TICKET_METADATA).map(|it| it.to_str()) {
            failure.set_ticket(ticket);
        }
        return failure;
    }
    let code = match status.code() {
        Grpc::InvalidArgument => Code::InvalidArgument,
        Grpc::OutOfRange => Code::TooLarge,
        Grpc::Unimplemented => Code::Unsupported,
        Grpc::NotFound => Code::NotFound,
        Grpc::FailedPrecondition => Code::PreconditionFailed,
        Grpc::DeadlineExceeded => Code::DeadlineExceeded,
        Grpc::ResourceExhausted => Code::Overloaded,
        Grpc::Internal | Grpc::DataLoss => Code::Internal,
        // The connection or the call broke, before or after the request was applied.
        _ => Code::Indeterminate,
    };
    Failure::new(code, status.message())
}

/// The nearest gRPC code.
#[must_use]
pub fn grpc_code(code: Code) -> Grpc {
    match code {
        Code::InvalidArgument | Code::TooLarge => Grpc::InvalidArgument,
        Code::NotFound => Grpc::NotFound,
        Code::AlreadyExists => Grpc::AlreadyExists,
        Code::PreconditionFailed | Code::SessionExpired | Code::ReplyForgotten => {
            Grpc::FailedPrecondition
        }
        Code::Compacted | Code::FutureRevision => Grpc::OutOfRange,
        Code::Unsupported => Grpc::Unimplemented,
        Code::Unauthenticated => Grpc::Unauthenticated,
        Code::PermissionDenied => Grpc::PermissionDenied,
        Code::NotLeader
        | Code::StaleEpoch
        | Code::NoLeader
        | Code::Damaged
        | Code::ShuttingDown
        | Code::Unreachable => Grpc::Unavailable,
        Code::Overloaded | Code::DiskFull => Grpc::ResourceExhausted,
        Code::Conflict => Grpc::Aborted,
        Code::Indeterminate => Grpc::Unknown,
        Code::DeadlineExceeded => Grpc::DeadlineExceeded,
        Code::Internal => Grpc::Internal,
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::refusal::Refusal;

    use super::*;

    #[test]
    fn failures_round_trip_through_a_status() {
        for code in Code::ALL {
            let failure = Failure::new(*code, "shard 7: ä, 5 of 4").with_leader(Some(NodeId(3)));
            let status = to_status(&failure);
            assert_eq!(from_status(&status), failure);
            if status.code() == Grpc::Unavailable {
                assert_eq!(failure.happened, Happened::No, "{code:?}");
            }
        }
    }

    const FULL: Refusal<'_> =
        Refusal::StreamFull { stream: "a b", count: 4, unit: "messages", limit: 5 };

    #[test]
    fn refusal_is_recognized_although_its_text_differs() {
        let in_session = encode_failure(&FULL.into());
        let in_status = failure_message(&to_status(&FULL.into())).unwrap();
        for sent in [in_session, in_status] {
            assert_eq!(sent.reason, ["StreamFull", "a b", "4", "messages", "5"]);
            let failure = decode_failure(pb::Failure { message: "no room".into(), ..sent });
            assert_eq!(Refusal::of(&failure), Some(FULL));
            assert_eq!(refusal::cause(&failure), Some("stream_full"));
        }
    }

    #[test]
    fn refusal_of_the_previous_release_is_recognized() {
        let (code, refusal) = (Code::Overloaded as u32, FULL.encode());
        let sent = pb::Failure { code, refusal, ..Default::default() };
        assert_eq!(Refusal::of(&decode_failure(sent)), Some(FULL));
    }

    #[test]
    fn ticket_and_reason_pass_through_a_status() {
        let mut failure = Failure::from(FULL).with_message("late");
        failure.set_ticket("1-2");
        assert_eq!(from_status(&to_status(&failure)), failure);
    }

    #[test]
    fn unknown_or_malformed_refusal_keeps_its_text() {
        let failure = Failure::new(Code::NotFound, "something new");
        for refusal in [&["TooNew", "1"][..], &["LeaseNotFound"], &["LeaseNotFound", "x"]] {
            let reason = refusal.iter().map(ToString::to_string).collect();
            let received = decode_failure(pb::Failure { reason, ..encode_failure(&failure) });
            assert_eq!((Refusal::of(&received), &received.message), (None, &failure.message));
        }
    }

    #[test]
    fn details_tell_the_outcome_and_when_to_retry() {
        let mut failure = Failure::new(Code::DiskFull, "no room");
        failure.retry = Retry::After(Duration::from_millis(250));
        failure.set_ticket("t1");
        let details = to_status(&failure).get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!((&*info.reason, &*info.domain), ("DISK_FULL", "atoll"));
        let field = |name| info.metadata[name].as_str();
        assert_eq!([field("happened"), field("retry"), field("ticket")], ["maybe", "after", "t1"]);
        assert_eq!(details.retry_info().unwrap().retry_delay, Some(Duration::from_millis(250)));
    }

    #[test]
    fn details_never_take_the_trailers_over_8_kib() {
        for (sign, length) in
            ["a", " ", "a "].into_iter().flat_map(|it| (0..60).map(move |n| (it, 40 * n)))
        {
            let text = sign.repeat(length);
            let refusal = Refusal::LockLost { details: &text }.into();
            let failures = [Failure::new(Code::Indeterminate, &text), refusal];
            let tickets = [None, Some("7".repeat(length.min(TICKET_BYTES_MAX)))];
            for (failure, ticket) in failures.iter().flat_map(|it| tickets.clone().map(|t| (it, t)))
            {
                let mut failure = failure.clone();
                if let Some(ticket) = ticket {
                    let message = failure.message.clone();
                    failure.set_ticket(ticket);
                    failure.message = message;
                }
                let status = to_status_at(&failure, Some("parts[9].then[99]"));
                let response = status.clone().into_http::<()>();
                let sizes = response.headers().iter().map(|(k, v)| k.as_str().len() + v.len() + 32);
                let bytes: usize = sizes.sum();
                assert!(status.details().is_empty() || bytes <= 8192, "{length}: {bytes}");
                assert!(length > 500 || !status.details().is_empty(), "{length}");
            }
        }
    }

    #[test]
    fn foreign_status_is_indeterminate() {
        let failure = from_status(&Status::unavailable("broken pipe"));
        assert_eq!((failure.code, failure.happened), (Code::Indeterminate, Happened::Maybe));
    }

    #[test]
    fn unknown_code_keeps_outcome_and_retry_advice() {
        let wire = pb::Failure {
            code: 9999,
            happened: pb::failure::Happened::No as i32,
            retry: 21,
            code_name: "too_new".into(),
            message: "what is this".into(),
            ..Default::default()
        };
        let failure = decode_failure(wire);
        assert_eq!(failure.happened, Happened::No);
        assert_eq!(failure.retry, Retry::After(Duration::from_millis(20)));
        assert_eq!(failure.message, "what is this (unknown code 9999 too_new)");
    }
}
