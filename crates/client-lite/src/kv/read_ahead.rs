//! Requests the first pages of a scan's next shards early, so that many small shards do not cost a
//! round trip each.
//!
//! It starts after a shard that had only one small page, and widens with each such shard.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::RangePage;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::rpc::keys::Keys;

/// With [`is_small`], this bounds the memory to 16 MiB.
const PAGES_MAX: usize = 32;
pub(super) const PAGE_BYTES_MAX: u64 = 256 << 10;
/// An older page is requested again: its revision may be compacted before its shard is read.
const AGE_MAX: Duration = Duration::from_secs(5);

/// Whether a page may wait in memory. One large value takes a page beyond its limit.
pub(super) fn is_small(page: &RangePage) -> bool {
    let bytes: usize = page.kvs.iter().map(|it| it.key.len() + it.value.len()).sum();
    bytes as u64 <= 2 * PAGE_BYTES_MAX
}

/// The requests in flight and their results, in the order of the scan.
pub(super) struct ReadAhead<T> {
    pages: VecDeque<Request<T>>,
    width: usize,
}

struct Request<T> {
    /// What is left of the scan when it reaches this page.
    rest: Keys,
    sent_at: Instant,
    task: JoinHandle<Option<T>>,
}

impl<T> Drop for Request<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<T: Send + 'static> ReadAhead<T> {
    pub(super) fn new() -> Self {
        Self { pages: VecDeque::new(), width: 0 }
    }

    /// The number of shards to read at once.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    /// A shard had only one page.
    pub(super) fn widen(&mut self) {
        self.width = (self.width * 4).clamp(4, PAGES_MAX);
    }

    /// A shard has more pages.
    pub(super) fn stop(&mut self) {
        self.width = 0;
    }

    /// Has `read` run for each of these remainders of the scan, and for no others.
    pub(super) fn request<F>(&mut self, rests: Vec<Keys>, read: impl Fn(Keys) -> F)
    where
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let mut earlier = std::mem::take(&mut self.pages);
        for rest in rests {
            let found = earlier.iter().position(|it| it.rest == rest && it.is_recent());
            let request = found.and_then(|at| earlier.remove(at)).unwrap_or_else(|| Request {
                task: tokio::spawn(read(rest.clone())),
                rest,
                sent_at: Instant::now(),
            });
            self.pages.push_back(request);
        }
    }

    /// The first page of `rest`, if it was requested and could be read. Cancel safe: yes.
    pub(super) async fn take(&mut self, rest: &Keys) -> Option<T> {
        let first = self.pages.front_mut().filter(|it| it.rest == *rest)?;
        let page = if first.is_recent() { (&mut first.task).await.ok().flatten() } else { None };
        self.pages.pop_front();
        page
    }
}

impl<T> Request<T> {
    fn is_recent(&self) -> bool {
        self.sent_at.elapsed() < AGE_MAX
    }
}
