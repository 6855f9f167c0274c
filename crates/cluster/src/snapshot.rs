//! A consistent snapshot of several shards: reads their revisions until two rounds agree.
//!
//! A round starts after the previous one is complete. If no revision differs, all shards had these
//! revisions at the moment between the two. They include every cross-shard transaction committed by
//! then, because a shard with an intent responds only after resolving it.
//!
//! Under load revisions always differ, so after a few rounds the leaders delay new writes:
//!
//! ```text
//! keep history ─> rounds ─> delay ─> rounds ─> end the delay ─> pause ─┐
//!                   ^         └── a leader refuses ──^                 │
//!                   └──────────────────────────────────────────────────┘
//! ```
//!
//! The delay is three times as long as a round took, and doubles after each one that was too short.
//! It only makes equal rounds likely; they alone prove the snapshot (REGION-3).
//!
//! - **TXN-6** A snapshot is the state at one moment.

use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{Code, Failure, Retry, Revision, injected_bug};

use crate::call::unexpected;
use crate::knobs;
use crate::request::{RequestBody, ResponseBody, WRITES_DELAYED_MAX, WRITES_DELAYED_SHORT};

const DELAY_MIN: Duration = Duration::from_millis(20);
/// Leaders accept the next delay after this multiple of the last one.
const PAUSE_PER_DELAY: u32 = 4;
/// The search fails after this time and this many delays. History is kept for a minute.
const SEARCH_MAX: Duration = Duration::from_secs(40);
const DELAYS_MIN: u32 = 3;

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
    /// Ending them.
    Releasing,
}

/// Takes one snapshot.
#[derive(Debug)]
pub struct SnapshotRounds {
    parts: Vec<KeyRange>,
    phase: Phase,
    open: usize,
    revisions: Vec<Revision>,
    before: Option<Vec<Revision>>,
    /// The first part that differed in the last two rounds.
    changed_part: Option<usize>,
    /// State that the caller reads with each round has changed in this one.
    has_other_change: bool,
    /// Rounds since the last delay began or ended.
    rounds: u32,
    /// How long the last two rounds took.
    round_times: [Duration; 2],
    /// The time of all requests and pauses.
    elapsed: Duration,
    delay: Option<Delay>,
    delays: u32,
    /// Bounds of the next delay.
    delay_min: Duration,
    delay_max: Duration,
    pause: Duration,
    failure: Option<Failure>,
}

/// A delay that was requested and not ended.
#[derive(Clone, Copy, Debug)]
struct Delay {
    time: Duration,
    /// In the time of `elapsed`.
    began: Duration,
    /// If leaders have refused it: when all accept the next one.
    retry_after: Option<Duration>,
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
            changed_part: None,
            has_other_change: false,
            rounds: 0,
            round_times: [Duration::ZERO; 2],
            elapsed: Duration::ZERO,
            delay: None,
            delays: 0,
            delay_min: DELAY_MIN,
            delay_max: WRITES_DELAYED_MAX,
            pause: Duration::ZERO,
            failure: None,
        };
        let keep = |range: &KeyRange| keep_history(range, Revision::ZERO);
        let messages = rounds.ask(Phase::Keeping, keep);
        (rounds, messages)
    }

    /// Whether the requests in flight are a round.
    #[must_use]
    pub fn reads_revisions(&self) -> bool {
        self.phase == Phase::Round
    }

    /// The requests in flight took this long. Call it before their last response is handled.
    pub fn measured(&mut self, time: Duration) {
        self.elapsed += time;
        if self.reads_revisions() {
            self.round_times = [self.round_times[1], time];
        }
    }

    /// Something else that the caller reads in each round differs from the round before. Call it
    /// before the round's last response is handled.
    pub fn note_change(&mut self) {
        self.has_other_change = true;
    }

    /// Handles the response of one part.
    pub fn on_answer(&mut self, part: usize, answer: Result<ResponseBody, Failure>) -> Progress {
        self.open -= 1;
        match answer {
            Ok(ResponseBody::Revision(revision)) => self.revisions[part] = revision,
            Ok(ResponseBody::HistoryKept { .. } | ResponseBody::WritesDelayed) => {}
            Ok(other) => self.failure = Some(unexpected("a snapshot request", &other)),
            Err(failure) if self.phase == Phase::Delaying => self.on_refusal(&failure),
            // The delay ends by itself.
            Err(_) if self.phase == Phase::Releasing => {}
            Err(failure) => self.failure = Some(failure),
        }
        if self.open > 0 {
            return Progress::Waiting;
        }
        if let Some(failure) = self.failure.take() {
            return Progress::Failed(failure);
        }
        self.pause = Duration::ZERO;
        match (self.phase, self.delay) {
            (Phase::Round, _) => self.end_round(),
            (Phase::Delaying, Some(Delay { retry_after: Some(_), .. })) => self.release(),
            (Phase::Releasing, Some(delay)) => self.start_over(delay),
            _ => self.next_round(),
        }
    }

    /// Whether writes may still be delayed; the caller then ends the delay at the leaders.
    #[must_use]
    pub fn has_delayed(&self) -> bool {
        self.delay.is_some()
    }

    /// How long to wait before the requests of the last [`Progress::Ask`] are sent.
    #[must_use]
    pub fn pause(&self) -> Duration {
        self.pause
    }

    /// A part whose revision differed in the last two rounds.
    #[must_use]
    pub fn changed_part(&self) -> Option<usize> {
        self.changed_part
    }

    /// Other failures than these are left to the next round, which meets them too.
    fn on_refusal(&mut self, failure: &Failure) {
        let Some(delay) = &mut self.delay else { return };
        // A leader pauses at least this long after a delay.
        let least_wait = delay.time.min(WRITES_DELAYED_SHORT) * (PAUSE_PER_DELAY + 1);
        let wait = match (failure.code, failure.retry) {
            (Code::InvalidArgument | Code::PermissionDenied, _)
                if delay.time > WRITES_DELAYED_SHORT =>
            {
                self.delay_max = WRITES_DELAYED_SHORT;
                Duration::ZERO
            }
            (Code::Overloaded, Retry::After(wait)) => wait.clamp(least_wait, SEARCH_MAX),
            (Code::Overloaded, _) => least_wait,
            _ => return,
        };
        delay.retry_after = delay.retry_after.max(Some(wait));
    }

    fn end_round(&mut self) -> Progress {
        let before = self.before.replace(self.revisions.clone());
        let mut pairs = before.iter().flatten().zip(&self.revisions);
        self.changed_part = pairs.position(|(before, now)| before != now);
        let has_changed = std::mem::take(&mut self.has_other_change) || self.changed_part.is_some();
        if before.is_some() && !has_changed || injected_bug!(OneRound) {
            return Progress::Taken(self.revisions.clone());
        }
        self.rounds += 1;
        let is_quick = self.delays == 0 && self.slowest_round() < DELAY_MIN;
        let rounds_free = if is_quick { knobs::quick_rounds_free() } else { knobs::rounds_free() };
        match self.delay {
            Some(delay) if self.rounds >= knobs::rounds_delayed() => {
                self.delay_min = delay.time * 2;
                self.release()
            }
            None if self.rounds >= rounds_free => {
                let time = (self.slowest_round() * 3).max(self.delay_min).min(self.delay_max);
                self.delay = Some(Delay { time, began: self.elapsed, retry_after: None });
                (self.delays, self.rounds) = (self.delays + 1, 0);
                Progress::Ask(self.ask(Phase::Delaying, |_| RequestBody::DelayWrites { time }))
            }
            _ => self.next_round(),
        }
    }

    fn slowest_round(&self) -> Duration {
        self.round_times[0].max(self.round_times[1])
    }

    fn release(&mut self) -> Progress {
        let end = |_: &KeyRange| RequestBody::DelayWrites { time: Duration::ZERO };
        Progress::Ask(self.ask(Phase::Releasing, end))
    }

    /// Pauses until every leader accepts another delay, or gives up.
    fn start_over(&mut self, Delay { time, began, retry_after }: Delay) -> Progress {
        (self.delay, self.rounds) = (None, 0);
        let used = time.min(self.elapsed - began);
        self.pause = (used * PAUSE_PER_DELAY).max(retry_after.unwrap_or_default()).max(DELAY_MIN);
        self.elapsed += self.pause;
        if self.elapsed < SEARCH_MAX || self.delays < DELAYS_MIN {
            return self.next_round();
        }
        let (round, limit) = (self.slowest_round().as_millis(), self.delay_max.as_millis());
        let hint = match self.delay_max == WRITES_DELAYED_SHORT {
            true => " until they are upgraded and the user may read all keys",
            false => "",
        };
        let text = format!(
            "no snapshot after {} delays of writes: a round of reads takes {round} ms, two must \
             fit into one delay, and the nodes allow {limit} ms{hint}",
            self.delays
        );
        Progress::Failed(Failure::new(Code::Overloaded, text))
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

    /// One leader of a shard whose revision is the time for which it has taken writes.
    struct Leader {
        delay_max: Duration,
        free_at: Duration,
    }

    /// Returns the end of a search, and the milliseconds of the delays that all leaders accepted.
    fn search(round_ms: u64, leaders: &[Leader]) -> (Progress, Vec<u128>) {
        let (mut rounds, mut requests) = SnapshotRounds::begin(vec![KeyRange::ALL; leaders.len()]);
        let (round, mut now, mut delays) =
            (Duration::from_millis(round_ms), Duration::ZERO, vec![]);
        let mut delayed = vec![Duration::ZERO..Duration::ZERO; leaders.len()];
        loop {
            now += rounds.pause() + round;
            rounds.measured(round);
            let mut progress = Progress::Waiting;
            for (part, body) in requests {
                let (leader, span) = (&leaders[part], delayed[part].clone());
                let answer = match body {
                    RequestBody::DelayWrites { time } if time > leader.delay_max => {
                        Err(Failure::new(Code::InvalidArgument, ""))
                    }
                    RequestBody::DelayWrites { time }
                        if now < leader.free_at && !time.is_zero() =>
                    {
                        let retry = Retry::After(leader.free_at - now);
                        Err(Failure::new(Code::Overloaded, "").with_retry(retry))
                    }
                    RequestBody::DelayWrites { time } => {
                        delayed[part] = now..now + time;
                        let is_all = delayed.iter().all(|it| it.contains(&now) && it.start == now);
                        delays.extend(is_all.then_some(time.as_millis()));
                        Ok(ResponseBody::WritesDelayed)
                    }
                    _ => {
                        let written = if span.contains(&now) { span.start } else { now };
                        Ok(ResponseBody::Revision(Revision(written.as_millis() as u64)))
                    }
                };
                progress = rounds.on_answer(part, answer);
            }
            let Progress::Ask(next) = progress else { return (progress, delays) };
            requests = next;
        }
    }

    fn leaders(delay_max: Duration, free_at_secs: u64) -> [Leader; 2] {
        let new = Leader { delay_max: WRITES_DELAYED_MAX, free_at: Duration::ZERO };
        [new, Leader { delay_max, free_at: Duration::from_secs(free_at_secs) }]
    }

    #[test]
    fn delay_follows_the_rounds_and_waits_for_every_leader() {
        for (round_ms, free_at, delay) in [(1, 0, 20), (200, 0, 600), (200, 9, 600), (900, 0, 2000)]
        {
            let (end, delays) = search(round_ms, &leaders(WRITES_DELAYED_MAX, free_at));
            assert!(matches!(end, Progress::Taken(_)), "{end:?}");
            assert_eq!(delays, [delay]);
        }
    }

    #[test]
    fn older_leader_limits_the_delay() {
        let (end, delays) = search(90, &leaders(WRITES_DELAYED_SHORT, 0));
        assert!(matches!(end, Progress::Taken(_)) && delays == [200], "{end:?}, {delays:?}");
        let (end, _) = search(150, &leaders(WRITES_DELAYED_SHORT, 0));
        let Progress::Failed(failure) = end else { panic!("{end:?}") };
        assert!(failure.message.contains("150 ms") && failure.message.contains("200 ms until"));
    }

    #[test]
    fn delay_that_was_too_short_doubles() {
        let (revisions, delays) = take(2, |round, _| u64::from(round.min(15)));
        assert_eq!((revisions, delays), (vec![Revision(15); 2], vec![20, 0, 40, 0, 80]));
    }

    #[test]
    fn change_of_other_state_needs_another_round() {
        let (mut rounds, _) = SnapshotRounds::begin(vec![KeyRange::ALL]);
        let same = || Ok(ResponseBody::Revision(Revision(1)));
        (0..2).for_each(|_| drop(rounds.on_answer(0, same())));
        rounds.note_change();
        assert!(matches!(rounds.on_answer(0, same()), Progress::Ask(_)));
        assert!(matches!(rounds.on_answer(0, same()), Progress::Taken(_)));
    }
}
