//! Custom map and reduce functions in Rust.

use std::sync::Arc;

use crate::JobError;
use crate::engine::collector::Collector;
use crate::engine::merge::Merge;
use crate::engine::output::Output;

/// One line of input.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The line without its newline.
    pub line: &'a [u8],
    /// The file's name in the job's input.
    pub file: &'a str,
    /// Where in the file the line starts, in bytes.
    pub offset: u64,
}

/// Collects the pairs that a map function emits.
pub struct Emit<'c> {
    pub(super) out: &'c mut Collector,
}

impl Emit<'_> {
    /// Emits a pair.
    ///
    /// # Errors
    /// If the file system returns an error.
    pub fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), JobError> {
        self.out.pair(key, Some(value))
    }
}

/// A map function. It returns [`JobError::Function`] for an invalid record.
pub type MapFunction =
    Arc<dyn Fn(&Record<'_>, &mut Emit<'_>) -> Result<(), JobError> + Send + Sync>;

/// A reduce function: called for every key, in order, with its values in the order of the input.
pub type ReduceFunction =
    Arc<dyn Fn(&[u8], &mut Values<'_, '_>, &mut Output) -> Result<(), JobError> + Send + Sync>;

/// The values of one key, read one after the other. Those not read are skipped.
pub struct Values<'m, 'p> {
    pairs: &'m mut Merge<'p>,
    key: Vec<u8>,
    /// The current pair of `pairs` was not returned yet.
    is_pending: bool,
    is_first: bool,
}

impl<'m, 'p> Values<'m, 'p> {
    pub(super) fn new(pairs: &'m mut Merge<'p>) -> Self {
        Self { pairs, key: Vec::new(), is_pending: false, is_first: true }
    }

    /// The key that the values belong to.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Moves to the next key. False after the last one.
    pub(super) fn next_key(&mut self) -> Result<bool, JobError> {
        if !std::mem::take(&mut self.is_first) {
            while self.next_value()?.is_some() {}
        }
        if !self.is_pending {
            self.pairs.next_pair()?;
        }
        let Some((key, _)) = self.pairs.current() else { return Ok(false) };
        self.key.clear();
        self.key.extend_from_slice(key);
        self.is_pending = true;
        Ok(true)
    }

    /// The next value of the key, or `None` after the last one. A pair without a value has an empty
    /// one.
    ///
    /// # Errors
    /// [`JobError::Damaged`] if a map result cannot be read, [`JobError::Cancelled`].
    pub fn next_value(&mut self) -> Result<Option<&[u8]>, JobError> {
        if !self.is_pending {
            self.pairs.next_pair()?;
            self.is_pending = true;
        }
        match self.pairs.current() {
            Some((key, value)) if key == self.key => {
                self.is_pending = false;
                Ok(Some(value.unwrap_or_default()))
            }
            _ => Ok(None),
        }
    }
}
