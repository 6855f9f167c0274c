//! Keeps the logins under one name from filling a queue, as many programs with an outdated password
//! would. Unknown names count like known ones, so a refusal does not tell which users exist.

use std::sync::Mutex;

use atoll_base::{Code, Failure};
use atoll_runtime::mutex::lock;
use atoll_transport::limits::share_of_user;
use atoll_transport::user_counts::{Held, UserCounts};

/// The logins in one queue, by the name that they claim.
pub(super) struct LoginShares {
    counts: Mutex<UserCounts>,
    limit: usize,
}

impl LoginShares {
    pub(super) fn new(limit: usize) -> Self {
        Self { counts: Mutex::default(), limit }
    }

    /// Counts a login. The first one of a name always passes.
    pub(super) fn take(&self, name: &str) -> Result<Held, Failure> {
        let counts = lock(&self.counts);
        let mut held = counts.open(Some(name));
        let own = held.of_user().unwrap_or(0);
        if own >= share_of_user(self.limit, counts.total().saturating_sub(own)) {
            let text = format!("login refused: {own} are waiting, which is the share of one user");
            return Err(Failure::new(Code::Overloaded, text));
        }
        held.resize(1);
        Ok(held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_of_two_users_leave_room_for_a_third() {
        let shares = LoginShares::new(66);
        let fill = |name| Vec::from_iter(std::iter::from_fn(|| shares.take(name).ok()));
        let held = ["a", "b", "c"].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [59, 6, 1]);
        drop(held);
        assert_eq!(fill("c").len(), 59);
    }
}
