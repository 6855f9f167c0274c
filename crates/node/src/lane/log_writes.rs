//! The completion of a lane's writes to the log.

use atoll_base::LogWriteId;
use atoll_replica::CoreWrite;
use atoll_storage::WrittenEntry;

use crate::lane::Lane;

impl Lane {
    /// Whether `Input::Written` needs a turn at once. If not, it may wait a few milliseconds for
    /// the next turn: a follower's acknowledgement leaves with the write, and a leader needs its own
    /// write only together with an acknowledgement.
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        let is_awaited = |write: &CoreWrite| {
            self.replicas.get(&write.shard).is_none_or(|it| it.group.core().awaits_write())
        };
        self.in_flight.iter().any(|it| it.writes.is_empty() || it.writes.iter().any(is_awaited))
    }

    pub(super) fn on_written(&mut self, ticket: LogWriteId, entries: &[WrittenEntry]) {
        let done = self.in_flight.pop_front().expect("a completed write was issued");
        assert_eq!(done.ticket, ticket, "log writes complete in order");
        for entry in entries.iter().filter(|e| !self.retirements.is_gone(e.shard, ticket)) {
            if let Some(replica) = self.replicas.get_mut(&entry.shard) {
                replica.group.located(entry);
            } else {
                self.leaderless.located(entry);
            }
        }
        for write in done.writes {
            if self.retirements.is_gone(write.shard, ticket) {
                continue;
            }
            if self.leaderless.is_here(write.shard) {
                self.leaderless.written(write, &mut self.turn);
                continue;
            }
            self.guarded(write.shard, |replica, turn| {
                replica.group.written(turn.now, write, &mut turn.sink);
                replica.drain_output(turn);
            });
        }
    }
}
