//! Counts how much of one resource of a node each user holds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

/// The total of a resource, and the part of each user who has a share.
#[derive(Debug, Default)]
pub struct UserCounts {
    all: Arc<AtomicUsize>,
    by_user: Mutex<BTreeMap<String, Arc<AtomicUsize>>>,
}

/// An amount that is part of [`UserCounts`] until it is dropped. Changing it takes no lock.
#[derive(Debug, Default)]
pub struct Held {
    amount: usize,
    all: Arc<AtomicUsize>,
    of_user: Option<Arc<AtomicUsize>>,
}

impl UserCounts {
    /// The sum of all amounts.
    #[must_use]
    pub fn total(&self) -> usize {
        self.all.load(Relaxed)
    }

    /// Adds an amount of zero for this user, or for a caller without a share.
    #[must_use]
    pub fn open(&self, user: Option<&str>) -> Held {
        Held { amount: 0, all: self.all.clone(), of_user: user.map(|name| self.total_of(name)) }
    }

    fn total_of(&self, user: &str) -> Arc<AtomicUsize> {
        let mut by_user = self.by_user.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(total) = by_user.get(user) {
            return total.clone();
        }
        // Forgets the users who hold nothing any more.
        by_user.retain(|_, total| Arc::strong_count(total) > 1);
        by_user.entry(user.to_owned()).or_default().clone()
    }
}

impl Held {
    /// The amount.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// All that its user holds, if that user has a share.
    #[must_use]
    pub fn of_user(&self) -> Option<usize> {
        self.of_user.as_ref().map(|total| total.load(Relaxed))
    }

    /// Changes the amount, and the totals with it.
    pub fn resize(&mut self, amount: usize) {
        if amount == self.amount {
            return;
        }
        let change = amount.wrapping_sub(self.amount);
        self.all.fetch_add(change, Relaxed);
        if let Some(of_user) = &self.of_user {
            of_user.fetch_add(change, Relaxed);
        }
        self.amount = amount;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.resize(0);
    }
}
