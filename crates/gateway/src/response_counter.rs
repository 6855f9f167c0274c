//! Counts the responses of a call, in the form in which they wait for their socket.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use atoll_runtime::diagnostics::ObservedCall;
use atoll_runtime::shares::{Recipient, ResponseMemory};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;

use super::response::OutgoingBody;

/// The responses of a call without a record count only towards the node's total.
#[derive(Clone)]
pub(crate) struct ResponseCounter(pub(crate) Option<Arc<ObservedCall>>);

/// A body whose chunks count until they are dropped.
pub(crate) struct CountedChunks<B> {
    pub(crate) body: B,
    pub(crate) counter: ResponseCounter,
}

impl ResponseCounter {
    pub(crate) fn count(&self, bytes: usize) -> ResponseMemory {
        match &self.0 {
            Some(call) if ResponseMemory::is_counted(bytes) => call.count_response(bytes),
            _ => Recipient::default().count(bytes),
        }
    }

    pub(crate) fn track(&self, chunk: Bytes) -> Bytes {
        self.count(chunk.len()).attach_to(chunk)
    }

    pub(crate) fn track_body(self, body: OutgoingBody) -> OutgoingBody {
        match body {
            OutgoingBody::Whole(whole) => OutgoingBody::Whole(whole.counted(|it| self.count(it))),
            OutgoingBody::Other(body) => {
                OutgoingBody::Other(Body::new(CountedChunks { body, counter: self }))
            }
        }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for CountedChunks<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let next = Pin::new(&mut self.body).poll_frame(cx);
        next.map_ok(|frame| frame.map_data(|chunk| self.counter.track(chunk)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
