//! The result of a message that a transaction publishes.

use std::sync::{Arc, OnceLock};

use atoll_api::{Appended, StreamReply, TxnResult};

/// A message of [`Transaction::publish_with_result`](crate::Transaction::publish_with_result).
/// Return it from the closure, and read it after the commit.
#[derive(Clone, Debug)]
pub struct Publication(Arc<OnceLock<Appended>>);

impl Publication {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    /// The message's offset, and whether it was left out as a duplicate.
    ///
    /// `None` unless this attempt was committed. Also if the results were lost, as when the node
    /// that coordinated the transaction in another region fails.
    #[must_use]
    pub fn appended(&self) -> Option<Appended> {
        self.0.get().copied()
    }

    /// Gives each publication the result of its step. They are in the order of the steps.
    pub(super) fn complete(all: &[Self], results: &[TxnResult]) {
        let appended = results.iter().filter_map(|result| match result {
            TxnResult::Stream(StreamReply::Published(one)) => one.first(),
            _ => None,
        });
        for (publication, appended) in all.iter().zip(appended) {
            publication.0.get_or_init(|| *appended);
        }
    }
}
