//! A user gets nine tenths of the locks that the others leave in a shard, and no more.
//!
//! Source: docs/quotas.md ("A share for each user"). The commands come one at a time.

use std::collections::BTreeMap;

use atoll_base::{Code, Failure};

use super::{Violation, require};

const CHECKER: &str = "shares";
pub(crate) const USERS: [&str; 2] = ["ann", "bob"];
/// The limit on the locks of a shard in the runs with this checker.
pub(crate) const LOCKS_MAX: usize = 80;
/// The other workloads have at most so many locks in a shard.
const OTHER_LOCKS_MAX: usize = 5;

/// The semaphores of the users.
#[derive(Default)]
pub(crate) struct Shares {
    /// The creator of each semaphore, by their numbers.
    creators: BTreeMap<u32, usize>,
}

impl Shares {
    pub(crate) fn semaphores(&self) -> Vec<u32> {
        self.creators.keys().copied().collect()
    }

    pub(crate) fn count_of(&self, user: usize) -> usize {
        self.creators.values().filter(|it| **it == user).count()
    }

    pub(crate) fn on_create(
        &mut self,
        semaphore: u32,
        user: usize,
        refusal: Option<Failure>,
    ) -> Result<(), Violation> {
        let own = self.count_of(user);
        let others = self.creators.len() - own;
        let is_right = match &refusal {
            None => {
                self.creators.insert(semaphore, user);
                own < share_beside(others)
            }
            Some(failure) => {
                atoll_base::cov_mark!("a user was refused more than its share");
                failure.code == Code::Overloaded && own >= share_beside(others + OTHER_LOCKS_MAX)
            }
        };
        require(is_right, CHECKER, || {
            let user = USERS[user];
            format!("{user} has {own} semaphores beside {others}, and for one more got {refusal:?}")
        })
    }

    pub(crate) fn on_delete(
        &mut self,
        semaphore: u32,
        refusal: Option<Failure>,
    ) -> Result<(), Violation> {
        self.creators.remove(&semaphore);
        require(refusal.is_none(), CHECKER, || format!("a delete got {refusal:?}"))
    }
}

fn share_beside(others: usize) -> usize {
    (9 * LOCKS_MAX.saturating_sub(others)).div_ceil(10)
}
