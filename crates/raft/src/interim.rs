//! A voter without state leads for a moment, to pass on a log that no other voter has.
//!
//! After an interrupted snapshot install a replica has its log but no state. If its leader then
//! crashes, that log may be the newest: the replica must refuse its vote to every other, and no
//! voter with state can win. So it campaigns itself once it has refused a candidate. Raft's safety
//! depends on logs only. As *interim leader* it serves nothing and sends no snapshots; it
//! replicates its log and transfers leadership to a voter with state.

use crate::core::{RaftCore, StepContext};
use crate::state::StateHealth;

/// Election timeouts, after the first, that an interim leader has to find a successor.
const INTERIM_TIMEOUTS: u32 = 3;

impl RaftCore {
    /// Whether this replica campaigns or leads without state, only to pass its log on.
    #[must_use]
    pub fn is_interim(&self) -> bool {
        self.interim
    }

    /// A candidate was refused because its log is behind this one.
    pub(crate) fn on_candidate_behind(&mut self) {
        self.interim |= self.state == StateHealth::Lost && !self.is_recovering();
    }

    /// With each heartbeat: transfers leadership, or steps down if no voter can take it.
    pub(crate) fn find_successor(&mut self, t: &mut StepContext<'_>) {
        if t.now >= self.handover.after.after(self.config.election_timeout_min * INTERIM_TIMEOUTS) {
            return self.become_follower(t, self.term, None);
        }
        // A follower without state does not respond to heartbeats.
        let able = self.able_successors().filter(|(_, progress)| progress.round > 0);
        if let Some((_, _, node)) =
            able.map(|(node, it)| (it.matched, it.last_contact, *node)).max()
        {
            self.on_transfer(t, node);
        }
    }
}
