//! Counts the finished calls of etcd's API by method and code: `grpc_server_handled_total`.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

use super::methods::{METHODS, descriptor};
use crate::response::OutgoingBody;

/// The number of gRPC codes.
const CODES: usize = 17;

/// The counters of one node, in the order of `METHODS`.
#[derive(Clone, Debug)]
pub struct HandledCalls(Arc<[[AtomicU64; CODES]]>);

/// A call in progress. It is counted when dropped, as cancelled unless it has ended.
pub(crate) struct CountedCall {
    calls: HandledCalls,
    method: usize,
    code: Code,
}

impl Default for HandledCalls {
    fn default() -> Self {
        Self(METHODS.iter().map(|_| Default::default()).collect())
    }
}

impl HandledCalls {
    /// Returns `None` if the path is not of etcd's API.
    pub(crate) fn begin(&self, path: &str) -> Option<CountedCall> {
        let method = position(path)?;
        Some(CountedCall { calls: self.clone(), method, code: Code::Cancelled })
    }

    /// Counts a call that has ended.
    pub(crate) fn count(&self, path: &str, code: Code) {
        if let Some(method) = position(path) {
            self.0[method][code as usize].fetch_add(1, Relaxed);
        }
    }

    /// Encodes all codes of the methods that were called, so that a first error is an increase.
    pub fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
        let (name, help) = ("grpc_server_handled", "Finished calls of etcd's API");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for ((path, _), counts) in METHODS.iter().zip(self.0.iter()) {
            let is_used = counts.iter().any(|count| count.load(Relaxed) > 0);
            let Some(method) = is_used.then(|| descriptor(path)).flatten() else { continue };
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (true, _) => "bidi_stream",
                (_, true) => "server_stream",
                _ => "unary",
            };
            for (code, count) in (0..).map(Code::from_i32).zip(counts) {
                let (code, service) = (code_name(code), method.parent_service());
                let labels = [
                    ("grpc_code", code.as_str()),
                    ("grpc_method", method.name()),
                    ("grpc_service", service.full_name()),
                    ("grpc_type", kind),
                ];
                ConstCounter::new(count.load(Relaxed)).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

fn position(path: &str) -> Option<usize> {
    METHODS.iter().position(|(known, _)| *known == path)
}

/// As Go spells it.
fn code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

impl CountedCall {
    /// Takes the code from the response, at once or from its trailers.
    pub(crate) fn end_with(mut self, response: Response<OutgoingBody>) -> Response<OutgoingBody> {
        let code = code_in(response.headers());
        self.code = code.unwrap_or(match response.body() {
            OutgoingBody::Whole(_) => Code::Ok,
            OutgoingBody::Other(_) => self.code,
        });
        response.map(|body| match body {
            OutgoingBody::Other(body) if code.is_none() => {
                OutgoingBody::Other(Body::new(CountedBody { body, call: self }))
            }
            body => body,
        })
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        self.calls.0[self.method][self.code as usize].fetch_add(1, Relaxed);
    }
}

struct CountedBody {
    body: Body,
    call: CountedCall,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let code = match &next {
            Some(Ok(frame)) => frame.trailers_ref().and_then(code_in),
            Some(Err(status)) => Some(status.code()),
            None => None,
        };
        self.call.code = code.unwrap_or(self.call.code);
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
