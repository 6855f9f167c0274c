//! Serves one call on an HTTP/2 stream.
//!
//! If the client cancels the call or disconnects, the call's future is dropped.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use atoll_runtime::spawn::{Scope, spawn};
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::body::{Body as HttpBody, Frame};
use tonic::codegen::http;

use super::response::OutgoingBody;

/// A request with its response handle.
pub(super) struct IncomingCall {
    pub(super) head: http::request::Parts,
    pub(super) body: IncomingBody,
    pub(super) respond: SendResponse<Bytes>,
}

/// Sends the response of `call` from a new task, which drops `held` afterwards.
pub(super) fn spawn_call(
    call: impl Future<Output = http::Response<OutgoingBody>> + Send + 'static,
    respond: SendResponse<Bytes>,
    held: impl Send + 'static,
) {
    spawn(Scope::Isolated, async move {
        // Fails only if the client has cancelled or disconnected.
        let _ = answer(std::pin::pin!(call), respond).await;
        drop(held);
    });
}

/// Runs a call and sends its response.
pub(super) async fn answer(
    mut call: impl Future<Output = http::Response<OutgoingBody>> + Unpin,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let response = poll_fn(|cx| match Pin::new(&mut call).poll(cx) {
        Poll::Ready(response) => Poll::Ready(Ok(response)),
        Poll::Pending => respond.poll_reset(cx).map(|reset| Err(gone(reset))),
    })
    .await?;
    let (head, body) = response.into_parts();
    let head = http::Response::from_parts(head, ());
    match body {
        OutgoingBody::Whole(whole) => whole.send(head, respond),
        OutgoingBody::Other(body) if body.is_end_stream() => {
            respond.send_response(head, true).map(drop)
        }
        OutgoingBody::Other(body) => send_body(body, respond.send_response(head, false)?).await,
    }
}

fn gone(reset: Result<Reason, h2::Error>) -> h2::Error {
    reset.map_or_else(|error| error, h2::Error::from)
}

/// Streams a body under flow control.
async fn send_body(
    mut body: tonic::body::Body,
    mut stream: SendStream<Bytes>,
) -> Result<(), h2::Error> {
    loop {
        let next = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(reset) => Poll::Ready(Err(gone(reset))),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
        });
        let Some(frame) = next.await? else { return stream.send_data(Bytes::new(), true) };
        let Ok(frame) = frame else {
            stream.send_reset(Reason::INTERNAL_ERROR);
            return Ok(());
        };
        match frame.into_data() {
            Ok(data) => {
                let is_last = body.is_end_stream();
                if !data.is_empty() {
                    send_capacity(&mut stream).await?;
                }
                stream.send_data(data, is_last)?;
                if is_last {
                    return Ok(());
                }
            }
            Err(frame) => {
                // Frames are data or trailers.
                let Ok(trailers) = frame.into_trailers() else { continue };
                stream.reserve_capacity(0);
                return stream.send_trailers(trailers);
            }
        }
    }
}

/// Waits for send capacity. Reserves only one byte, so that streams share the connection's window.
async fn send_capacity(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    poll_fn(|cx| {
        while stream.capacity() == 0 {
            if let Poll::Ready(reset) = stream.poll_reset(cx) {
                return Poll::Ready(Err(gone(reset)));
            }
            match ready!(stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(error)),
                None => return Poll::Ready(Err(Reason::CANCEL.into())),
            }
        }
        Poll::Ready(Ok(()))
    })
    .await
}

/// The body of a request.
pub(super) struct IncomingBody(pub(super) RecvStream);

impl HttpBody for IncomingBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        match ready!(self.0.poll_data(cx)) {
            Some(Ok(data)) => {
                let _ = self.0.flow_control().release_capacity(data.len());
                Poll::Ready(Some(Ok(Frame::data(data))))
            }
            // After any other reset, such as a cancel, the body may be incomplete (RFC 9113, 8.1).
            Some(Err(error)) => match error.reason() {
                Some(Reason::NO_ERROR) => Poll::Ready(None),
                _ => Poll::Ready(Some(Err(error))),
            },
            None => match ready!(self.0.poll_trailers(cx)) {
                Ok(Some(trailers)) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
                Ok(None) => Poll::Ready(None),
                Err(error) => Poll::Ready(Some(Err(error))),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::VecDeque;
    use std::future::{pending, ready};
    use std::time::Duration;

    use h2::client::SendRequest;
    use tokio::sync::oneshot;
    use tonic::Status;
    use tonic::body::Body;

    use super::*;
    use atoll_runtime::spawn::{Scope, spawn};

    const LONG: Duration = Duration::from_secs(20);

    /// A body that comes in these frames.
    pub(crate) struct Frames(VecDeque<Result<Frame<Bytes>, Status>>);

    impl FromIterator<Result<Frame<Bytes>, Status>> for Frames {
        fn from_iter<I: IntoIterator<Item = Result<Frame<Bytes>, Status>>>(frames: I) -> Self {
            Self(frames.into_iter().collect())
        }
    }

    impl HttpBody for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front())
        }
    }

    fn frames(frames: impl IntoIterator<Item = Result<Frame<Bytes>, Status>>) -> OutgoingBody {
        OutgoingBody::Other(Body::new(frames.into_iter().collect::<Frames>()))
    }

    /// A client, and the first request of it as a server sees it.
    async fn incoming(
        body: &'static [&'static [u8]],
    ) -> (h2::client::ResponseFuture, IncomingCall) {
        let (response, mut stream, incoming) = open(body.is_empty()).await;
        for (n, piece) in (1..).zip(body) {
            stream.send_data(Bytes::from_static(piece), n == body.len()).unwrap();
        }
        (response, incoming)
    }

    /// As [`incoming`], with the client's end of the request.
    async fn open(is_ended: bool) -> (h2::client::ResponseFuture, SendStream<Bytes>, IncomingCall) {
        let (near, far) = tokio::io::duplex(1 << 12);
        let server = spawn(Scope::Isolated, async move {
            let mut http = h2::server::handshake::<_>(near).await.unwrap();
            let (request, respond) = http.accept().await.unwrap().unwrap();
            spawn(Scope::Isolated, async move { while let Some(Ok(_)) = http.accept().await {} });
            let (head, body) = request.into_parts();
            IncomingCall { head, body: IncomingBody(body), respond }
        });
        let (mut sender, connection): (SendRequest<Bytes>, _) =
            h2::client::handshake(far).await.unwrap();
        spawn(Scope::Isolated, connection);
        let request = http::Request::post("http://here/").body(()).unwrap();
        let (response, stream) = sender.send_request(request, is_ended).unwrap();
        (response, stream, tokio::time::timeout(LONG, server).await.unwrap().unwrap())
    }

    #[tokio::test]
    async fn body_is_read_across_empty_frames() {
        let (_response, mut incoming) = incoming(&[b"one", b"", b"two"]).await;
        let mut all = Vec::new();
        let read = async {
            while let Some(frame) = poll_fn(|cx| Pin::new(&mut incoming.body).poll_frame(cx)).await
            {
                all.extend(frame.unwrap().into_data().unwrap());
            }
        };
        tokio::time::timeout(LONG, read).await.unwrap();
        assert_eq!(all, b"onetwo");
        assert!(incoming.body.is_end_stream());
    }

    #[tokio::test]
    async fn proxy_may_send_an_empty_frame_after_each_of_hundreds() {
        const PAIRS: &[[&[u8]; 2]] = &[[[7; 256].as_slice(), b""]; 200];
        let (_response, mut incoming) = incoming(PAIRS.as_flattened()).await;
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut incoming.body).poll_frame(cx)).await {
            frame.unwrap();
        }
    }

    #[tokio::test]
    async fn cancelled_body_does_not_end_normally() {
        let (_response, mut stream, mut incoming) = open(false).await;
        stream.send_reset(Reason::CANCEL);
        let frame = poll_fn(|cx| Pin::new(&mut incoming.body).poll_frame(cx)).await;
        assert_eq!(frame.unwrap().unwrap_err().reason(), Some(Reason::CANCEL));
    }

    #[tokio::test]
    async fn large_response_respects_flow_control() {
        const PIECE: usize = 50_000;
        let (response, incoming) = incoming(&[]).await;
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        let pieces = (0..20).map(|n| Ok(Frame::data(Bytes::from(vec![n; PIECE]))));
        let said = frames(pieces.chain([Ok(Frame::trailers(trailers))]));
        let answering =
            spawn(Scope::Isolated, answer(ready(http::Response::new(said)), incoming.respond));
        let mut body = response.await.unwrap().into_body();
        let mut all = Vec::new();
        while let Some(data) = tokio::time::timeout(LONG, body.data()).await.unwrap() {
            let data = data.unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            all.extend_from_slice(&data);
        }
        let is_right = |(at, byte): (usize, &u8)| usize::from(*byte) == at / PIECE;
        assert!(all.len() == 20 * PIECE && all.iter().enumerate().all(is_right));
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
        answering.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn disconnect_cancels_the_call() {
        struct Under(Option<oneshot::Sender<()>>);
        impl Drop for Under {
            fn drop(&mut self) {
                let _ = self.0.take().map(|gone| gone.send(()));
            }
        }
        let (response, incoming) = incoming(&[]).await;
        let (gone, is_gone) = oneshot::channel();
        let under = Under(Some(gone));
        let call = async move {
            let _under = under;
            pending().await
        };
        let answering = spawn(Scope::Isolated, answer(Box::pin(call), incoming.respond));
        drop(response);
        tokio::time::timeout(LONG, is_gone).await.expect("the call was dropped").unwrap();
        assert!(answering.await.unwrap().is_err());
    }

    #[tokio::test]
    async fn failed_body_resets_the_stream() {
        let (response, incoming) = incoming(&[]).await;
        let said = frames([Ok(Frame::data(Bytes::from_static(b"a"))), Err(Status::internal("b"))]);
        answer(ready(http::Response::new(said)), incoming.respond).await.unwrap();
        // The reset may discard unsent frames.
        let Ok(response) = tokio::time::timeout(LONG, response).await.unwrap() else { return };
        let mut body = response.into_body();
        while let Some(data) = tokio::time::timeout(LONG, body.data()).await.unwrap() {
            if data.is_err() {
                return;
            }
        }
        panic!("the body ended");
    }
}
