//! The fast path for the most frequent calls: those of `etcdserverpb.KV` and of locks.
//!
//! A call with one small, uncompressed message is served here without tonic's routing: it is
//! decoded directly, and its response is encoded once into a buffer of the exact size. Every other
//! call takes the general path, with the bytes already read replayed. Clients see no difference.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll};

use atoll_transport::stub::etcdserverpb::kv_server::Kv;
use atoll_transport::stub::v3lockpb::lock_server::Lock;
use atoll_transport::{Accepted, TlsIdentity};
use atoll_wire::etcd::{etcdserverpb as pb, v3lockpb};
use bytes::{BufMut, Bytes, BytesMut};
use h2::server::SendResponse;
use hyper::body::{Body as HttpBody, Frame, Incoming};
use hyper::service::Service;
use prost::{DecodeError, Message};
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError as BoxError, http};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Request, Response, Status};

use super::Etcd;
use crate::gateway::access::{self, Access, Remote};
use crate::gateway::in_flight::{Counted, InFlight};
use crate::gateway::{GRPC_TIMEOUT, timeout_in};

/// Bytes before a message: whether it is compressed, and its length.
const PREFIX: usize = 5;
/// Larger messages are not read in advance.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

type ResponseFuture = Pin<Box<dyn Future<Output = http::Response<OutgoingBody>> + Send>>;

/// All gRPC services, with the fast path in front.
#[derive(Clone)]
pub(in crate::gateway) struct FastPath {
    pub(super) etcd: Etcd,
    pub(super) flight: InFlight,
    /// The number of batched reads in progress on this node.
    pub(super) reads: Arc<AtomicUsize>,
    /// The general path.
    rest: Counted,
    /// The other side of the connection.
    pub(super) remote: Arc<Remote>,
}

impl FastPath {
    pub(in crate::gateway) fn new(
        etcd: Etcd,
        flight: InFlight,
        rest: Counted,
        access: Arc<Access>,
    ) -> Self {
        let remote = Remote::new(access, None, TlsIdentity::Anonymous);
        Self { etcd, flight, reads: Arc::default(), rest, remote }
    }

    /// Returns the services for one connection.
    pub(in crate::gateway) fn for_connection(&self, accepted: &Accepted) -> Self {
        let remote = Remote::new(
            self.remote.access.clone(),
            accepted.remote_address(),
            accepted.identity().clone(),
        );
        Self { remote, ..self.clone() }
    }

    /// Responds to any request, after checking the caller's permissions.
    pub(in crate::gateway) fn answer<B>(&self, request: http::Request<B>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        if Method::named(request.uri().path()).is_some() && self.remote.is_unrestricted() {
            return self.dispatch(request);
        }
        let (this, login) = (self.clone(), self.remote.login(request.headers()));
        let request = request.map(Body::new);
        Box::pin(async move {
            let served = access::grpc::serve(login, request, move |request| this.dispatch(request));
            served.await.unwrap_or_else(Status::into_http)
        })
    }

    fn dispatch<B>(&self, request: http::Request<B>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        let (head, body) = request.into_parts();
        let method = Method::named(head.uri.path()).filter(|_| is_plain(&head));
        // Only `Lock` can block for long, so with a deadline it needs the general path's timer.
        let is_bounded = head.headers.contains_key(GRPC_TIMEOUT);
        let method = method.filter(|method| *method != Method::Lock || !is_bounded);
        let rest = self.rest.clone();
        let Some(method) = method else {
            return Box::pin(general_path(rest, http::Request::from_parts(head, Body::new(body))));
        };
        let etcd = self.etcd.clone();
        let flight_guard = self.flight.begin();
        Box::pin(async move {
            let _flight_guard = flight_guard;
            match answer(&etcd, method, head, body).await {
                Ok(response) => response,
                Err(request) => general_path(rest, *request).await,
            }
        })
    }
}

impl Service<http::Request<Incoming>> for FastPath {
    type Response = http::Response<OutgoingBody>;
    type Error = Infallible;
    type Future =
        Pin<Box<dyn Future<Output = Result<http::Response<OutgoingBody>, Infallible>> + Send>>;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        let answered = self.answer(request);
        Box::pin(async move { Ok(answered.await) })
    }
}

/// Serves a call on the general path, within the caller's deadline.
async fn general_path(
    mut rest: Counted,
    request: http::Request<Body>,
) -> http::Response<OutgoingBody> {
    let timeout = request.headers().get(GRPC_TIMEOUT).and_then(|v| timeout_in(v.as_bytes()));
    let is_etcd = !request.uri().path().starts_with("/atoll.");
    // Routes are always ready.
    let answered = rest.call(request);
    let answered = match timeout {
        None => answered.await,
        Some(timeout) => match tokio::time::timeout(timeout, answered).await {
            Ok(answered) => answered,
            Err(_) => Ok(Status::deadline_exceeded("context deadline exceeded").into_http()),
        },
    };
    match answered {
        Ok(response) if is_etcd => with_decode_error(response).map(OutgoingBody::Other),
        Ok(response) => response.map(OutgoingBody::Other),
        Err(never) => match never {},
    }
}

/// tonic refuses an oversized message with `OutOfRange`, etcd with `ResourceExhausted`. It
/// reports one that is malformed or nested too deeply as `Internal`.
fn with_decode_error(response: http::Response<Body>) -> http::Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.message().contains("message length too large") => {
            Status::resource_exhausted(status.message()).into_http()
        }
        Some(status) if status.message().starts_with("failed to decode Protobuf") => {
            Status::invalid_argument(status.message()).into_http()
        }
        _ => response,
    }
}

/// Whether this is an uncompressed protobuf gRPC request.
pub(super) fn is_plain(head: &http::request::Parts) -> bool {
    let headers = &head.headers;
    let content = headers.get(http::header::CONTENT_TYPE).map(http::HeaderValue::as_bytes);
    head.method == http::Method::POST
        && matches!(content, Some(b"application/grpc" | b"application/grpc+proto"))
        && headers.get("grpc-encoding").is_none_or(|encoding| encoding == "identity")
}

/// The methods with a fast path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Lock,
    Unlock,
}

enum DecodedRequest {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Lock(v3lockpb::LockRequest),
    Unlock(v3lockpb::UnlockRequest),
}

impl Method {
    pub(super) fn named(path: &str) -> Option<Self> {
        Some(match path {
            "/etcdserverpb.KV/Range" => Self::Range,
            "/etcdserverpb.KV/Put" => Self::Put,
            "/etcdserverpb.KV/DeleteRange" => Self::DeleteRange,
            "/etcdserverpb.KV/Txn" => Self::Txn,
            "/v3lockpb.Lock/Lock" => Self::Lock,
            "/v3lockpb.Lock/Unlock" => Self::Unlock,
            _ => return None,
        })
    }

    fn decode(self, message: Bytes) -> Result<DecodedRequest, DecodeError> {
        Ok(match self {
            Self::Range => DecodedRequest::Range(Message::decode(message)?),
            Self::Put => DecodedRequest::Put(Message::decode(message)?),
            Self::DeleteRange => DecodedRequest::DeleteRange(Message::decode(message)?),
            Self::Txn => DecodedRequest::Txn(Message::decode(message)?),
            Self::Lock => DecodedRequest::Lock(Message::decode(message)?),
            Self::Unlock => DecodedRequest::Unlock(Message::decode(message)?),
        })
    }
}

/// Serves a call, or returns the unchanged request if it needs the general path.
async fn answer<B>(
    etcd: &Etcd,
    method: Method,
    parts: http::request::Parts,
    mut body: B,
) -> Result<http::Response<OutgoingBody>, Box<http::Request<Body>>>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let read = match read(&mut body).await {
        Ok(read) => read,
        Err(status) => return Ok(status.into_http()),
    };
    let asked = read.message().and_then(|message| method.decode(message).ok());
    let Some(asked) = asked else {
        let replayed = Replayed { read, rest: body };
        return Err(Box::new(http::Request::from_parts(parts, Body::new(replayed))));
    };
    let (metadata, extensions) = (MetadataMap::from_headers(parts.headers), parts.extensions);
    Ok(match asked {
        DecodedRequest::Range(message) => {
            respond(etcd.range(Request::from_parts(metadata, extensions, message)).await)
        }
        DecodedRequest::Put(message) => {
            respond(etcd.put(Request::from_parts(metadata, extensions, message)).await)
        }
        DecodedRequest::DeleteRange(message) => {
            respond(etcd.delete_range(Request::from_parts(metadata, extensions, message)).await)
        }
        DecodedRequest::Txn(message) => {
            respond(etcd.txn(Request::from_parts(metadata, extensions, message)).await)
        }
        DecodedRequest::Lock(message) => {
            respond(etcd.lock(Request::from_parts(metadata, extensions, message)).await)
        }
        DecodedRequest::Unlock(message) => {
            respond(etcd.unlock(Request::from_parts(metadata, extensions, message)).await)
        }
    })
}

/// The chunks read from a request body; usually one chunk is all of it.
#[derive(Default)]
struct Read {
    first: Option<Bytes>,
    second: Option<Bytes>,
    is_whole: bool,
}

impl Read {
    /// The message, if the body is a single message in a single chunk.
    fn message(&self) -> Option<Bytes> {
        one_message(self.first.as_ref().filter(|_| self.is_whole && self.second.is_none())?)
    }
}

/// The message, if the chunk holds exactly one. It is copied, because a long-lived slice would pin
/// the whole receive buffer.
pub(super) fn one_message(piece: &[u8]) -> Option<Bytes> {
    let (prefix, message) = piece.split_at_checked(PREFIX)?;
    let length = u32::from_be_bytes(prefix[1..].try_into().ok()?) as usize;
    let is_it = prefix[0] == 0 && length == message.len() && length <= MESSAGE_BYTES_MAX;
    is_it.then(|| Bytes::copy_from_slice(message))
}

/// Reads a body until it ends or turns out to need the general path.
async fn read<B>(body: &mut B) -> Result<Read, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    let mut read = Read::default();
    loop {
        if body.is_end_stream() {
            read.is_whole = true;
            return Ok(read);
        }
        let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await else {
            read.is_whole = true;
            return Ok(read);
        };
        // Requests have no trailers.
        let frame = frame.map_err(|e| Status::from_error(e.into()))?;
        let Ok(data) = frame.into_data() else { continue };
        if data.is_empty() {
            continue;
        }
        if read.first.is_some() {
            read.second = Some(data);
            return Ok(read);
        }
        let is_promising = data.len() >= PREFIX && data.len() <= PREFIX + MESSAGE_BYTES_MAX;
        read.first = Some(data);
        if !is_promising {
            return Ok(read);
        }
    }
}

/// A body that replays the chunks already read.
struct Replayed<B> {
    read: Read,
    rest: B,
}

impl<B> HttpBody for Replayed<B>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match self.read.first.take().or_else(|| self.read.second.take()) {
            Some(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
            None if self.read.is_whole => Poll::Ready(None),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }
}

/// Encodes a result as a gRPC response.
fn respond<T: Message>(answer: Result<Response<T>, Status>) -> http::Response<OutgoingBody> {
    let (metadata, message, extensions) = match answer {
        Ok(answer) => answer.into_parts(),
        Err(status) => return status.into_http(),
    };
    let mut response = http::Response::new(OutgoingBody::Whole(Whole::new(&message)));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    *response.extensions_mut() = extensions;
    response
}

/// A response body.
pub(in crate::gateway) enum OutgoingBody {
    Whole(Whole),
    Other(Body),
}

impl Default for OutgoingBody {
    fn default() -> Self {
        Self::Other(Body::empty())
    }
}

impl HttpBody for OutgoingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Whole(whole) => Poll::Ready(whole.next().map(Ok)),
            Self::Other(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(whole) => whole.is_over,
            Self::Other(body) => body.is_end_stream(),
        }
    }
}

/// A body of one message, followed by an OK status.
pub(in crate::gateway) struct Whole {
    message: Option<Bytes>,
    is_over: bool,
}

/// The headers of a successful response.
pub(super) fn grpc_head() -> http::Response<()> {
    let mut head = http::Response::new(());
    head.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    head
}

/// The trailers of a success.
fn success() -> http::HeaderMap {
    let mut trailers = http::HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, http::HeaderValue::from_static("0"));
    trailers
}

impl Whole {
    /// Sends the response without waiting for flow control, since it is already in memory.
    pub(in crate::gateway) fn send(
        self,
        head: http::Response<()>,
        mut respond: SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let mut stream = respond.send_response(head, false)?;
        if let Some(message) = self.message {
            stream.send_data(message, false)?;
        }
        stream.send_trailers(success())
    }

    pub(super) fn new(message: &impl Message) -> Self {
        let length = message.encoded_len();
        let mut bytes = BytesMut::with_capacity(PREFIX + length);
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(length).expect("answers are bounded far below 4 GiB"));
        message.encode(&mut bytes).expect("the buffer has the encoded length");
        Self { message: Some(bytes.freeze()), is_over: false }
    }

    fn next(&mut self) -> Option<Frame<Bytes>> {
        if let Some(message) = self.message.take() {
            return Some(Frame::data(message));
        }
        if std::mem::replace(&mut self.is_over, true) {
            return None;
        }
        Some(Frame::trailers(success()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::etcd::stream::tests::Frames;

    fn body(pieces: &[&[u8]]) -> Body {
        let pieces = pieces.iter().map(|piece| Ok(Frame::data(Bytes::copy_from_slice(piece))));
        Body::new(pieces.collect::<Frames>())
    }

    async fn all(mut body: impl HttpBody<Data = Bytes, Error = Status> + Unpin) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            all.extend(frame.unwrap().into_data().unwrap());
        }
        all
    }

    #[tokio::test]
    async fn only_single_frame_messages_are_read_ahead() {
        let message = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let Whole { message: Some(framed), .. } = Whole::new(&message) else { panic!("no bytes") };
        let read_first = read(&mut body(&[&framed, b""])).await.unwrap();
        let message_read = read_first.message().unwrap();
        assert_eq!(pb::PutRequest::decode(message_read).unwrap(), message);

        let (head, tail) = framed.split_at(7);
        let mut compressed = framed.to_vec();
        compressed[0] = 1;
        let mut longer = framed.to_vec();
        longer[4] += 1;
        let large = vec![0; PREFIX + MESSAGE_BYTES_MAX + 1];
        let odd: [&[&[u8]]; 9] = [
            &[head, tail],
            &[&framed[..3], &framed[3..]],
            &[&framed, &framed],
            &[&[&framed[..], &framed[..]].concat()],
            &[&compressed],
            &[&longer],
            &[&large, b"more", b"and more"],
            &[head],
            &[],
        ];
        for pieces in odd {
            let mut body = body(pieces);
            let read = read(&mut body).await.unwrap();
            assert_eq!(read.message(), None, "{} pieces", pieces.len());
            assert_eq!(all(Replayed { read, rest: body }).await, pieces.concat());
        }
    }

    #[tokio::test]
    async fn a_request_that_breaks_off_is_an_error() {
        struct Broken;
        impl HttpBody for Broken {
            type Data = Bytes;
            type Error = Status;

            fn poll_frame(
                self: Pin<&mut Self>,
                _cx: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
                Poll::Ready(Some(Err(Status::cancelled("gone"))))
            }
        }
        let failed = read(&mut Body::new(Broken)).await.err().unwrap();
        assert_eq!(failed.code(), tonic::Code::Cancelled);
    }

    #[tokio::test]
    async fn an_answer_is_its_message_and_a_status() {
        let answer = pb::PutResponse { header: None, prev_kv: None };
        let response = respond(Ok(Response::new(answer)));
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let mut body = response.into_body();
        let mut next = async || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        let data = next().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(&data[..], [0; PREFIX]);
        let trailers = next().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "0");
        assert!(next().await.is_none());
        let refused = respond::<pb::PutResponse>(Err(Status::not_found("no lease")));
        assert_eq!(refused.headers()["grpc-status"], "5");
        assert_eq!(refused.headers()["grpc-message"], "no%20lease");
    }

    #[test]
    fn only_plain_requests_take_the_fast_path() {
        let request = |method: &str, headers: &[(&str, &str)]| {
            let request = http::Request::builder().method(method).uri("/etcdserverpb.KV/Range");
            let add = |request: http::request::Builder, (name, value): &(&str, &str)| {
                request.header(*name, *value)
            };
            is_plain(&headers.iter().fold(request, add).body(()).unwrap().into_parts().0)
        };
        let grpc = ("content-type", "application/grpc");
        assert!(request("POST", &[grpc]));
        assert!(request("POST", &[grpc, ("grpc-encoding", "identity")]));
        assert!(!request("POST", &[grpc, ("grpc-encoding", "gzip")]));
        assert!(!request("POST", &[("content-type", "application/grpc-web")]));
        assert!(!request("GET", &[grpc]));
        assert!(!request("POST", &[]));
        assert_eq!(Method::named("/etcdserverpb.KV/Txn"), Some(Method::Txn));
        assert_eq!(Method::named("/etcdserverpb.KV/Compact"), None);
        assert_eq!(Method::named("/etcdserverpb.Watch/Watch"), None);
    }
}
