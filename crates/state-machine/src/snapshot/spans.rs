//! Reads ranges of several trees from one view, a page at a time.

use std::ops::Bound;

use atoll_storage::{Direction, EngineError, ReadView, Tree};
use bytes::Bytes;

use crate::keys::borrowed;

/// The fixed cost of a pair, so that a page of small pairs is bounded too.
const PAIR_BYTES: u64 = 32;

/// A range of keys in a tree.
pub type TreeSpan = (Tree, (Bound<Bytes>, Bound<Bytes>));

/// Holds its view until it is dropped.
pub struct SpanReader {
    view: Box<dyn ReadView>,
    left: Vec<TreeSpan>,
    gives_up_damaged_values: bool,
}

impl SpanReader {
    /// Reads `spans` as `view` has them.
    #[must_use]
    pub fn new(view: Box<dyn ReadView>, spans: Vec<TreeSpan>) -> Self {
        Self { view, left: spans, gives_up_damaged_values: false }
    }

    /// Reads placeholders for damaged values. Only for a shard without other copies (DAMAGE-6).
    pub fn give_up_damaged_values(&mut self) {
        self.gives_up_damaged_values = true;
    }

    /// Whether all pairs were read.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.left.is_empty()
    }

    /// Passes about `bytes_max` of the next pairs to `take`, and returns their size.
    ///
    /// # Errors
    /// As [`ReadView::get`].
    pub fn read(
        &mut self,
        bytes_max: u64,
        mut take: impl FnMut(Tree, &Bytes, Bytes),
    ) -> Result<u64, EngineError> {
        let mut bytes = 0;
        while let Some((tree, span)) = self.left.last_mut() {
            for pair in self.view.scan(*tree, borrowed(span), Direction::Forward) {
                let (key, value) = match pair {
                    Err(error) if self.gives_up_damaged_values => error.into_placeholder()?,
                    pair => pair?,
                };
                bytes += (key.len() + value.len()) as u64 + PAIR_BYTES;
                take(*tree, &key, value);
                if bytes >= bytes_max {
                    span.0 = Bound::Excluded(key);
                    return Ok(bytes);
                }
            }
            self.left.pop();
        }
        Ok(bytes)
    }
}
