//! JSON over HTTP, for Atoll's API and for etcd's.
//!
//! A request becomes a gRPC call, which passes the same access check, budget and services as any
//! other. Messages are converted by the schema, without code for any of them. The body of a
//! streaming call is a sequence of JSON objects in both directions.

mod atoll;
mod dialect;
mod etcd;
mod http_status;
mod requests;
mod shared_body;
mod unique_fields;

use std::sync::{Arc, OnceLock};

use axum::http::header::{ALLOW, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, ORIGIN};
use axum::http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version,
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use prost_reflect::MethodDescriptor;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

pub(crate) use self::dialect::Dialect;
use self::http_status::http_status;
use self::requests::Requests;
use self::shared_body::SharedBody;
use crate::access::Remote;
use crate::budgeted_body::CallerBudget;
use crate::deadline::GRPC_TIMEOUT;
use crate::etcd::methods::descriptor;
use crate::etcd::translate::KEYSPACE_METADATA;
use crate::frames::{ReadAhead, body_of};
use crate::response::OutgoingBody;
use crate::response_counter::ResponseCounter;

/// Refuses what a web page sends, since any site could otherwise write to a cluster that its
/// visitor reaches. Browsers name the origin of each POST, also after DNS rebinding.
pub(crate) fn refuse_browser<B>(request: &Request<B>) -> Option<Response<OutgoingBody>> {
    if request.method().is_safe() || !request.headers().contains_key(ORIGIN) {
        return None;
    }
    let text = "request refused: it has an Origin header, and web pages may not call this port";
    let dialect = Dialect::of(request.uri().path()).unwrap_or(Dialect::Etcd);
    Some(error_response(dialect, &atoll::refused(atoll_base::Code::PermissionDenied, text.into())))
}

/// Refuses a request to a gRPC method that is no gRPC. Its client would take the status 200 of
/// gRPC's errors for a success.
pub(crate) fn refuse_other_content<B>(request: &Request<B>) -> Option<Response<OutgoingBody>> {
    let path = request.uri().path();
    let is_described = request.headers().contains_key(CONTENT_TYPE);
    if !is_described && request.version() == Version::HTTP_2 || descriptor(path).is_none() {
        return None;
    }
    let advice = atoll::route_of(path).map(|route| format!("; post JSON to {route}"));
    let text = format!("{path} takes only gRPC{}", advice.unwrap_or_default());
    let body = atoll::error(&atoll::refused(atoll_base::Code::InvalidArgument, text));
    Some(whole(StatusCode::UNSUPPORTED_MEDIA_TYPE, body))
}

/// Responds to a request below the prefix of `dialect` by making a gRPC `call`. `bytes_max` returns the size
/// limit of a JSON message for a gRPC path.
pub(crate) async fn serve<F: Future<Output = Response<OutgoingBody>>>(
    dialect: Dialect,
    request: Request<Body>,
    remote: &Remote,
    bytes_max: impl FnOnce(&str) -> usize,
    call: impl FnOnce(Request<Body>) -> (F, ResponseCounter),
) -> Response<OutgoingBody> {
    let request = request.map(SharedBody::new);
    let body = request.body().clone();
    let may_be_endless = !request.headers().contains_key(CONTENT_LENGTH)
        && method_of(request.uri().path()).is_some_and(|(_, it)| it.is_client_streaming());
    let response = respond(dialect, request, remote, bytes_max, call).await;
    if !response.status().is_success() && !may_be_endless {
        body.discard_rest().await;
    }
    response
}

async fn respond<F: Future<Output = Response<OutgoingBody>>>(
    dialect: Dialect,
    request: Request<SharedBody>,
    remote: &Remote,
    bytes_max: impl FnOnce(&str) -> usize,
    call: impl FnOnce(Request<Body>) -> (F, ResponseCounter),
) -> Response<OutgoingBody> {
    if let Some(refusal) = refuse_browser(&request) {
        return refusal;
    }
    let (head, body) = request.into_parts();
    let Some((path, method)) = method_of(head.uri.path()) else {
        return match dialect {
            Dialect::Atoll => error_response(dialect, &atoll::unknown_route(head.uri.path())),
            Dialect::Etcd => text_response(StatusCode::NOT_FOUND),
        };
    };
    if head.method != Method::POST {
        let status = StatusCode::METHOD_NOT_ALLOWED;
        let refusal = atoll::refused(atoll_base::Code::InvalidArgument, "use POST".into());
        let mut response = match dialect {
            Dialect::Atoll => whole(status, atoll::error(&refusal)),
            Dialect::Etcd => text_response(status),
        };
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return response;
    }
    let metadata = metadata(&head.headers);
    let holder = remote.requester(&metadata).holder;
    let budget = CallerBudget { node: remote.access.ctx.request_budget.clone(), holder };
    let requests = Requests::new((dialect, &method), &head.headers, body, budget, bytes_max(path));
    let request_error = Arc::<OnceLock<Status>>::default();
    let mut request = match requests.into_body(request_error.clone()).await {
        Ok(body) => Request::new(body),
        Err(status) => return error_response(dialect, &status),
    };
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(path);
    *request.headers_mut() = metadata;
    request.extensions_mut().insert(FromJson);
    let (response, counter) = call(request);
    if let Some(call) = &counter.0 {
        call.expect_growth(dialect.growth_factor_max());
    }
    let (head, body) = response.await.into_parts();
    let refusal = Status::from_header_map(&head.headers).filter(|it| it.code() != Code::Ok);
    let responses = Responses {
        dialect,
        method,
        refusal,
        messages: ReadAhead::new(body),
        counter,
        request_error,
    };
    responses.into_response().await
}

/// As an extension of a request, it says that the responses will be sent as JSON.
#[derive(Clone, Copy, Debug)]
pub struct FromJson;

/// Returns the path of the gRPC method that the path of a JSON request stands for.
pub(crate) fn grpc_path(json_path: &str) -> Option<&'static str> {
    match Dialect::of(json_path)? {
        Dialect::Atoll => atoll::grpc_path(json_path),
        Dialect::Etcd => etcd::grpc_path(json_path),
    }
}

/// Returns the paths of the JSON requests that stand for a gRPC method.
#[must_use]
pub fn json_routes(grpc_path: &str) -> Vec<String> {
    etcd::routes_of(grpc_path).chain(atoll::route_of(grpc_path).map(str::to_owned)).collect()
}

fn method_of(json_path: &str) -> Option<(&'static str, MethodDescriptor)> {
    let path = grpc_path(json_path)?;
    Some((path, descriptor(path)?))
}

/// The headers that the gRPC call gets. `Grpc-Metadata-NAME` becomes `NAME`.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let passed = |name: &HeaderName| match name.as_str() {
        GRPC_TIMEOUT | KEYSPACE_METADATA | "traceparent" => Some(name.clone()),
        _ if name == AUTHORIZATION => Some(name.clone()),
        other => other.strip_prefix("grpc-metadata-")?.parse().ok(),
    };
    let passed = headers.iter().filter_map(|(name, value)| Some((passed(name)?, value.clone())));
    let mut metadata: HeaderMap = passed.collect();
    metadata.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    metadata
}

/// The responses of a gRPC call.
struct Responses {
    dialect: Dialect,
    method: MethodDescriptor,
    /// The error in the call's headers.
    refusal: Option<Status>,
    messages: ReadAhead<OutgoingBody>,
    counter: ResponseCounter,
    /// Why a request was unreadable. Streaming services then end without an error of their own.
    request_error: Arc<OnceLock<Status>>,
}

impl Responses {
    /// Waits for the first message, so that an early error sets the HTTP status.
    async fn into_response(mut self) -> Response<OutgoingBody> {
        let dialect = self.dialect;
        let first = match (self.next().await, self.method.is_server_streaming()) {
            (Err(status), false) => return error_response(dialect, &status),
            (Err(status), true) => {
                return whole(http_status(&status), dialect.stream_error(&status));
            }
            (Ok(Some(first)), true) => first,
            (Ok(only), _) => {
                // The call has ended only when its trailers are read.
                return match self.next().await {
                    Ok(_) => whole(StatusCode::OK, only.unwrap_or_default()),
                    Err(status) => error_response(dialect, &status),
                };
            }
        };
        // Some clients expect exactly one message in each HTTP chunk.
        let rest = stream::unfold(Some(self), |this| async {
            let mut this = this?;
            match this.next().await {
                Ok(line) => Some((line?, Some(this))),
                Err(status) => Some((this.dialect.stream_error(&status), None)),
            }
        });
        let body = body_of(stream::iter([first]).chain(rest).map(Ok));
        let mut response = json_response(StatusCode::OK, body);
        // Without this, nginx holds the lines back until its buffer is full.
        response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        response
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(status) = self.refusal.take() {
            return Err(status);
        }
        match self.messages.next_message(usize::MAX).await? {
            Some((_, encoded)) => {
                let growth = self.dialect.growth(&encoded);
                // Without this, the node would admit more reads while their conversions wait.
                let _counted = self.counter.count(growth);
                let text = self.dialect.write(self.method.clone(), encoded, growth).await?;
                Ok(Some(self.counter.track(text)))
            }
            None => self.request_error.get().cloned().map_or(Ok(None), Err),
        }
    }
}

/// The response to a call that has failed.
pub(crate) fn error_response(dialect: Dialect, status: &Status) -> Response<OutgoingBody> {
    whole(http_status(status), dialect.error(status))
}

fn text_response(status: StatusCode) -> Response<OutgoingBody> {
    let text = format!("{}\n", status.canonical_reason().unwrap_or_default());
    let mut response = whole(status, text.into());
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

fn whole(status: StatusCode, body: Bytes) -> Response<OutgoingBody> {
    let length = body.len();
    let mut response = json_response(status, Body::new(axum::body::Body::from(body)));
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response
}

fn json_response(status: StatusCode, body: Body) -> Response<OutgoingBody> {
    let mut response = Response::new(OutgoingBody::Other(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
