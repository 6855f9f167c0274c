//! Pauses the watches and readers of a caller that has used up its share of the memory for responses.
//!
//! A refusal would end them. Their own flow control lets them continue where they have paused.
//! Sessions and workers never pause: a session frees memory by sending, and leases would expire.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use atoll_runtime::diagnostics::ObservedCall;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::method::{Method, describe};
use super::response::{OutgoingBody, ResponseFuture};

/// How often a paused call looks at its caller's share.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A body that encodes no further message while its caller's share is used up.
struct PausedBody {
    body: Body,
    call: Arc<ObservedCall>,
    timer: Option<Pin<Box<Sleep>>>,
}

/// Whether a call may have to pause.
pub(crate) fn may_pause(call: &ObservedCall, path: &str) -> bool {
    call.is_stream() && describe(path).is_some_and(Method::follows_others)
}

/// Has the call send each message only while its caller's share is not used up.
pub(crate) fn with_pauses(response: ResponseFuture, call: Arc<ObservedCall>) -> ResponseFuture {
    Box::pin(async move {
        response.await.map(|body| match body {
            OutgoingBody::Other(body) => {
                OutgoingBody::Other(Body::new(PausedBody { body, call, timer: None }))
            }
            other => other,
        })
    })
}

impl HttpBody for PausedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if let Some(timer) = &mut this.timer {
                ready!(timer.as_mut().poll(cx));
            }
            if !this.call.has_used_up_share() {
                this.timer = None;
                return Pin::new(&mut this.body).poll_frame(cx);
            }
            this.timer = Some(Box::pin(sleep(CHECK_INTERVAL)));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
