//! The tracked state of a peer replica.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_base::{Epoch, Incarnation, Time, VersionVector};

use crate::exchange::{ExchangeMessage, SyncState};
use crate::knobs;

/// The interval of probes and fetches while a peer differs and responds.
pub(super) const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The longest interval, for a peer that does not respond.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A peer counts as unreachable after ignoring probes for this long.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Another replica.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// `None` before its first message.
    pub(super) incarnation: Option<Incarnation>,
    /// Its reported vector.
    pub(super) has: VersionVector,
    pub(super) epoch: Epoch,
    /// Since when it has responded, but come no closer to this replica's epoch and updates.
    pub(super) stuck_since: Option<Time>,
    pub(super) sync: SyncState,
    /// Its vector one interval ago. Newer updates may still be in transit from their origin.
    pub(super) had: VersionVector,
    /// The updates truncated from its log, and when a fetch failed because of that.
    pub(super) truncated: Option<(VersionVector, Time)>,
    /// The last round that it responded to.
    pub(super) replied: u64,
    /// This replica has all that the peer had when it responded to this round.
    pub(super) confirmed: u64,
    replies: VecDeque<(u64, VersionVector)>,
    /// When the first probe after its last message was sent.
    pub(super) silent_since: Option<Time>,
    interval: Duration,
    pub(super) due: Time,
}

impl Peer {
    /// Records the sender's state, which every message carries.
    pub(super) fn on_message(&mut self, now: Time, epoch: Epoch, message: &ExchangeMessage) {
        let is_rebuilding = |sync| sync == SyncState::Rebuilding;
        if self.incarnation != Some(message.incarnation) {
            *self = Self { incarnation: Some(message.incarnation), ..Self::default() };
        }
        if epoch >= self.epoch {
            if is_rebuilding(self.sync) != is_rebuilding(message.sync) {
                self.forget_replies();
            }
            (self.epoch, self.sync) = (epoch, message.sync);
        }
        self.has.merge(&message.has);
        (self.silent_since, self.interval) = (None, INTERVAL_MIN);
        self.due = self.due.min(now.after(INTERVAL_MIN));
    }

    /// It responded to a round with the vector in its last message.
    pub(super) fn on_reply(&mut self, round: u64) {
        if round > self.replied {
            self.replied = round;
            // The response to a later round serves earlier ones, too.
            self.replies.truncate(knobs::waiting_replies_max() - 1);
            self.replies.push_back((round, self.has.clone()));
        }
    }

    /// Confirms the responses that `has` covers.
    pub(super) fn confirm(&mut self, has: &VersionVector) {
        while let Some((round, _)) = self.replies.pop_front_if(|(_, vector)| has.covers(vector)) {
            self.confirmed = round;
        }
    }

    pub(super) fn forget_replies(&mut self) {
        (self.replied, self.confirmed) = (0, 0);
        self.replies.clear();
    }

    /// Begins the next interval, with backoff.
    pub(super) fn reschedule(&mut self, now: Time) {
        self.had.clone_from(&self.has);
        self.due = now.after(self.interval.max(INTERVAL_MIN));
        self.interval = (self.interval * 2).clamp(INTERVAL_MIN, INTERVAL_MAX);
    }

    pub(super) fn silence(&self, now: Time) -> Duration {
        self.silent_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    pub(super) fn is_reachable(&self, now: Time) -> bool {
        self.silence(now) < SILENCE_MAX
    }

    pub(super) fn is_synced_at(&self, epoch: Epoch) -> bool {
        self.epoch == epoch && self.sync == SyncState::Synced
    }
}
