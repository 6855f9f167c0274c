//! Reads a log when a core starts.

use atoll_base::EntryKind;

use crate::history::History;
use crate::knobs;
use crate::membership::Membership;
use crate::raft_log::RaftLog;
use crate::reader::{LogReader, ReadError};

/// Reads the whole log once: terms, configurations and the recent entries.
pub(crate) fn load(
    log: &dyn LogReader,
    view: &mut RaftLog,
    history: &mut History,
) -> Result<(), ReadError> {
    let last = log.last_index();
    let mut chunk = Vec::new();
    while view.last() < last {
        chunk.clear();
        log.entries(view.last().next(), last.next(), knobs::load_bytes(), &mut chunk)?;
        let (at, prev_term) = (view.last().next(), view.last_term());
        let damaged = |reason: String| ReadError::Damaged { index: at, reason };
        if chunk.is_empty() {
            return Err(damaged("it is missing".into()));
        }
        for entry in chunk.drain(..) {
            if entry.index != view.last().next() || entry.term < prev_term {
                let reason = format!("entry {} of term {} follows", entry.index, entry.term);
                return Err(damaged(reason));
            }
            if entry.kind == EntryKind::Membership {
                let membership =
                    Membership::decode(&entry.payload).map_err(|e| damaged(e.to_string()))?;
                history.push(entry.index, membership);
            }
            view.push(entry);
        }
        view.trim(view.last(), view.last());
    }
    Ok(())
}
