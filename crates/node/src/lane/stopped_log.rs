//! Restarts a shard that an older build has stopped at an entry which it could not decode.
//!
//! Each replica that reached the entry took its log for damaged and recorded a loss of entries. With
//! that record on a majority, the group can't elect a leader any more.
//!
//! This build decodes the entry, and the state machine refuses its transaction. No replica has
//! applied anything from that entry on, so none differs. And a log that has the entry has all
//! entries before it, which are the only ones that a client may have seen: the record can go.

use atoll_api::BatchReader;
use atoll_base::LogIndex;
use atoll_storage::{RecoveredShard, ShardLog, StoredLogLoss};

use crate::knobs;

/// Clears the record of lost entries if such an entry has caused it. The state and the log of the
/// replica must be intact.
pub(super) fn clear_false_loss(recovered: &mut RecoveredShard, applied: LogIndex) {
    if let Some(state) = &mut recovered.hard_state
        && state.log_loss == StoredLogLoss::Entries
        && let Some(index) = find_entry(&recovered.log, applied.next())
    {
        tracing::warn!(index = index.0, "continuing after an entry that stopped an older build");
        state.log_loss = StoredLogLoss::None;
    }
}

fn find_entry(log: &ShardLog, mut from: LogIndex) -> Option<LogIndex> {
    while from <= log.last_index() {
        let mut entries = Vec::new();
        log.entries(from, log.last_index().next(), knobs::stopped_log_read_bytes(), &mut entries)
            .ok()?;
        if let Some(entry) = entries.iter().find(|it| BatchReader::stopped_older_builds(it)) {
            return Some(entry.index);
        }
        from = entries.last()?.index.next();
    }
    None
}

#[cfg(test)]
mod tests {
    use atoll_api::{BatchWriter, Command, Op, TxnOp, TxnStep};
    use atoll_base::{Entry, EntryKind, ShardId, Term, Timestamp};
    use atoll_storage::LogHardState;

    use super::*;

    /// Returns what is left of `loss` if the first entry of the log is a transaction of `levels`.
    fn loss_after(loss: StoredLogLoss, levels: usize, applied: u64) -> Option<StoredLogLoss> {
        let nest = |inner, _| TxnOp { then: vec![TxnStep::Txn(inner)], ..TxnOp::default() };
        let mut batch = BatchWriter::new(Timestamp::default());
        batch.push(&Command::anonymous(Op::Txn((1..levels).fold(TxnOp::default(), nest))));
        let (kind, payload) = (EntryKind::Commands, batch.finish());
        let mut log = ShardLog::new(ShardId(2), 1 << 20, None);
        log.append(&[Entry { term: Term(1), index: LogIndex(1), kind, payload }]);
        let hard_state = Some(LogHardState { log_loss: loss, ..LogHardState::default() });
        let mut recovered =
            RecoveredShard { hard_state, log, damaged: None, forgot: StoredLogLoss::None };
        clear_false_loss(&mut recovered, LogIndex(applied));
        recovered.hard_state.map(|it| it.log_loss)
    }

    #[test]
    fn only_a_loss_that_such_an_entry_has_caused_is_cleared() {
        let lost = StoredLogLoss::Entries;
        assert_eq!(loss_after(lost, 9, 0), Some(StoredLogLoss::None));
        assert_eq!(loss_after(lost, 8, 0), Some(lost), "every build could decode the entry");
        assert_eq!(loss_after(lost, 9, 1), Some(lost), "the replica has passed the entry");
    }
}
