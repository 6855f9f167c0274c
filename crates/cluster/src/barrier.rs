//! A barrier finds the revisions that several shards had at one moment, in two rounds of requests.
//!
//! Shards share no clock and no log, so such a moment exists only while none of them changes.
//!
//! ```text
//!   shard A    Pause ── drains its log ──> Paused ......... Resume ──> revision
//!   shard B    Pause ── drains its log ───────> Paused .... Resume ──> revision
//!                                                       ^ the moment
//! ```
//!
//! A paused leader proposes no writes. It reports the end of its log, its intents and its decisions.
//! When all have reported, each is told to resume, and confirms that it has committed nothing since
//! its report. That alone proves the moment. The pause only makes it likely, and ends by itself.
//!
//! An intent belongs to the moment if its anchor has a decision then (TXN-4). The leader resolves
//! such intents ahead of the writes that have waited, so that one revision shows the moment. If an
//! anchor lies in another shard than the keys, that shard is paused too, in one more round.
//!
//! - **TXN-9** The revisions show the state at one moment between the first request and the last
//!   response, with exactly the transactions that were committed by then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{IntentReply, KeyRange, OpenTxn, PartKey, Reply};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, KeyspaceId, Revision, ShardId, injected_bug};

use crate::call::{moved, unexpected};
use crate::pause::{Pause, Paused, Resume};
use crate::request::{RequestBody, ResponseBody};

/// One request of a barrier.
#[derive(Debug)]
pub struct Request {
    /// Passed back with the result.
    pub number: usize,
    /// Its shard.
    pub to: Target,
    /// The request.
    pub body: RequestBody,
}

/// Selects the shard of a request.
#[derive(Debug)]
pub enum Target {
    /// The shard that serves this key.
    Key(PartKey),
    /// The shard that was paused.
    Shard(ShardId),
}

/// What a barrier needs next.
#[derive(Debug)]
pub enum Step {
    /// Send these requests concurrently, and pass each result to [`Barrier::on_response`].
    Send(Vec<Request>),
    /// The revision of each range. After `Conflict` or `StaleEpoch`, another barrier may succeed.
    End(Result<Vec<Revision>, Failure>),
}

/// One attempt to find a moment. The caller carries out one [`Step`] after the other.
#[derive(Debug)]
pub struct Barrier {
    id: u64,
    time: Duration,
    /// The ranges to read, and then the keys of anchors in other shards.
    parts: Vec<Part>,
    /// How many of the parts are read.
    read: usize,
    phase: Phase,
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Part {
    keyspace: KeyspaceId,
    range: KeyRange,
    paused: Option<(ShardId, Paused)>,
    revision: Revision,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    New,
    Pausing,
    PausingAnchors,
    Resuming,
}

impl Barrier {
    /// Each range must lie in one shard. `id` is random, and `time` is the longest pause.
    #[must_use]
    pub fn new(id: u64, ranges: Vec<(KeyspaceId, KeyRange)>, time: Duration) -> Self {
        let parts: Vec<_> = ranges.into_iter().map(|(id, range)| Part::new(id, range)).collect();
        Self { id, time, read: parts.len(), parts, phase: Phase::New, failure: None }
    }

    /// The next step, once the last one is complete. It never has an empty list of requests.
    /// `shard_of` looks a key up in the caller's catalog, which may be stale.
    pub fn next_step(&mut self, shard_of: impl Fn(&PartKey) -> Option<ShardId>) -> Step {
        loop {
            let requests;
            (self.phase, requests) = match self.phase {
                Phase::New => (Phase::Pausing, self.pause_from(0)),
                Phase::Pausing => {
                    self.add_anchors(&shard_of);
                    (Phase::PausingAnchors, self.pause_from(self.read))
                }
                Phase::PausingAnchors => (Phase::Resuming, self.resume()),
                Phase::Resuming => {
                    let revisions = self.parts[..self.read].iter().map(|it| it.revision).collect();
                    return Step::End(self.failure.clone().map_or(Ok(revisions), Err));
                }
            };
            if !requests.is_empty() {
                return Step::Send(requests);
            }
        }
    }

    /// The request with this number has ended, with the response of a shard or with a failure.
    pub fn on_response(&mut self, number: usize, result: Result<(ShardId, ResponseBody), Failure>) {
        let part = &mut self.parts[number];
        let failure = match result {
            Ok((shard, ResponseBody::Paused(paused))) => {
                return part.paused = Some((shard, *paused));
            }
            Ok((
                _,
                ResponseBody::Revision(revision)
                | ResponseBody::Command(Reply::Intent(IntentReply::Resolved { revision, .. })),
            )) => return part.revision = revision,
            Ok((_, other)) => unexpected("a step of a barrier", &other),
            // The anchor's keyspace may be gone. Recovery then removes the intent that names it.
            Err(failure) if number >= self.read => {
                let text = format!("the outcome of a transaction is unknown: {}", failure.message);
                Failure::new(Code::Conflict, text)
            }
            Err(failure) => failure,
        };
        self.failure.get_or_insert(failure);
    }

    fn pause_from(&self, first: usize) -> Vec<Request> {
        let pause = |(number, part): (usize, &Part)| {
            let key = PartKey { keyspace: part.keyspace, key: part.range.start.clone() };
            let pause =
                Pause { id: self.id_of(number), range: part.range.clone(), time: self.time };
            Request { number, to: Target::Key(key), body: RequestBody::Pause(Box::new(pause)) }
        };
        self.parts.iter().enumerate().skip(first).map(pause).collect()
    }

    /// Adds a part for each further shard that has the anchor of an intent.
    fn add_anchors(&mut self, shard_of: impl Fn(&PartKey) -> Option<ShardId>) {
        if self.failure.is_some() {
            return;
        }
        let anchors = self.unknown_anchors().into_iter();
        let by_shard: BTreeMap<_, _> =
            anchors.filter_map(|it| Some((shard_of(&it)?, it))).collect();
        for PartKey { keyspace, key } in by_shard.into_values() {
            atoll_base::cov_mark!("a barrier paused the anchor of a transaction too");
            let range = KeyRange { end: Some(successor(&key)), start: key };
            self.parts.push(Part::new(keyspace, range));
        }
    }

    /// The anchors of intents in the ranges to read that no paused shard holds.
    fn unknown_anchors(&self) -> BTreeSet<PartKey> {
        let states = self.parts[..self.read].iter().filter_map(Part::state);
        let mut anchors: BTreeSet<_> =
            states.flat_map(|it| &it.intents).map(|it| it.anchor.clone()).collect();
        anchors.retain(|anchor| !self.parts.iter().any(|part| part.holds(anchor)));
        if injected_bug!(OtherAnchorsNotPaused) { BTreeSet::new() } else { anchors }
    }

    /// Ends every pause. After a failure there is no moment, so no intent is resolved.
    fn resume(&mut self) -> Vec<Request> {
        if !self.unknown_anchors().is_empty() {
            self.failure.get_or_insert_with(moved);
        }
        let mut decisions = BTreeMap::<_, Vec<_>>::new();
        for decision in self.parts.iter().filter_map(Part::state).flat_map(|it| &it.decisions) {
            decisions.entry(decision.0.txn).or_default().push(decision);
        }
        let commit_of = |intent: &OpenTxn| {
            let (_, time) =
                decisions.get(&intent.txn)?.iter().find(|(it, _)| it.is_same(intent))?;
            atoll_base::cov_mark!("a barrier met the intent of a committed transaction");
            (!injected_bug!(CommittedIntentNotResolved)).then_some((intent.txn, *time))
        };
        let resume = |(number, part): (usize, &Part)| {
            let (shard, paused) = part.paused.as_ref()?;
            let is_read = number < self.read && self.failure.is_none();
            let commits = paused.intents.iter().filter(|_| is_read).filter_map(commit_of).collect();
            let resume = Resume { id: self.id_of(number), applied: paused.applied, commits };
            let body = RequestBody::Resume(Box::new(resume));
            Some(Request { number, to: Target::Shard(*shard), body })
        };
        self.parts.iter().enumerate().filter_map(resume).collect()
    }

    /// A shard that is being split or merged may serve several parts.
    fn id_of(&self, number: usize) -> u64 {
        self.id.wrapping_add(number as u64)
    }
}

impl Part {
    fn new(keyspace: KeyspaceId, range: KeyRange) -> Self {
        Self { keyspace, range, paused: None, revision: Revision::ZERO }
    }

    fn state(&self) -> Option<&Paused> {
        self.paused.as_ref().map(|(_, paused)| paused)
    }

    fn holds(&self, key: &PartKey) -> bool {
        self.keyspace == key.keyspace && self.state().is_some_and(|it| it.held.contains(&key.key))
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::TxnId;
    use atoll_api::UserHash;
    use atoll_base::{ClientId, LogIndex, Sequence, Term};

    use super::*;
    use crate::pause::PAUSE_MAX;

    const KEYSPACE: KeyspaceId = KeyspaceId(3);

    /// Shard 1 has the keys that begin with `a`, shard 2 those with `b`, and so on.
    fn shard_of(key: &PartKey) -> Option<ShardId> {
        Some(ShardId(u64::from(key.key[0] - b'a' + 1)))
    }

    fn keys_of(shard: u64) -> KeyRange {
        let key = |shard: u64| vec![b'a' + shard as u8 - 1].into();
        KeyRange { start: key(shard), end: Some(key(shard + 1)) }
    }

    fn txn(sequence: u64, anchor: &'static str) -> OpenTxn {
        OpenTxn {
            txn: TxnId { client: ClientId(1), sequence: Sequence(sequence) },
            anchor: PartKey { keyspace: KEYSPACE, key: anchor.into() },
            owner: Some(UserHash::of("alice")),
        }
    }

    /// Each shard that was resumed, with the sequence numbers of its commits.
    type Resumed = Vec<(u64, Vec<u64>)>;

    /// Reads the shards 1 and 2, of which the second has the intents.
    fn run(
        intents: &[OpenTxn],
        decisions: &[OpenTxn],
        silent: u64,
    ) -> (Result<Vec<Revision>, Code>, Resumed) {
        let ranges = vec![(KEYSPACE, keys_of(1)), (KEYSPACE, keys_of(2))];
        let (mut barrier, mut resumed) = (Barrier::new(7, ranges, PAUSE_MAX), Vec::new());
        loop {
            let requests = match barrier.next_step(shard_of) {
                Step::Send(requests) => requests,
                Step::End(result) => return (result.map_err(|it| it.code), resumed),
            };
            for Request { number, to, body } in requests {
                let result = match (to, body) {
                    (Target::Key(key), _) if shard_of(&key) == Some(ShardId(silent)) => {
                        Err(Failure::new(Code::DeadlineExceeded, "no response"))
                    }
                    (Target::Key(key), _) => {
                        let shard = shard_of(&key).unwrap();
                        let own = decisions.iter().filter(|it| shard_of(&it.anchor) == Some(shard));
                        let paused = Paused {
                            applied: (Term(1), LogIndex(5)),
                            held: keys_of(shard.0),
                            intents: if shard.0 == 2 { intents.to_vec() } else { Vec::new() },
                            decisions: own.map(|it| (it.clone(), None)).collect(),
                        };
                        Ok((shard, ResponseBody::Paused(Box::new(paused))))
                    }
                    (Target::Shard(shard), RequestBody::Resume(resume)) => {
                        let commits = resume.commits.iter().map(|(txn, _)| txn.sequence.0);
                        resumed.push((shard.0, commits.collect()));
                        Ok((shard, ResponseBody::Revision(Revision(10 * shard.0))))
                    }
                    other => panic!("{other:?}"),
                };
                barrier.on_response(number, result);
            }
        }
    }

    #[test]
    fn only_intents_with_a_decision_are_resolved() {
        let intents = [txn(1, "a1"), txn(2, "a2"), txn(3, "c1"), txn(4, "c2"), txn(5, "a5")];
        let of_other_user = OpenTxn { owner: Some(UserHash::of("bob")), ..txn(5, "a5") };
        let (result, resumed) = run(&intents, &[txn(1, "a1"), txn(4, "c2"), of_other_user], 0);
        assert_eq!(result, Ok(vec![Revision(10), Revision(20)]));
        assert_eq!(resumed, [(1, vec![]), (2, vec![1, 4]), (3, vec![])]);
    }

    #[test]
    fn other_shards_resume_when_one_does_not_respond() {
        let committed = [txn(1, "a1"), txn(2, "c1")];
        let (result, resumed) = run(&committed, &committed, 1);
        assert_eq!((result, resumed), (Err(Code::DeadlineExceeded), vec![(2, vec![])]));
        let (result, resumed) = run(&committed, &committed, 3);
        assert_eq!((result, resumed), (Err(Code::Conflict), vec![(1, vec![]), (2, vec![])]));
    }
}
