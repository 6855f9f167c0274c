//! The bodies of gRPC responses.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use atoll_runtime::shares::ResponseMemory;
use atoll_transport::response_chunks::ResponseChunks;
use bytes::Bytes;
use h2::server::SendResponse;
use hyper::body::{Body as HttpBody, Frame};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Response, Status};

/// What the handler of a gRPC method returns.
pub type RpcResult<T> = Result<Response<T>, Status>;

pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = http::Response<OutgoingBody>> + Send>>;

/// The response with one message, which already has its prefix.
pub(crate) fn whole_response(response: Response<Bytes>) -> http::Response<OutgoingBody> {
    let (metadata, message, _) = response.into_parts();
    let whole = Whole { message: Some(message), is_over: false };
    let mut response = http::Response::new(OutgoingBody::Whole(whole));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// A response body.
pub enum OutgoingBody {
    /// One message that is already encoded.
    Whole(Whole),
    /// Any other body.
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

/// A body of the responses of the general path, followed by their status.
pub(crate) struct ChunkedBody {
    chunks: ResponseChunks,
    is_over: bool,
}

impl ChunkedBody {
    pub(crate) fn new(chunks: ResponseChunks) -> Self {
        Self { chunks, is_over: false }
    }
}

impl HttpBody for ChunkedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(ready!(self.chunks.poll_chunk(cx)).map(Frame::data).or_else(|status| {
            self.is_over = true;
            let mut trailers = http::HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        })))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

/// A body of one message, followed by an OK status.
pub struct Whole {
    message: Option<Bytes>,
    is_over: bool,
}

/// The trailers of a success.
fn success() -> http::HeaderMap {
    let mut trailers = http::HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, http::HeaderValue::from_static("0"));
    trailers
}

impl Whole {
    /// Sends the response without waiting for flow control, since it is already in memory.
    pub(crate) fn send(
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

    /// Holds the memory that `count` returns for the message's size until the message is sent.
    #[must_use]
    pub(crate) fn counted(self, count: impl FnOnce(usize) -> ResponseMemory) -> Self {
        Self { message: self.message.map(|it| count(it.len()).attach_to(it)), ..self }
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
    use std::future::poll_fn;

    use super::*;
    use crate::frames::PREFIX;

    #[tokio::test]
    async fn an_answer_is_its_message_and_a_status() {
        let response = whole_response(Response::new(Bytes::from_static(&[0; PREFIX])));
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let mut body = response.into_body();
        let mut next = async || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        let data = next().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(&data[..], [0; PREFIX]);
        let trailers = next().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "0");
        assert!(next().await.is_none());
    }
}
