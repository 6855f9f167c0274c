//! Requests to many shards at once.

use futures_util::{StreamExt as _, stream};

const REQUESTS_AT_ONCE: usize = 64;

/// Runs all requests, a bounded number at a time, and returns their results in order.
pub(crate) async fn fan_out<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests).buffered(REQUESTS_AT_ONCE).collect().await
}
