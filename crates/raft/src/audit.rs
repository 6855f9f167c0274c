//! What the collections of a core may hold in each role, and when its group is at rest.
//!
//! The pattern in `validate_collections` has no `..`, so a new field must be classified there.

use crate::core::{CoreRole, RaftCore};
use crate::input::ReadContext;
use crate::state::{Reader, StateHealth};

impl RaftCore {
    /// The driver's reads that are neither confirmed nor failed yet.
    pub fn pending_reads(&self) -> impl Iterator<Item = ReadContext> {
        let in_rounds = self.reads.rounds.iter().flat_map(|round| &round.readers);
        let local = in_rounds.chain(&self.reads.waiting).filter_map(|reader| match reader {
            Reader::Local(context) => Some(context),
            Reader::Remote { .. } => None,
        });
        let forwarded = self.forwarded.in_flight.iter().flat_map(|batch| &batch.readers);
        local.chain(forwarded).chain(&self.forwarded.waiting).copied()
    }

    /// Names the work in progress. In a healthy group without requests, all of it ends.
    pub fn unfinished_work(&self) -> impl Iterator<Item = &'static str> {
        let last = self.log.last();
        let followers = || self.progress.iter().map(|(_, progress)| progress);
        let work = [
            (self.leader.is_none(), "an election"),
            (!self.writes.is_empty(), "log writes"),
            (self.applied < last, "entries that are not applied"),
            (self.log.tail_bytes() > self.config.tail_bytes_max, "too many cached entries"),
            (!self.reads.is_idle(), "reads"),
            (!self.forwarded.in_flight.is_empty(), "forwarded reads"),
            (self.is_recovering(), "a recovery from log loss"),
            (self.state != StateHealth::Intact, "no state"),
            (self.recovery.installed.is_some(), "a snapshot to report"),
            (self.transfer.is_some(), "a leadership transfer"),
            (self.membership().is_joint(), "a joint configuration"),
            (!self.future_witnesses.is_empty(), "a future witness"),
            (!self.down.is_empty(), "a peer that counts as down"),
            // A backup keeps its last request, which may still reach the catalog, until the next record.
            (
                self.is_leader() && self.primary_backup.pending.is_some(),
                "a request for the in-sync record",
            ),
            (followers().any(|it| it.matched < last), "a follower that lags"),
            (followers().any(|it| !it.window.is_empty()), "appends in flight"),
            (followers().any(|it| it.is_stateless), "a follower without state"),
            (followers().any(|it| it.recovery_target.is_some()), "a follower that recovers"),
        ];
        work.into_iter().filter_map(|(is_unfinished, what)| is_unfinished.then_some(what))
    }

    /// Asserts that nothing is left of an earlier role, and that nothing waits without a reason.
    pub(crate) fn validate_collections(&self) {
        let Self {
            config: _,
            rng: _,
            role,
            term: _,
            vote: _,
            recorded: _,
            leader: _,
            log,
            history,
            writes: _,
            commit,
            apply_limit: _,
            applied: _,
            log_generation: _,
            log_loss: _,
            log_is_lost: _,
            recovery: _,
            stored_term: _,
            stored_generation: _,
            state: _,
            interim: _,
            last_contact: _,
            protected_until: _,
            election_deadline: _,
            timeout: _,
            election_step: _,
            verified: _,
            acknowledged: _,
            forwarded,
            votes,
            vote_write: _,
            progress: _,
            term_start,
            proposed,
            proposed_bytes: _,
            reads,
            heartbeat_deadline: _,
            transfer: _,
            handover: _,
            avoided: _,
            slow_disks: _,
            sync_times: _,
            catalog_voters: _,
            future_witnesses,
            idle_beats: _,
            quiesced: _,
            coalescing: _,
            limits_replays: _,
            down: _,
            counters: _,
            primary_backup,
        } = self;
        if *role == CoreRole::Leader {
            assert!(forwarded.in_flight.is_empty(), "only followers forward reads");
            let oldest = proposed.front().map(|(index, _)| index);
            assert!(oldest.is_none_or(|it| it > commit), "proposal {oldest:?}, commit is {commit}");
            let has_reason = commit < term_start || !reads.rounds.is_empty();
            assert!(reads.waiting.is_empty() || has_reason, "reads wait for no round");
        } else {
            assert!(reads.rounds.is_empty(), "only leaders have read rounds");
            assert!(reads.waiting.is_empty(), "only leaders confirm reads");
            assert!(proposed.is_empty(), "only leaders have proposals");
            assert!(future_witnesses.is_empty(), "only leaders prepare witnesses");
            assert!(primary_backup.backups.is_empty(), "only primaries know backups");
        }
        let is_candidate = matches!(role, CoreRole::PreCandidate | CoreRole::Candidate);
        assert!(is_candidate || votes.is_empty(), "only candidates have votes");
        let has_request = !forwarded.in_flight.is_empty();
        assert!(forwarded.waiting.is_empty() || has_request, "reads wait for no request");
        let (first, cached) = (log.first(), log.first_cached());
        assert!(first <= cached, "the cache begins at {cached}, the log at {first}");
        // The first configuration is the one from before the log.
        let second = history.kept.get(1).map(|(index, _)| *index);
        assert!(second.is_none_or(|it| it >= first), "configuration {second:?} is before {first}");
    }
}
