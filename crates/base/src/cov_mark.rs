//! Coverage marks on rare branches, so that a simulation can report which ones it reached.
//!
//! `cov_mark!("catch-up by snapshot")` compiles to nothing without the feature `marks`, which the
//! simulator enables. With it, a mark checks one thread-local flag and is counted after [`start`].
//! Product code must never read marks: it would behave differently under test.

/// Records that this branch was taken. The name is a lower-case phrase, unique in the workspace.
#[macro_export]
macro_rules! cov_mark {
    ($name:literal) => {
        $crate::cov_mark::hit($name)
    };
}

pub use counting::{hit, start, take};

#[cfg(feature = "marks")]
mod counting {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    thread_local! {
        static COUNTS: Cell<bool> = const { Cell::new(false) };
        static HITS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
    }

    /// Counts a hit of `name` if this thread is counting. Use [`cov_mark!`](crate::cov_mark!).
    #[inline]
    pub fn hit(name: &'static str) {
        if COUNTS.get() {
            count(name);
        }
    }

    #[cold]
    fn count(name: &'static str) {
        HITS.with_borrow_mut(|hits| *hits.entry(name).or_default() += 1);
    }

    /// Resets this thread's counts and starts counting.
    pub fn start() {
        COUNTS.set(true);
        HITS.take();
    }

    /// Stops counting on this thread and returns the counts.
    #[must_use]
    pub fn take() -> BTreeMap<&'static str, u64> {
        COUNTS.set(false);
        HITS.take()
    }
}

#[cfg(not(feature = "marks"))]
mod counting {
    use std::collections::BTreeMap;

    /// Does nothing without the feature `marks`. Use [`cov_mark!`](crate::cov_mark!).
    #[inline(always)]
    pub fn hit(_name: &'static str) {}

    /// Does nothing without the feature `marks`.
    pub fn start() {}

    /// Empty without the feature `marks`.
    #[must_use]
    pub fn take() -> BTreeMap<&'static str, u64> {
        BTreeMap::new()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn marks_count_only_when_compiled_in() {
        crate::cov_mark!("a test's branch");
        super::start();
        for _ in 0..2 {
            crate::cov_mark!("a test's branch");
        }
        let hits = super::take();
        let want = cfg!(feature = "marks").then_some(&2);
        assert_eq!(hits.get("a test's branch"), want);
        assert!(super::take().is_empty());
    }
}
