//! The turns of the ranges that take several pages.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use atoll_runtime::mutex::lock;
use atoll_transport::budget::share_of;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// A fixed number of turns. A user holds or waits for at most its share of them, so its other
/// ranges are not in the way of other users.
pub(super) struct Turns {
    count: usize,
    all: Semaphore,
    shares: Mutex<BTreeMap<Arc<str>, Arc<Semaphore>>>,
}

/// Lasts until it is dropped.
pub(super) struct Turn<'a> {
    _of_all: Option<SemaphorePermit<'a>>,
    _of_user: Option<OwnedSemaphorePermit>,
}

impl Turns {
    pub(super) const fn new(count: usize) -> Self {
        Self { count, all: Semaphore::const_new(count), shares: Mutex::new(BTreeMap::new()) }
    }

    /// Waits for a turn of a user, or of a caller without a share. Cancel safe: yes.
    pub(super) async fn take(&self, user: Option<Arc<str>>) -> Turn<'_> {
        let of_user = match user {
            Some(user) => self.share(user).acquire_owned().await.ok(),
            None => None,
        };
        Turn { _of_all: self.all.acquire().await.ok(), _of_user: of_user }
    }

    fn share(&self, user: Arc<str>) -> Arc<Semaphore> {
        let mut shares = lock(&self.shares);
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let new = || Arc::new(Semaphore::new(share_of(self.count)));
        shares.entry(user).or_insert_with(new).clone()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn ranges_of_one_user_leave_a_turn_to_another() {
        let turns = Turns::new(2);
        let take = |user: &str| Box::pin(turns.take(Some(user.into())));
        let first = take("a").now_or_never().unwrap();
        let mut second = take("a");
        assert!(second.as_mut().now_or_never().is_none());
        let _other = take("b").now_or_never().unwrap();
        assert!(take("c").now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
