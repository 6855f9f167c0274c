//! A failure as an HTTP response.

use atoll_base::{Code, Failure, Happened};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Json, Response};
use serde_json::{Value, json};

/// Why a request of the console failed.
#[derive(Debug)]
pub(crate) struct ApiError(Failure);

impl ApiError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self(Failure::new(code, message))
    }

    pub(super) fn to_json(&self) -> Value {
        let Failure { code, message, happened, .. } = &self.0;
        json!({
            "message": message,
            "code": code.name(),
            "may_have_happened": *happened != Happened::No,
        })
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self(failure)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = match self.0.code {
            Code::InvalidArgument | Code::Unsupported => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::PreconditionFailed => StatusCode::CONFLICT,
            Code::Compacted => StatusCode::GONE,
            Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, Json(self.to_json())).into_response()
    }
}
