//! A consistent snapshot of several shards: reads their revisions until two rounds agree.
//!
//! A round starts after the previous one is complete. If no revision differs, all shards had these
//! revisions at the moment between the two. They include every cross-shard transaction committed by
//! then, because a shard with an intent responds only after resolving it.
//!
//! Under load revisions always differ, so after `ROUNDS_FREE` rounds the leaders briefly delay new
//! writes.
//!
//! - **TXN-6** A snapshot is the state at one moment.

use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{Failure, Revision, injected_bug};

use crate::call::unexpected;
use crate::request::{RequestBody, ResponseBody};

/// Rounds before writes are delayed.
const ROUNDS_FREE: u32 = 4;
/// The lengths of successive write delays.
const DELAYS_MS: [u64; 4] = [20, 50, 100, 200];

/// What to do next.
#[derive(Debug)]
pub enum Progress {
    /// Wait for the other responses.
    Waiting,
    /// Send these requests concurrently.
    Ask(Vec<(usize, RequestBody)>),
    /// Every part's revision at one moment.
    Taken(Vec<Revision>),
    /// A request failed.
    Failed(Failure),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Requesting that history is kept.
    Keeping,
    /// Reading revisions.
    Round,
    /// Requesting write delays.
    Delaying,
}

/// Takes one snapshot.
#[derive(Debug)]
pub struct SnapshotRounds {
    parts: Vec<KeyRange>,
    phase: Phase,
    open: usize,
    revisions: Vec<Revision>,
    before: Option<Vec<Revision>>,
    rounds: u32,
    failure: Option<Failure>,
}

impl SnapshotRounds {
    /// Starts with the ranges of at least one shard, and requests that they keep their history.
    #[must_use]
    pub fn begin(parts: Vec<KeyRange>) -> (Self, Vec<(usize, RequestBody)>) {
        let mut rounds = Self {
            revisions: vec![Revision::ZERO; parts.len()],
            parts,
            phase: Phase::Keeping,
            open: 0,
            before: None,
            rounds: 0,
            failure: None,
        };
        let keep = |range: &KeyRange| keep_history(range, Revision::ZERO);
        let messages = rounds.ask(Phase::Keeping, keep);
        (rounds, messages)
    }

    /// Handles the response of one part.
    pub fn on_answer(&mut self, part: usize, answer: Result<ResponseBody, Failure>) -> Progress {
        self.open -= 1;
        match answer {
            Ok(ResponseBody::Revision(revision)) => self.revisions[part] = revision,
            Ok(ResponseBody::HistoryKept { .. } | ResponseBody::WritesDelayed) => {}
            Ok(other) => self.failure = Some(unexpected("a snapshot request", &other)),
            // The shard delayed writes recently; the next round may succeed without a delay.
            Err(_) if self.phase == Phase::Delaying => {}
            Err(failure) => self.failure = Some(failure),
        }
        if self.open > 0 {
            return Progress::Waiting;
        }
        if let Some(failure) = self.failure.take() {
            return Progress::Failed(failure);
        }
        if self.phase != Phase::Round {
            return self.next_round();
        }
        self.rounds += 1;
        if self.before.as_ref() == Some(&self.revisions) || injected_bug!(OneRound) {
            return Progress::Taken(self.revisions.clone());
        }
        self.before = Some(self.revisions.clone());
        match self.rounds.checked_sub(ROUNDS_FREE) {
            // Each delay is good for two rounds.
            Some(more) if more.is_multiple_of(2) => {
                let last = DELAYS_MS.len() - 1;
                let ms = DELAYS_MS[(more as usize / 2).min(last)];
                let time = Duration::from_millis(ms);
                let delay = |_: &KeyRange| RequestBody::DelayWrites { time };
                Progress::Ask(self.ask(Phase::Delaying, delay))
            }
            _ => self.next_round(),
        }
    }

    /// Whether writes may still be delayed; the caller then ends the delay at the leaders.
    #[must_use]
    pub fn has_delayed(&self) -> bool {
        self.rounds >= ROUNDS_FREE
    }

    fn next_round(&mut self) -> Progress {
        let revision = |range: &KeyRange| RequestBody::Revision { range: range.clone() };
        Progress::Ask(self.ask(Phase::Round, revision))
    }

    fn ask(
        &mut self,
        phase: Phase,
        body: impl Fn(&KeyRange) -> RequestBody,
    ) -> Vec<(usize, RequestBody)> {
        (self.phase, self.open) = (phase, self.parts.len());
        self.parts.iter().map(body).enumerate().collect()
    }
}

/// The request to keep the history of a range from a revision on, for
/// [`HISTORY_KEPT_FOR`](crate::request::HISTORY_KEPT_FOR).
#[must_use]
pub fn keep_history(range: &KeyRange, from: Revision) -> RequestBody {
    RequestBody::KeepHistory { range: range.clone(), from }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers everything; revisions come from `revision`, by round and part.
    fn take(parts: usize, revision: impl Fn(u32, usize) -> u64) -> (Vec<Revision>, Vec<u64>) {
        let (mut rounds, mut messages) = SnapshotRounds::begin(vec![KeyRange::ALL; parts]);
        let (mut round, mut delays) = (0, Vec::new());
        loop {
            let mut progress = Progress::Waiting;
            round += u32::from(matches!(messages[0].1, RequestBody::Revision { .. }));
            for (part, body) in std::mem::take(&mut messages) {
                let answer = match body {
                    RequestBody::Revision { .. } => {
                        ResponseBody::Revision(Revision(revision(round, part)))
                    }
                    RequestBody::DelayWrites { time } => {
                        delays.extend((part == 0).then_some(time.as_millis() as u64));
                        ResponseBody::WritesDelayed
                    }
                    _ => ResponseBody::HistoryKept { from: Revision(1) },
                };
                progress = rounds.on_answer(part, Ok(answer));
            }
            match progress {
                Progress::Ask(next) => messages = next,
                Progress::Taken(revisions) => return (revisions, delays),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn two_equal_rounds_are_a_snapshot() {
        assert_eq!(
            take(3, |_, part| part as u64),
            (vec![Revision(0), Revision(1), Revision(2)], vec![])
        );
        // One part changes during the second round.
        let late = |round: u32, part: usize| u64::from(round > 1 && part == 1);
        assert_eq!(take(2, late), (vec![Revision(0), Revision(1)], vec![]));
    }

    #[test]
    fn overload_increases_the_backoff() {
        let (revisions, delays) = take(2, |round, _| u64::from(round.min(9)));
        assert_eq!((revisions, delays), (vec![Revision(9); 2], vec![20, 50, 100]));
    }
}
