//! The oldest state of the tables that a view may still read. Files of older states are deleted.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use lsm_tree::SeqNo;

/// Sequence numbers in rising order. A view shares the one that was last when it began.
pub(super) struct Watermark(Mutex<VecDeque<Arc<SeqNo>>>);

impl Watermark {
    pub(super) fn new() -> Self {
        Self(Mutex::new([Arc::new(0)].into()))
    }

    /// Protects the snapshots that are opened after this call, until the result is dropped.
    pub(super) fn hold(&self) -> Arc<SeqNo> {
        let marks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(marks.back().expect("the last mark is never removed"))
    }

    /// Returns a number that no snapshot is below. New snapshots are at `visible` or later.
    pub(super) fn advance(&self, visible: SeqNo) -> SeqNo {
        let mut marks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        marks.retain(|mark| Arc::strong_count(mark) > 1);
        marks.push_back(Arc::new(visible));
        *marks[0]
    }
}
