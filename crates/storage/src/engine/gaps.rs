//! The places at which the scans of a rescue have passed damaged blocks.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

/// A range in which keys may be missing. The keys of a damaged block are unknown.
#[derive(Debug)]
pub struct Gap {
    /// No earlier key is missing.
    pub from: Bytes,
    /// No later key is missing. `None` is the end of the scan.
    pub to: Option<Bytes>,
    /// The error of the read.
    pub reason: String,
}

/// Collects the gaps of one range, which may be read in pages. Clones share the list.
#[derive(Clone, Default, Debug)]
pub struct Gaps(Arc<Mutex<Vec<Gap>>>);

impl Gaps {
    /// Returns the gaps since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<Gap> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn add(&self, gap: Gap) {
        let mut gaps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !gaps.iter().any(|known| known.includes(&gap)) {
            gaps.push(gap);
        }
    }
}

impl Gap {
    fn includes(&self, other: &Self) -> bool {
        let ends_later = self.to.is_none() || other.to.is_some() && other.to <= self.to;
        self.from <= other.from && ends_later
    }
}
