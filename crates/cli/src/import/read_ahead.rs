//! Reads the input on a separate thread, so that a blocked read does not delay an interruption.

use atoll_text::record::{Pair, RecordReader};
use tokio::sync::mpsc;

use crate::exit::Problem;

/// Records that were read and not yet sent.
const RECORDS_AHEAD: usize = 16;

/// Yields the records of `reader` up to its end or first error.
pub(super) fn read_ahead(mut reader: RecordReader) -> mpsc::Receiver<Result<Pair, Problem>> {
    let (sender, records) = mpsc::channel(RECORDS_AHEAD);
    // The thread is not joined: it may block in a read forever.
    std::thread::spawn(move || {
        while let Some(record) = reader.next_pair().map_err(Problem::from).transpose() {
            let is_last = record.is_err();
            if sender.blocking_send(record).is_err() || is_last {
                return;
            }
        }
    });
    records
}
