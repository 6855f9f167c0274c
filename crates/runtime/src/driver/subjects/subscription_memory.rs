//! Bounds the memory of a node's subscriptions, and gives each user a share of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_base::{Code, Failure};
use atoll_cluster::subjects::{Interest, SubscriptionId};
use atoll_transport::memory::scaled;

use crate::shares::{Budget, Held, Holder};

const BYTES_MAX: usize = 256 << 20;
/// The estimate for a subscription, and for each token of its pattern in the table's trie.
const ITEM_BYTES: usize = 256;

/// What the subscriptions in the table count. Caches of matches keep ended subscriptions for any
/// time, so the amounts are not part of those.
pub(super) struct SubscriptionMemory {
    bytes: Arc<Budget>,
    pub(super) by_id: BTreeMap<SubscriptionId, Held>,
}

impl Default for SubscriptionMemory {
    fn default() -> Self {
        Self { bytes: Arc::new(Budget::new(scaled(BYTES_MAX))), by_id: BTreeMap::new() }
    }
}

impl SubscriptionMemory {
    /// Counts a new subscription of a user, or of a caller without a share.
    pub(super) fn take(
        &self,
        user: Option<&str>,
        interest: &Interest,
        name: &str,
    ) -> Result<Held, Failure> {
        let pattern = interest.pattern.as_str();
        let text_bytes = pattern.len() + interest.queue.as_deref().map_or(0, str::len) + name.len();
        let bytes = ITEM_BYTES * (1 + pattern.split('.').count()) + 2 * text_bytes;
        self.bytes.take(Holder::user(user), None, bytes).map_err(|share| {
            let (owner, used, limit) = match user {
                Some(name) => (format!("user {name}"), share.own, share.limit()),
                None => ("all clients".to_owned(), self.bytes.total(), scaled(BYTES_MAX)),
            };
            let text = format!(
                "subscription refused: the subscriptions of {owner} have {used} bytes on this \
                 node, limit {limit}"
            );
            Failure::new(Code::Overloaded, text)
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_cluster::subjects::Pattern;

    use super::*;

    #[test]
    fn users_get_shares_and_all_callers_a_total() {
        let memory = SubscriptionMemory::default();
        let interest = Interest { pattern: Pattern::new("a").unwrap(), queue: None };
        // Each subscription counts 1 MiB.
        let name = "n".repeat((1 << 19) - ITEM_BYTES - 1);
        let fill =
            |user| Vec::from_iter(std::iter::from_fn(|| memory.take(user, &interest, &name).ok()));
        let held = [Some("a"), Some("b"), None].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [230, 23, 3]);
    }
}
