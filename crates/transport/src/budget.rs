//! A limit of a node, and the one rule by which its callers share it.
//!
//! **A holder may have a [`Fraction`] of what the others leave of the limit.** With a half, the first
//! holder gets 50 of 100, and the second still gets 25. The rule needs no list of the holders to come.
//!
//! Memory is also shared among keyspaces, because all calls to a keyspace without a majority stall
//! together. The rule then applies twice: the keyspace gets its share of the limit, and the caller
//! gets at most nine tenths of what the keyspace may have. A caller that holds almost nothing may
//! exceed the keyspace's share, so that others can't lock it out of a keyspace.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::UserHash;
use atoll_base::checksum::crc32c;

/// A limit, and how much of it each holder has.
#[derive(Debug, Default)]
pub struct Budget {
    limit: usize,
    fraction: Fraction,
    total: AtomicUsize,
    /// A count stays while a [`Held`] refers to it.
    counts: Mutex<Counts>,
}

/// How much one holder may have of what the others leave.
#[derive(Clone, Copy, Default, Debug)]
pub enum Fraction {
    /// For a limit of which a single user should get nearly all.
    #[default]
    NineTenths,
    /// For a limit of which a second user needs much too. A keyspace has many callers, and gets two
    /// thirds.
    Half,
}

type Counts = BTreeMap<Holder, Arc<Count>>;

#[derive(Debug)]
struct Count {
    holder: Holder,
    amount: AtomicUsize,
}

/// Something that has a share.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Holder {
    /// A user other than `root`.
    User(UserHash),
    /// A connection, by its number. It takes the place of a user who has no share.
    Connection(u64),
    /// A keyspace, by the checksum of its name.
    Keyspace(u32),
    /// All callers without a share. They may have all that the others leave.
    #[default]
    Rest,
}

/// Where one holder stands.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    /// Whose share it is.
    pub holder: Holder,
    /// What the holder has now.
    pub own: usize,
    /// What the others leave of the limit.
    pub left: usize,
    fraction: Fraction,
}

/// An amount that counts against a budget until it is dropped. Changing it takes no lock.
#[derive(Debug, Default)]
pub struct Held<B: Deref<Target = Budget> = Arc<Budget>> {
    budget: B,
    amount: usize,
    counts: Vec<Arc<Count>>,
}

/// Returns the share that [`Fraction::NineTenths`] gives of what the others leave. It is at least 1.
#[must_use]
pub fn share_of(left: usize) -> usize {
    (left * 9 / 10).max(1)
}

impl Budget {
    /// Creates a budget whose shares are nine tenths.
    #[must_use]
    pub const fn new(limit: usize) -> Self {
        Self::with_fraction(limit, Fraction::NineTenths)
    }

    /// Creates a budget of which nothing is held.
    #[must_use]
    pub const fn with_fraction(limit: usize, fraction: Fraction) -> Self {
        Self { limit, fraction, total: AtomicUsize::new(0), counts: Mutex::new(BTreeMap::new()) }
    }

    /// The most that all holders may have together.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The sum of all amounts.
    #[must_use]
    pub fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    /// Returns where a holder stands.
    #[must_use]
    pub fn share(&self, holder: Holder) -> Share {
        self.share_in(&self.lock(), holder)
    }

    /// Checks that a caller may take an amount, and returns its share.
    ///
    /// # Errors
    /// The share that the amount would exceed.
    pub fn check(
        &self,
        caller: Holder,
        keyspace: Option<Holder>,
        amount: usize,
    ) -> Result<Share, Share> {
        self.check_in(&self.lock(), caller, keyspace, amount)
    }

    /// Takes an amount for a caller, and for its keyspace if it has one.
    ///
    /// # Errors
    /// The share that the amount would exceed.
    pub fn take(
        self: &Arc<Self>,
        caller: Holder,
        keyspace: Option<Holder>,
        amount: usize,
    ) -> Result<Held, Share> {
        let mut counts = self.lock();
        self.check_in(&counts, caller, keyspace, amount)?;
        let mut held = Held::new(self.clone(), amount);
        for holder in [caller].into_iter().chain(keyspace) {
            held.counts.push(add(&mut counts, holder, amount));
        }
        Ok(held)
    }

    /// Takes an amount of any size for no holder, if the total is below `total_max`. Takes no lock.
    #[must_use]
    pub fn take_below(self: &Arc<Self>, total_max: usize, amount: usize) -> Option<Held> {
        let add = |total| (total < total_max).then(|| total + amount);
        self.total.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Held { budget: self.clone(), amount, counts: Vec::new() })
    }

    fn check_in(
        &self,
        counts: &Counts,
        caller: Holder,
        keyspace: Option<Holder>,
        amount: usize,
    ) -> Result<Share, Share> {
        let of_caller = self.share_in(counts, caller);
        if !of_caller.fits(amount) {
            return Err(of_caller);
        }
        let Some(keyspace) = keyspace.filter(|_| !self.is_modest(of_caller, amount)) else {
            return Ok(of_caller);
        };
        let of_keyspace = self.share_in(counts, keyspace);
        let free = of_keyspace.limit().saturating_sub(of_keyspace.own);
        // This also holds for `Rest`, or the calls that other nodes pass on could fill a keyspace.
        let fits = of_caller.own + amount <= share_of(of_caller.own + free);
        if fits { Ok(of_caller) } else { Err(of_keyspace) }
    }

    /// Whether a caller holds almost nothing, asks for little, and leaves room for other keyspaces.
    fn is_modest(&self, caller: Share, amount: usize) -> bool {
        let (amount_max, free_min) = match self.fraction {
            Fraction::NineTenths => (self.limit / 64, self.limit / 32),
            Fraction::Half => (self.limit / 6, self.limit / 6),
        };
        caller.own < self.limit / 256
            && amount <= amount_max
            && self.total() + amount <= self.limit - free_min
    }

    fn share_in(&self, counts: &Counts, holder: Holder) -> Share {
        self.share_with(holder, counts.get(&holder).map_or(0, |it| it.amount.load(Relaxed)))
    }

    fn share_with(&self, holder: Holder, own: usize) -> Share {
        let of_others = self.total().saturating_sub(own);
        Share { holder, own, left: self.limit.saturating_sub(of_others), fraction: self.fraction }
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Holder {
    /// Returns the user with this name, or [`Self::Rest`] for a caller without a share.
    #[must_use]
    pub fn user(name: Option<&str>) -> Self {
        name.map_or(Self::Rest, |name| Self::User(UserHash::of(name)))
    }

    /// Returns the keyspace with this name.
    #[must_use]
    pub fn keyspace(name: &str) -> Self {
        Self::Keyspace(crc32c(name.as_bytes()))
    }

    /// The word by which a refusal names the holder.
    #[must_use]
    pub fn kind(self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Connection(_) => "connection",
            Self::Keyspace(_) => "keyspace",
            Self::Rest => "node",
        }
    }
}

impl Share {
    /// The most that the holder may have.
    #[must_use]
    pub fn limit(self) -> usize {
        match (self.fraction, self.holder) {
            (_, Holder::Rest) => self.left,
            (Fraction::NineTenths, _) => share_of(self.left),
            (Fraction::Half, Holder::Keyspace(_)) => self.left * 2 / 3,
            (Fraction::Half, _) => self.left.div_ceil(2),
        }
    }

    /// Whether the holder may take so much more.
    #[must_use]
    pub fn fits(self, amount: usize) -> bool {
        self.own + amount <= self.limit()
    }
}

impl<B: Deref<Target = Budget>> Held<B> {
    /// Counts an amount towards the total, without a check and for no holder.
    pub fn new(budget: B, amount: usize) -> Self {
        budget.total.fetch_add(amount, Relaxed);
        Self { budget, amount, counts: Vec::new() }
    }

    /// Counts the amount for a holder too, without a check.
    pub fn add_holder(&mut self, holder: Holder) {
        self.counts.push(add(&mut self.budget.lock(), holder, self.amount));
    }

    /// Whether the amount counts for any holder.
    #[must_use]
    pub fn has_holder(&self) -> bool {
        !self.counts.is_empty()
    }

    /// The amount.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns where its first holder stands. Takes no lock.
    #[must_use]
    pub fn share(&self) -> Share {
        match self.counts.first() {
            Some(count) => self.budget.share_with(count.holder, count.amount.load(Relaxed)),
            None => self.budget.share_with(Holder::Rest, self.amount),
        }
    }

    /// Changes the amount, without a check.
    pub fn resize(&mut self, amount: usize) {
        if amount == self.amount {
            return;
        }
        let change = amount.wrapping_sub(self.amount);
        self.budget.total.fetch_add(change, Relaxed);
        for count in &self.counts {
            count.amount.fetch_add(change, Relaxed);
        }
        self.amount = amount;
    }

    #[cold]
    fn remove_holders(&mut self) {
        let mut counts = self.budget.lock();
        for count in self.counts.drain(..) {
            count.amount.fetch_sub(self.amount, Relaxed);
            // The other reference is that of the table.
            if Arc::strong_count(&count) == 2 {
                counts.remove(&count.holder);
            }
        }
    }
}

impl<B: Deref<Target = Budget>> Drop for Held<B> {
    fn drop(&mut self) {
        self.budget.total.fetch_sub(self.amount, Relaxed);
        if self.has_holder() {
            self.remove_holders();
        }
    }
}

fn add(counts: &mut Counts, holder: Holder, amount: usize) -> Arc<Count> {
    let new = || Arc::new(Count { holder, amount: AtomicUsize::new(0) });
    let count = counts.entry(holder).or_insert_with(new);
    count.amount.fetch_add(amount, Relaxed);
    count.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(budget: &Arc<Budget>, user: Option<&str>, keyspace: Option<&str>) -> Vec<Held> {
        let take = || budget.take(Holder::user(user), keyspace.map(Holder::keyspace), 1).ok();
        std::iter::from_fn(take).collect()
    }

    #[test]
    fn each_user_leaves_a_tenth_and_the_rest_takes_all() {
        let budget = Arc::new(Budget::new(1000));
        let held = [Some("a"), Some("b"), Some("c"), None].map(|user| fill(&budget, user, None));
        assert_eq!(held.each_ref().map(Vec::len), [900, 90, 9, 1]);
        drop(held);
        assert_eq!(budget.total(), 0);
        assert!(budget.lock().is_empty(), "holders that have nothing are forgotten");
    }

    #[test]
    fn with_halves_a_keyspace_has_room_for_a_second_user() {
        let budget = Arc::new(Budget::with_fraction(1200, Fraction::Half));
        let callers = [("a", "down"), ("b", "down"), ("c", "up")];
        let held = callers.map(|(user, keyspace)| fill(&budget, Some(user), Some(keyspace)));
        assert_eq!(held.each_ref().map(Vec::len), [600, 180, 210]);
    }

    #[test]
    fn user_leaves_room_in_its_keyspace_and_for_its_other_keyspaces() {
        let budget = Arc::new(Budget::new(1000));
        let callers = [("a", "down"), ("a", "up"), ("b", "down"), ("c", "third")];
        let held = callers.map(|(user, keyspace)| fill(&budget, Some(user), Some(keyspace)));
        assert_eq!(held.each_ref().map(Vec::len), [810, 72, 22, 77]);
    }

    #[test]
    fn calls_of_other_nodes_leave_room_in_their_keyspace() {
        let budget = Arc::new(Budget::new(1000));
        let held = [None, Some("a")].map(|user| fill(&budget, user, Some("busy")));
        assert_eq!(held.each_ref().map(Vec::len), [810, 81]);
    }

    #[test]
    fn caller_that_holds_almost_nothing_is_served_in_a_full_keyspace() {
        let budget = Arc::new(Budget::new(1000));
        let _stuck = ["a", "b", "c"].map(|user| fill(&budget, Some(user), Some("full")));
        let take = |connection, keyspace, amount| {
            budget.take(Holder::Connection(connection), Some(Holder::keyspace(keyspace)), amount)
        };
        assert!(take(0, "full", 16).is_err(), "it asks for too much");
        let _first = take(0, "full", 10).unwrap();
        assert!(take(0, "full", 1).is_err(), "it holds too much");
        let later = Vec::from_iter((1..).map_while(|connection| take(connection, "full", 10).ok()));
        assert_eq!((later.len(), budget.total()), (6, 969));
        assert!(take(100, "other", 24).is_ok());
    }
}
