//! The errors of JetStream's API. Clients match the numbers, and some of the texts.

use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure, Happened};
use atoll_runtime::jetstream_code::JsCode;
use serde::Serialize;

/// The field `error` of a response.
#[derive(Serialize, Debug)]
pub(super) struct ApiError {
    pub(super) code: u16,
    pub(super) err_code: u16,
    pub(super) description: String,
}

pub(super) type ApiResult<T = serde_json::Value> = Result<T, ApiError>;

impl ApiError {
    pub(super) const DENIED: u16 = 403;
    pub(super) const NOT_FOUND: u16 = 404;

    pub(super) fn new(code: JsCode, description: impl Into<String>) -> Self {
        Self { code: code.status(), err_code: code.err_code(), description: description.into() }
    }

    pub(super) fn bad_request(description: impl Into<String>) -> Self {
        Self::new(JsCode::BadRequest, description)
    }

    pub(super) fn invalid_stream(description: impl Into<String>) -> Self {
        Self::new(JsCode::InvalidStream, description)
    }

    pub(super) fn other_stream() -> Self {
        Self::new(JsCode::StreamMismatch, "stream name in subject does not match request")
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        match failure.code {
            _ if let Some(Refusal::ConsumerNotFound { .. }) = Refusal::of(&failure) => {
                Self::new(JsCode::ConsumerNotFound, "consumer not found")
            }
            Code::NotFound => Self::new(JsCode::StreamNotFound, "stream not found"),
            _ if is_denial(&failure) => Self::new(JsCode::Denied, failure.message),
            Code::InvalidArgument
            | Code::TooLarge
            | Code::Unsupported
            | Code::AlreadyExists
            | Code::PreconditionFailed => Self::bad_request(failure.message),
            Code::DiskFull if failure.happened == Happened::No => {
                Self::new(JsCode::StorageExceeded, failure.message)
            }
            _ => Self::new(JsCode::Unavailable, failure.to_string()),
        }
    }
}

/// Returns the error, given as code and description, of the first rule that is broken.
pub(super) fn first_broken(rules: &[(bool, JsCode, &str)]) -> ApiResult<()> {
    match rules.iter().find(|(is_broken, ..)| *is_broken) {
        Some(&(_, code, text)) => Err(ApiError::new(code, text)),
        None => Ok(()),
    }
}

/// As [`first_broken`], for the options that a `pedantic` request does not want to have adjusted.
pub(super) fn first_adjusted(rules: &[(bool, &str)]) -> ApiResult<()> {
    match rules.iter().find(|(is_adjusted, _)| *is_adjusted) {
        Some((_, text)) => Err(ApiError::new(JsCode::Pedantic, format!("pedantic mode: {text}"))),
        None => Ok(()),
    }
}

/// Whether the caller lacks rights, as opposed to a check that could not be made.
pub(super) fn is_denial(failure: &Failure) -> bool {
    matches!(failure.code, Code::PermissionDenied | Code::Unauthenticated)
}

/// Whether a failure means that there is no such consumer.
pub(super) fn is_gone(failure: &Failure) -> bool {
    matches!(failure.code, Code::NotFound | Code::InvalidArgument | Code::Unsupported)
}

/// The failure for a reply of another kind than its command has.
pub(super) fn unexpected_reply() -> Failure {
    Failure::new(Code::Internal, "the reply does not fit the command on a stream")
}
