//! Reads the input on a separate thread, so that a blocked read does not delay an interruption.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use atoll_text::TextError;
use atoll_text::record::{Pair, RecordReader};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::repeats::Repeats;
use super::sorted::Sorted;
use crate::exit::Problem;
use crate::output::note;

/// Records that were read and not yet sent.
const RECORDS_AHEAD: usize = 1024;
/// Bytes of the records that were read and are not yet acknowledged.
const BYTES_MAX: usize = 32 << 20;

/// A record, and its share of [`BYTES_MAX`].
pub(super) type Record = (Pair, OwnedSemaphorePermit);

/// Where records come from.
pub(super) enum Source {
    File(Box<RecordReader>),
    /// The sorted records, and the offset to continue at.
    Sorted(Sorted, u64),
}

/// The malformed records that an import has skipped.
pub(super) struct Skipped {
    count: AtomicU32,
    max: u32,
}

impl Skipped {
    pub(super) fn up_to(max: u32) -> Self {
        Self { count: AtomicU32::new(0), max }
    }

    pub(super) fn count(&self) -> u32 {
        self.count.load(Ordering::Relaxed)
    }

    /// Lists a record as skipped, or fails with its error if that would be one too many.
    fn add(&self, error: TextError) -> Result<(), Problem> {
        if self.count() == self.max {
            return Err(Problem::from(error).with(&match self.max {
                0 => "; --skip-bad N skips up to N such records".to_owned(),
                max => format!("; --skip-bad has skipped {max} records already"),
            }));
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        note!("skipped {error}");
        Ok(())
    }
}

impl Source {
    /// Passes records to `send` as long as it returns true.
    fn send_all(
        self,
        skipped: &Skipped,
        mut repeats: Option<Repeats>,
        send: &dyn Fn(Pair) -> bool,
    ) -> Result<(), Problem> {
        match self {
            Self::File(mut reader) => {
                let mut printed = reader.notes().len();
                loop {
                    let next = reader.next_pair();
                    reader.notes()[printed..].iter().for_each(|text| note!("{text}"));
                    printed = reader.notes().len();
                    let pair = match next {
                        Err(error @ TextError::Invalid(_)) if reader.can_continue() => {
                            skipped.add(error)?;
                            continue;
                        }
                        next => next?,
                    };
                    let Some(pair) = pair else { return repeats.map_or(Ok(()), Repeats::check) };
                    repeats.iter_mut().try_for_each(|it| it.add(&pair))?;
                    if !send(pair) {
                        break;
                    }
                }
            }
            Self::Sorted(sorted, from) => sorted.send_from(from, send)?,
        }
        Ok(())
    }
}

/// Yields the records of `source` up to its end or first error.
pub(super) fn read_ahead(
    source: Source,
    skipped: Arc<Skipped>,
    repeats: Option<Repeats>,
) -> mpsc::Receiver<Result<Record, Problem>> {
    let (sender, records) = mpsc::channel(RECORDS_AHEAD);
    let (runtime, budget) = (Handle::current(), Arc::new(Semaphore::new(BYTES_MAX)));
    // The thread is not joined: it may block in a read forever.
    std::thread::spawn(move || {
        let send = |pair: Pair| {
            let bytes = (pair.key.len() + pair.value.len()).min(BYTES_MAX) as u32;
            let permit = runtime.block_on(budget.clone().acquire_many_owned(bytes));
            permit.is_ok_and(|permit| sender.blocking_send(Ok((pair, permit))).is_ok())
        };
        if let Err(problem) = source.send_all(&skipped, repeats, &send) {
            // Fails only if the import has ended.
            let _ = sender.blocking_send(Err(problem));
        }
    });
    records
}
