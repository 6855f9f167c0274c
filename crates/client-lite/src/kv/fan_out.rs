//! Requests to many shards at once.

use atoll_base::Failure;
use futures_util::{StreamExt as _, stream};

const REQUESTS_AT_ONCE: usize = 64;

/// Runs all requests, a bounded number at a time, and returns their results in order.
pub(crate) async fn fan_out<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests).buffered(REQUESTS_AT_ONCE).collect().await
}

/// Adds up counts, a bounded number at a time. The first failure ends all.
pub(crate) async fn sum_of<F>(counts: Vec<F>) -> Result<u64, Failure>
where
    F: Future<Output = Result<u64, Failure>>,
{
    let (mut counts, mut sum) = (stream::iter(counts).buffer_unordered(REQUESTS_AT_ONCE), 0);
    while let Some(count) = counts.next().await {
        sum += count?;
    }
    Ok(sum)
}
