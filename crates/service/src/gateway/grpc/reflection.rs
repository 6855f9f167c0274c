//! gRPC reflection. It needs no login, so its requests and streams have small limits.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_gateway::access::Login;
use atoll_runtime::mutex::lock;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;

/// The largest request.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// The open streams of a node.
const STREAMS_MAX: usize = 64;
/// Further streams, each for a connection that has none, so that a stalled tool blocks no other.
const OVERFLOW_STREAMS_MAX: usize = STREAMS_MAX / 2;
/// How long a stream accepts requests. It then ends with OK. grpcurl, which keeps its stream open
/// during a call, opens another one if it needs more of the schema.
const STREAM_TIME_MAX: Duration = Duration::from_secs(10);

/// Counts a stream until it is dropped.
struct Permit {
    connection: Option<u64>,
}

type OpenStreams = Arc<Mutex<Vec<Weak<Permit>>>>;

pub(super) fn routes() -> Router {
    let service = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(atoll_wire::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(atoll_transport::status::DETAILS_DESCRIPTORS)
        .build_v1()
        .expect("the schema was compiled by this build")
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    limited(Router::new().route_service("/grpc.reflection.v1.ServerReflection/{*rest}", service))
}

fn limited(routes: Router) -> Router {
    routes.route_layer(from_fn_with_state(OpenStreams::default(), limit))
}

async fn limit(State(streams): State<OpenStreams>, request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<Login>().map(|it| it.remote().connection.number);
    let Some(permit) = admit(&streams, connection) else {
        let text = format!("reflection refused: the node already serves {STREAMS_MAX} streams");
        return Status::resource_exhausted(text).into_http();
    };
    let deadline = tokio::time::sleep(STREAM_TIME_MAX);
    let request =
        request.map(|body| Body::from_stream(body.into_data_stream().take_until(deadline)));
    let response = next.run(request).await;
    response.map(|inner| Body::new(WithPermit { inner, permit }))
}

fn admit(streams: &OpenStreams, connection: Option<u64>) -> Option<Arc<Permit>> {
    let mut open = lock(streams);
    open.retain(|it| it.strong_count() > 0);
    let has_stream = open.iter().filter_map(Weak::upgrade).any(|it| it.connection == connection);
    let limit = if has_stream { STREAMS_MAX } else { STREAMS_MAX + OVERFLOW_STREAMS_MAX };
    if open.len() >= limit {
        return None;
    }
    let permit = Arc::new(Permit { connection });
    open.push(Arc::downgrade(&permit));
    Some(permit)
}

/// A response body, or a frame of it. A frame may wait for its client after the body has ended.
struct WithPermit<T> {
    inner: T,
    permit: Arc<Permit>,
}

impl AsRef<[u8]> for WithPermit<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.inner
    }
}

impl HttpBody for WithPermit<Body> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let next = Pin::new(&mut self.inner).poll_frame(cx);
        let hold =
            |inner: Bytes| Bytes::from_owner(WithPermit { inner, permit: self.permit.clone() });
        next.map_ok(|frame| frame.map_data(hold))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use tonic::codegen::Service as _;

    use super::*;

    /// Opens a stream whose client never ends its requests.
    async fn open(routes: &mut Router) -> Response {
        let requests = futures_util::stream::pending::<Result<Bytes, axum::Error>>();
        let request: Request = Request::new(Body::from_stream(requests));
        routes.call(request).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn streams_are_limited_in_number_and_time() {
        let echo = axum::routing::get(std::future::ready::<Body>);
        let mut routes = limited(Router::new().route("/", echo));
        let mut streams = Vec::new();
        for _ in 0..STREAMS_MAX {
            streams.push(open(&mut routes).await);
        }
        assert!(streams.iter().all(|it| !it.headers().contains_key("grpc-status")));
        assert_eq!(open(&mut routes).await.headers()["grpc-status"], "8");
        let ended = axum::body::to_bytes(streams.pop().unwrap().into_body(), 1);
        tokio::time::timeout(2 * STREAM_TIME_MAX, ended).await.unwrap().unwrap();
        assert!(!open(&mut routes).await.headers().contains_key("grpc-status"));
    }
}
