//! The body of a checked call, which ends when its caller loses the permission.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

type Next<E> = Option<Result<Frame<Bytes>, E>>;

/// A body that ends early with the output of a future.
pub(super) struct Revocable<B: HttpBody> {
    body: Option<B>,
    end: Pin<Box<dyn Future<Output = Next<B::Error>> + Send>>,
}

impl<B: HttpBody> Revocable<B> {
    pub(super) fn new(body: B, end: impl Future<Output = Next<B::Error>> + Send + 'static) -> Self {
        Self { body: Some(body), end: Box::pin(end) }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for Revocable<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Next<B::Error>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        // Data first: what arrives after a revocation then can't pass before it is noticed.
        let next = Pin::new(body).poll_frame(cx);
        let Poll::Ready(last) = this.end.as_mut().poll(cx) else { return next };
        this.body = None;
        Poll::Ready(last)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(B::size_hint).unwrap_or_default()
    }
}
