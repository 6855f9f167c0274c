//! One attempt to commit a transaction over several shards.

use atoll_api::{
    CLOCK_SKEW_MAX_MS, CommitRecord, Decision, IntentOp, IntentReply, Place, TxnId, TxnResult,
};
use atoll_base::{Code, Failure, Happened, Revision, ShardId, Timestamp, injected_bug};

use super::merge::merge;
use super::{Message, Part, Settlement};
use crate::call::unexpected;

/// How an attempt ended for its caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It was committed, or its conditions did not hold.
    Done {
        /// The shard that decided, or whose condition did not hold.
        shard: ShardId,
        /// Its revision.
        revision: Revision,
        /// Whether the conditions held.
        succeeded: bool,
        /// One result per step, in order; none when the conditions did not hold.
        results: Vec<TxnResult>,
    },
    /// It had no effect; a new attempt may have one.
    Repeat(Failure),
    /// It failed; the failure reports whether it may have taken effect.
    Failed(Failure, Option<Place>),
}

impl Outcome {
    /// The outcome of an attempt whose deciding command failed or was never sent.
    #[must_use]
    pub fn of_failure(failure: Failure, place: Option<Place>) -> Self {
        let is_passing = matches!(
            failure.code,
            Code::Conflict | Code::StaleEpoch | Code::SessionExpired | Code::ReplyForgotten
        );
        match failure.happened {
            Happened::No if is_passing => Self::Repeat(failure),
            Happened::Maybe if injected_bug!(UnknownCommitRetried) => Self::Repeat(failure),
            _ => Self::Failed(failure, place),
        }
    }

    /// Whether the transaction's id must be retired instead of acknowledged: its session has
    /// expired, or the shard has to keep the reply for a later query.
    #[must_use]
    pub fn retires_id(&self) -> bool {
        match self {
            Self::Done { .. } => false,
            Self::Repeat(failure) => failure.code == Code::SessionExpired,
            Self::Failed(failure, _) => failure.happened == Happened::Maybe,
        }
    }

    pub(super) fn is_applied(&self) -> bool {
        match self {
            Self::Done { succeeded, .. } => *succeeded,
            Self::Repeat(failure) | Self::Failed(failure, _) => failure.happened == Happened::Yes,
        }
    }
}

enum Phase {
    Preparing,
    Committing,
    /// The decision is known, or this coordinator can't learn it.
    Settling(Option<Settlement>),
}

type Response = Result<IntentReply, Failure>;

/// Prepares all parts but the first, then commits.
pub struct Attempt {
    txn: TxnId,
    parts: Vec<Part>,
    phase: Phase,
    /// Messages without a reply.
    open: usize,
    /// Parts that may have an intent.
    prepared: Vec<usize>,
    /// The times of the prepares.
    times: Vec<Option<Timestamp>>,
    /// By part.
    results: Vec<Vec<TxnResult>>,
    outcome: Option<Outcome>,
}

impl Attempt {
    /// Begins with at least one part, the deciding one first.
    #[must_use]
    pub fn begin(txn: TxnId, parts: Vec<Part>) -> (Self, Vec<Message>) {
        let anchor = parts[0].key.clone();
        let prepare = |(number, part): (usize, &Part)| Message {
            number,
            to: part.key.clone(),
            shard: Some(part.shard),
            op: IntentOp::Prepare {
                txn,
                key: part.key.key.clone(),
                anchor: anchor.clone(),
                part: part.op.clone(),
                guards: part.guards.clone(),
            },
        };
        let messages: Vec<Message> = parts.iter().enumerate().skip(1).map(prepare).collect();
        let results = vec![Vec::new(); parts.len()];
        let mut attempt = Self {
            txn,
            open: messages.len(),
            parts,
            phase: Phase::Preparing,
            prepared: Vec::new(),
            times: Vec::new(),
            results,
            outcome: None,
        };
        let messages = if messages.is_empty() { attempt.commit() } else { messages };
        (attempt, messages)
    }

    /// How it ended, once that is known; there may be messages left to send.
    #[must_use]
    pub fn outcome(&self) -> Option<&Outcome> {
        self.outcome.as_ref()
    }

    pub(super) fn has_one_part(&self) -> bool {
        self.parts.len() == 1
    }

    pub(super) fn has_all_steps_in_anchor(&self) -> bool {
        self.parts[1..].iter().all(|part| part.op.then.is_empty())
    }

    /// Handles a reply; returns the next messages after the last reply.
    pub fn on_reply(
        &mut self,
        number: usize,
        reply: Response,
        place: Option<Place>,
    ) -> Vec<Message> {
        if let Phase::Settling(settlement) = &mut self.phase {
            return settlement.as_mut().map_or_else(Vec::new, |it| it.on_reply(reply));
        }
        self.open -= 1;
        let place = match place {
            Some(Place::Step(at)) => {
                self.parts[number].origins.get(at).map(|it| Place::Step(it.step))
            }
            Some(Place::Guard(at)) => {
                self.parts[number].guard_origins.get(at).copied().map(Place::Guard)
            }
            None => None,
        };
        match self.phase {
            Phase::Preparing => self.prepared(number, reply, place),
            _ => return self.committed(reply, place),
        }
        match (self.open, &self.outcome) {
            (0, None) => self.commit(),
            (0, Some(_)) => self.settle(Decision::Abort, None),
            _ => Vec::new(),
        }
    }

    fn prepared(&mut self, number: usize, reply: Response, place: Option<Place>) {
        let failure = match reply {
            Ok(IntentReply::Prepared { succeeded: true, results, time, .. }) => {
                self.prepared.push(number);
                self.times.push(time);
                self.results[number] = results;
                return;
            }
            Ok(IntentReply::Prepared { revision, .. }) => {
                return self.conditions_failed(number, revision);
            }
            Ok(other) => unexpected("a prepare", &other),
            Err(failure) => failure,
        };
        if failure.happened != Happened::No {
            self.prepared.push(number);
        }
        if self.outcome.is_none() {
            // Without a commit there is no effect.
            self.outcome = Some(Outcome::of_failure(failure.with_happened(Happened::No), place));
        }
    }

    fn commit(&mut self) -> Vec<Message> {
        let intents = self.prepared.iter().map(|n| self.parts[*n].key.clone()).collect();
        let Part { shard, key, op, guards, .. } = &self.parts[0];
        let op = IntentOp::Commit {
            anchor: key.clone(),
            intents,
            part: op.clone(),
            guards: guards.clone(),
            after: self.last_prepare(),
        };
        (self.phase, self.open) = (Phase::Committing, 1);
        vec![Message { number: 0, to: key.clone(), shard: Some(*shard), op }]
    }

    /// The latest time of the prepares, if all have one and their clocks roughly agree.
    fn last_prepare(&self) -> Option<Timestamp> {
        let (first, last) = ((*self.times.iter().min()?)?, (*self.times.iter().max()?)?);
        (last.0 - first.0 <= CLOCK_SKEW_MAX_MS).then_some(last)
    }

    fn committed(&mut self, reply: Response, place: Option<Place>) -> Vec<Message> {
        let failure = match reply {
            Ok(IntentReply::Committed { revision, succeeded: true, results, time }) => {
                self.results[0] = results;
                let results = merge(&self.parts, std::mem::take(&mut self.results));
                let shard = self.parts[0].shard;
                self.outcome = Some(Outcome::Done { shard, revision, succeeded: true, results });
                return self.settle(Decision::Commit, time);
            }
            Ok(IntentReply::Committed { revision, .. }) => {
                self.conditions_failed(0, revision);
                return self.settle(Decision::Abort, None);
            }
            Ok(other) => unexpected("a commit", &other),
            Err(failure) => failure,
        };
        let happened = failure.happened;
        self.outcome = Some(Outcome::of_failure(failure, place));
        match happened {
            Happened::No => self.settle(Decision::Abort, None),
            // The lost reply may have reported failed conditions. Recovery gets the decision from
            // the anchor shard.
            Happened::Yes | Happened::Maybe => {
                self.phase = Phase::Settling(None);
                Vec::new()
            }
        }
    }

    fn settle(&mut self, decision: Decision, time: Option<Timestamp>) -> Vec<Message> {
        let intents = self.prepared.iter().map(|n| self.parts[*n].key.clone()).collect();
        let anchor = self.parts[0].key.clone();
        let record = CommitRecord { intents, time };
        let (settlement, messages) = Settlement::decided(self.txn, anchor, decision, record);
        self.phase = Phase::Settling(Some(settlement));
        messages
    }

    fn conditions_failed(&mut self, number: usize, revision: Revision) {
        let shard = self.parts[number].shard;
        let (succeeded, results) = (false, Vec::new());
        self.outcome = Some(Outcome::Done { shard, revision, succeeded, results });
    }
}
