//! The errors of JetStream's API. Clients match the numbers, and some of the texts.

use atoll_base::{Code, Failure};
use atoll_state_machine::refusal::Refusal;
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

    pub(super) fn new(code: u16, err_code: u16, description: impl Into<String>) -> Self {
        Self { code, err_code, description: description.into() }
    }

    pub(super) fn bad_request(description: impl Into<String>) -> Self {
        Self::new(400, 10003, description)
    }

    pub(super) fn invalid_stream(description: impl Into<String>) -> Self {
        Self::new(500, 10052, description)
    }

    pub(super) fn other_stream() -> Self {
        Self::new(400, 10056, "stream name in subject does not match request")
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        match failure.code {
            _ if let Some(Refusal::ConsumerNotFound { .. }) = Refusal::of(&failure) => {
                Self::new(Self::NOT_FOUND, 10014, "consumer not found")
            }
            Code::NotFound => Self::new(Self::NOT_FOUND, 10059, "stream not found"),
            _ if is_denial(&failure) => Self::new(Self::DENIED, 10003, failure.message),
            Code::InvalidArgument
            | Code::TooLarge
            | Code::Unsupported
            | Code::AlreadyExists
            | Code::PreconditionFailed => Self::bad_request(failure.message),
            // Insufficient storage.
            Code::DiskFull => Self::new(500, 10047, failure.message),
            // Temporarily unavailable.
            _ => Self::new(503, 10008, failure.to_string()),
        }
    }
}

/// Returns the error, given as code, `err_code` and description, of the first rule that is broken.
pub(super) fn first_broken(rules: &[(bool, u16, u16, &str)]) -> ApiResult<()> {
    match rules.iter().find(|(is_broken, ..)| *is_broken) {
        Some(&(_, code, err_code, text)) => Err(ApiError::new(code, err_code, text)),
        None => Ok(()),
    }
}

/// Whether the caller lacks rights, as opposed to a check that could not be made.
pub(super) fn is_denial(failure: &Failure) -> bool {
    matches!(failure.code, Code::PermissionDenied | Code::Unauthenticated)
}

/// The failure for a reply of another kind than its command has.
pub(super) fn unexpected_reply() -> Failure {
    Failure::new(Code::Internal, "the reply does not fit the command on a stream")
}
