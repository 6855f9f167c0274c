//! Fewer messages for a driver that runs many groups ([`RaftCore::coalesce_heartbeats`]).
//!
//! - Heartbeats are due at multiples of their interval, so those of all groups share a frame.
//! - An acknowledged append replaces the next heartbeat. Every fourth one is sent anyway, since
//!   followers report lost data in response to it.
//! - The commit index of entries that the driver names ([`RaftCore::defer_commit_notices`]) waits
//!   for the next append or heartbeat. If no append follows, `Quiesce` carries it.
//! - In a quick series of proposals, the commit index waits for the next append, but at most for
//!   [`OMITTED_MESSAGE_DELAY`] ([`RaftCore::delay_commit_notices`]).
//! - In a quick series of single reads, a round goes only to the followers that confirmed the
//!   previous one. The others get it after the same delay, if it is still unconfirmed.
//! - A follower that waits for commits, for a read or a watch, gets them at once. It says so with
//!   `ReadIndex` or `Wake`.
//!
//! None of this affects safety: each rule omits a message that could also be lost.

use std::time::Duration;

use atoll_base::{LogIndex, NodeId, Time};

use crate::core::{RaftCore, StepContext};
use crate::knobs;
use crate::progress::{Progress, SendState};

/// One of this many heartbeats is never replaced.
const REPLACED_PERIOD: u32 = 4;

/// How long a commit notice or a read round that was omitted for a follower may wait. Requests that
/// follow each other within this time are a quick series.
pub const OMITTED_MESSAGE_DELAY: Duration = Duration::from_millis(5);

/// The state of these rules.
#[derive(Default, Debug)]
pub(crate) struct Coalescing {
    is_on: bool,
    beats: u32,
    pub(crate) deferred: Option<DeferredNotices>,
    /// The time of the last call of `delay_commit_notices`.
    proposed_at: Option<Time>,
}

/// Consecutive entries whose commit notices are deferred.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeferredNotices {
    first: LogIndex,
    last: LogIndex,
    /// When they are sent, unless they wait for a heartbeat.
    due: Option<Time>,
}

impl RaftCore {
    /// Aligns heartbeats with those of other groups on the same clock, and omits those that an
    /// append makes redundant.
    pub fn coalesce_heartbeats(&mut self) {
        self.coalescing.is_on = true;
    }

    /// Lets followers learn of the commit of the entries from `first` to the end of the log with
    /// the next append or heartbeat, at most two heartbeat intervals later. A follower that needs
    /// it sooner sends [`Body::Wake`](crate::Body::Wake) once per election timeout.
    pub fn defer_commit_notices(&mut self, first: LogIndex) {
        self.defer_notices_until(first, None);
    }

    fn defer_notices_until(&mut self, first: LogIndex, due: Option<Time>) {
        let earlier = self.coalescing.deferred.filter(|it| it.last.next() == first);
        let first = earlier.map_or(first, |it| it.first);
        self.coalescing.deferred = Some(DeferredNotices { first, last: self.log.last(), due });
    }

    /// As [`Self::defer_commit_notices`], but for at most [`OMITTED_MESSAGE_DELAY`], and only if
    /// the previous call was that recent.
    pub fn delay_commit_notices(&mut self, first: LogIndex, now: Time) {
        if is_recent(self.coalescing.proposed_at.replace(now), now) {
            self.defer_notices_until(first, Some(now.after(OMITTED_MESSAGE_DELAY)));
        }
    }

    /// Whether the read round `number` may go only to the followers that confirmed the last one.
    pub(crate) fn may_narrow_round(&self, number: u64, now: Time) -> bool {
        self.coalescing.is_on
            && self.reads.rounds.is_empty()
            && !number.is_multiple_of(knobs::full_round_period())
            && is_recent(self.reads.lease_from, now)
            && self.is_quorum_of(|progress| progress.has_confirmed_round && progress.alive)
    }

    /// When a leader sends the messages that it has omitted.
    pub(crate) fn omitted_messages_due(&self) -> Option<Time> {
        Time::earliest([self.coalescing.deferred.and_then(|it| it.due), self.full_round_due()])
    }

    fn full_round_due(&self) -> Option<Time> {
        let round = self.reads.rounds.front().filter(|round| round.is_narrow)?;
        Some(round.began.after(OMITTED_MESSAGE_DELAY))
    }

    /// Sends the omitted messages that are due.
    pub(crate) fn send_omitted_messages(&mut self, t: &mut StepContext<'_>) {
        if self.full_round_due().is_some_and(|due| due <= t.now) {
            atoll_base::cov_mark!("a read round was repeated for all followers");
            self.reads.rounds.iter_mut().for_each(|round| round.is_narrow = false);
            self.heartbeat(t);
        }
        if self.coalescing.deferred.take_if(|it| it.due.is_some_and(|due| due <= t.now)).is_some() {
            for at in 0..self.progress.len() {
                self.notify_commit(t, self.progress[at].0);
            }
        }
    }

    /// When the heartbeat after `now` is due.
    pub(crate) fn next_heartbeat(&self, now: Time) -> Time {
        let interval = self.config.heartbeat_interval;
        let due = now.after(interval);
        match self.coalescing.is_on {
            true => Time(due.0 - due.0 % interval.as_nanos() as u64),
            false => due,
        }
    }

    /// Sends the periodic heartbeat to the followers that need it, or quiesces.
    pub(crate) fn beat(&mut self, t: &mut StepContext<'_>) {
        self.coalescing.beats = (self.coalescing.beats + 1) % REPLACED_PERIOD;
        let may_replace = self.may_replace_heartbeats();
        let is_replicating = self.progress.iter().any(|(_, it)| self.is_replicating(it, t.now));
        let is_deferred = self.coalescing.deferred.is_some_and(|it| it.last == self.log.last());
        let is_early =
            may_replace && is_deferred && !is_replicating && self.is_idle_after(LogIndex::ZERO);
        if is_early {
            atoll_base::cov_mark!("a group quiesced in place of a commit notice");
        }
        if is_early || self.should_quiesce() {
            // A follower that refuses gets ordinary heartbeats next.
            self.coalescing.deferred = None;
            return self.quiesce(t);
        }
        if !may_replace || self.coalescing.beats == 0 {
            return self.heartbeat(t);
        }
        let round = self.round_for_heartbeat(t.now);
        for at in 0..self.progress.len() {
            if !self.is_replicating(&self.progress[at].1, t.now) {
                self.send_heartbeat(t, at, round);
            }
        }
    }

    /// Leases, unconfirmed reads and takeovers by backups depend on each heartbeat. A follower must
    /// also be able to lose one after a replaced one.
    fn may_replace_heartbeats(&self) -> bool {
        self.coalescing.is_on
            && !self.config.lease_reads
            && !self.config.primary_backup
            && self.config.heartbeat_interval * 4 <= self.config.election_timeout_min
            && self.reads.is_idle()
    }

    /// Whether the follower got an append and responded within the last heartbeat interval.
    fn is_replicating(&self, progress: &Progress, now: Time) -> bool {
        progress.state == SendState::Replicate
            && now < progress.appended_until
            && now < progress.last_contact.after(self.config.heartbeat_interval)
            && !progress.is_unconfirmed
            && !progress.is_stateless
            && progress.recovery_target.is_none()
    }

    /// Whether the follower at `at` can wait for the commit index.
    pub(crate) fn is_notice_deferred(&self, at: usize, now: Time) -> bool {
        let progress = &self.progress[at].1;
        self.coalescing.deferred.is_some_and(|DeferredNotices { first, last, .. }| {
            first <= progress.commit_sent.next() && self.commit <= last
        }) && now >= progress.awaits_commits_until
    }

    /// Sends commit notices to `node` without delay, from now on for two election timeouts.
    pub(crate) fn on_commits_awaited(&mut self, t: &mut StepContext<'_>, node: NodeId) {
        let Some(at) = self.follower(node) else { return };
        let until = t.now.after(self.config.election_timeout_min * 2);
        self.progress[at].1.awaits_commits_until = until;
        if self.coalescing.is_on {
            self.notify_commit(t, node);
        }
    }
}

fn is_recent(time: Option<Time>, now: Time) -> bool {
    time.is_some_and(|time| now < time.after(OMITTED_MESSAGE_DELAY))
}
