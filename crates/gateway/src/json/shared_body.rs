//! The body of a request, which can still be read after its call was refused.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_runtime::shares::RequestBudget;
use bytes::Bytes;
use hyper::body::Body as _;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;

/// The most that is read of a request after it was refused.
const DISCARDED_BYTES_MAX: usize = 128 << 20;
/// A client that sends nothing for so long may be waiting for the response.
const SILENCE_MAX: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.lock().is_end_stream()
    }

    /// Returns the next bytes, which may be none.
    pub(super) async fn chunk(&self) -> Result<Bytes, Status> {
        let frame = poll_fn(|cx| Pin::new(&mut *self.lock()).poll_frame(cx)).await;
        if !matches!(frame, Some(Ok(_))) {
            *self.lock() = Body::empty();
        }
        Ok(frame.transpose()?.and_then(|it| it.into_data().ok()).unwrap_or_default())
    }

    /// Many clients read a response only after they have sent their whole request. If the
    /// connection were closed before that, they would report a broken pipe instead of the refusal.
    pub(super) async fn discard_rest(&self) {
        let deadline = Instant::now() + RequestBudget::ARRIVAL_TIMEOUT;
        let mut discarded = 0;
        while !self.has_ended() && discarded <= DISCARDED_BYTES_MAX && Instant::now() < deadline {
            let Ok(Ok(chunk)) = timeout(SILENCE_MAX, self.chunk()).await else { return };
            discarded += chunk.len();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Body> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
