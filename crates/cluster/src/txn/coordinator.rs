//! The requests of a cross-shard transaction, and the moment when its caller learns the outcome.
//!
//! A commit is reported as early as it is safe, and any other outcome only after the locks are
//! released, so that the caller can retry. A commit is safe once its writes outside the anchor's
//! keyspace are resolved: they would be lost with the decision if that keyspace were dropped.

use std::mem::take;

use atoll_api::refusal::Refusal;
use atoll_api::{
    Command, CommandId, CommitOnceOp, CommitRecord, Decision, IntentOp, IntentReply, Op, PartKey,
    Reply, TxnId, TxnStep, Unsettled,
};
use atoll_base::{
    ClusterFormat, Code, Failure, Feature, Happened, KeyspaceId, Sequence, Timestamp,
};

use super::{Attempt, Message, Outcome, Part, Settlement};
use crate::call::{Call, Kind, moved, unexpected};
use crate::request::{RequestBody, ResponseBody};

/// Commits, confirms or recovers one transaction. The caller carries out one [`Step`] after the
/// other.
pub struct Coordinator {
    id: CommandId,
    anchor: PartKey,
    phase: Phase,
    attempt: Option<Attempt>,
    recovery: Option<Settlement>,
    /// Messages of the attempt or the recovery that are not sent yet.
    queued: Vec<Message>,
    /// Whether the commit got no response before its shard was split or merged.
    is_commit_lost: bool,
    /// Parts with writes outside the anchor's keyspace that are not known to be applied.
    unresolved: Vec<PartKey>,
    /// The commit time for those parts.
    time: Option<Timestamp>,
    /// The parts that are being resolved, by the number of their request.
    resolving: Vec<PartKey>,
    /// Why the commit could not be confirmed.
    unconfirmed: Option<String>,
    /// The caller's id, and the outcome to record for it.
    once: Option<(CommandId, bool)>,
    /// Whether the results are recorded with that outcome.
    stores_results: bool,
    /// Whether the commit leaves neither intents nor a decision behind.
    leaves_nothing: bool,
}

/// What a coordinator needs next.
#[derive(Debug)]
#[non_exhaustive]
pub enum Step {
    /// Run these calls concurrently until the transaction's deadline, and pass each result to
    /// [`Coordinator::on_response`].
    Send(Vec<Request>),
    /// The same for calls that release locks and decisions, with a deadline of their own.
    Release(Vec<Request>),
    /// Read the catalog linearizably, for [`Coordinator::on_keyspace`].
    FindKeyspace(KeyspaceId),
    /// Tell the caller.
    Report(Outcome),
    /// Nothing is left.
    End,
}

/// One call of a coordinator.
#[derive(Debug)]
#[non_exhaustive]
pub struct Request {
    /// Below the number of the transaction's shards; passed back with the result.
    pub number: usize,
    /// A key of the shard that it is for.
    pub to: PartKey,
    /// The command.
    pub body: RequestBody,
    /// Its retry rules.
    pub call: Call,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Prepares and commits.
    Deciding,
    /// Reads the reply to a lost commit, which has moved with its key.
    Asking,
    Aborting,
    Resolving,
    /// Committed, but recovery may have resolved an intent first. Three steps confirm the commit.
    Unconfirmed,
    ListingIntents,
    ResolvingAgain,
    FindingKeyspace,
    Reporting,
    Finishing,
    Ended,
}

impl Coordinator {
    /// Makes one commit attempt with these parts, the deciding one first. `id` is a new id for the
    /// deciding shard; see [`Outcome::retires_id`].
    #[must_use]
    pub fn commit(id: CommandId, parts: Vec<Part>) -> Self {
        let anchor = parts[0].key.clone();
        let unresolved = parts
            .iter()
            .filter(|part| part.key.keyspace != anchor.keyspace)
            .filter(|part| part.op.then.iter().any(|step| !matches!(step, TxnStep::Range(_))))
            .map(|part| part.key.clone())
            .collect();
        let (attempt, queued) = Attempt::begin(id.into(), parts);
        Self {
            // If the anchor's shard still has earlier rules, a node deletes the decision that is left.
            leaves_nothing: attempt.has_one_part(),
            attempt: Some(attempt),
            queued,
            unresolved,
            ..Self::new(id, anchor, Phase::Deciding)
        }
    }

    /// Commits only if no other attempt for `request` has, and records `succeeded` as its outcome.
    /// Otherwise it fails with `AlreadyExists`. The parts must come from
    /// [`Plan::divide_at`](super::Plan::divide_at).
    #[must_use]
    pub fn once(self, request: CommandId, succeeded: bool) -> Self {
        Self { once: Some((request, succeeded)), ..self }
    }

    /// Records the results too for the request of [`Self::once`], if the anchor has all of them and
    /// `format` allows it.
    #[must_use]
    pub fn storing_results(self, format: ClusterFormat) -> Self {
        let has_all = self.attempt.as_ref().is_some_and(Attempt::has_all_steps_in_anchor);
        Self { stores_results: has_all && format.has(Feature::StoredCommitResults), ..self }
    }

    /// Ensures that a committed transaction is applied outside its anchor's keyspace. Reports only
    /// a failure.
    #[must_use]
    pub fn confirm(txn: TxnId, anchor: PartKey) -> Self {
        Self::new(id_of(txn), anchor, Phase::Unconfirmed)
    }

    /// Finishes a transaction that its coordinator has abandoned. Reports nothing.
    #[must_use]
    pub fn recover(found: Unsettled) -> Self {
        let idle = Self::new(id_of(found.txn), found.anchor.clone(), Phase::Finishing);
        let (recovery, queued) = Settlement::begin(found);
        Self { recovery: Some(recovery), queued, ..idle }
    }

    fn new(id: CommandId, anchor: PartKey, phase: Phase) -> Self {
        Self {
            id,
            anchor,
            phase,
            attempt: None,
            recovery: None,
            queued: Vec::new(),
            is_commit_lost: false,
            unresolved: Vec::new(),
            time: None,
            resolving: Vec::new(),
            unconfirmed: None,
            once: None,
            stores_results: false,
            leaves_nothing: false,
        }
    }

    /// The next step, once the last one is complete. It never has an empty list of requests.
    pub fn next_step(&mut self) -> Step {
        let txn = self.id.into();
        loop {
            self.phase = self.next_phase();
            let messages = match self.phase {
                Phase::Deciding | Phase::Aborting | Phase::Finishing => take(&mut self.queued),
                Phase::Asking => {
                    let (to, body) = (self.anchor.clone(), outcome_query(txn, None, &self.anchor));
                    return Step::Send(vec![Request {
                        number: 0,
                        to,
                        call: Call::of(&body),
                        body,
                    }]);
                }
                Phase::Resolving => {
                    self.resolving = self.queued.iter().map(|it| it.to.clone()).collect();
                    take(&mut self.queued)
                }
                Phase::Unconfirmed => continue,
                Phase::ListingIntents => {
                    let op = IntentOp::Outcome { txn, key: self.anchor.key.clone() };
                    vec![Message { number: 0, to: self.anchor.clone(), shard: None, op }]
                }
                Phase::ResolvingAgain => {
                    let (intents, time) = (take(&mut self.unresolved), self.time);
                    Message::resolve(txn, Decision::Commit, CommitRecord { intents, time })
                }
                // The intents are gone. Recovery can only have aborted one if it saw the anchor's
                // keyspace dropped, and then this later read sees that, too.
                Phase::FindingKeyspace => return Step::FindKeyspace(self.anchor.keyspace),
                Phase::Reporting => match self.outcome() {
                    Some(outcome) => return Step::Report(outcome),
                    None => continue,
                },
                Phase::Ended => return Step::End,
            };
            let requests: Vec<_> = messages.into_iter().map(|it| self.request(it)).collect();
            match self.phase {
                _ if requests.is_empty() => {}
                Phase::Aborting | Phase::Finishing => return Step::Release(requests),
                _ => return Step::Send(requests),
            }
        }
    }

    /// The call of the request with this number has ended.
    pub fn on_response(&mut self, number: usize, result: Result<ResponseBody, Failure>) {
        let (result, place) = ResponseBody::split_place(result);
        let reply = match (self.phase, result) {
            (Phase::Asking, result) => match recorded_reply(result) {
                Ok(None) => Err(moved()),
                Ok(Some(Reply::Intent(reply @ IntentReply::Committed { .. }))) => Ok(reply),
                Ok(Some(_)) => {
                    Err(Failure::new(Code::ReplyForgotten, "committed, the reply is not kept"))
                }
                Err(failure) => Err(failure),
            },
            (_, Ok(ResponseBody::Command(Reply::Intent(reply)))) => Ok(reply),
            (_, Ok(other)) => Err(unexpected("a step of a transaction", &other)),
            (Phase::Deciding, Err(failure)) if number == 0 && is_lost_in_move(&failure) => {
                self.is_commit_lost = true;
                return;
            }
            (Phase::Deciding, Err(failure)) => Err(failure),
            // The keyspace has neither intents nor decisions (`Kind::Recovery`).
            (_, Err(failure)) if failure.code == Code::NotFound => Ok(IntentReply::Outcome(None)),
            (_, Err(failure)) => Err(failure),
        };
        match (self.phase, reply) {
            (Phase::ListingIntents, Ok(IntentReply::Outcome(record))) => {
                CommitRecord { intents: self.unresolved, time: self.time } =
                    record.unwrap_or_default();
                self.unresolved.retain(|part| part.keyspace != self.anchor.keyspace);
            }
            (Phase::ListingIntents | Phase::ResolvingAgain, reply) => {
                self.unconfirmed = self.unconfirmed.take().or(reply.err().map(|it| it.message));
            }
            (phase, reply) => {
                if phase == Phase::Resolving
                    && let Ok(IntentReply::Resolved { had_intent: true, .. }) = reply
                {
                    self.unresolved.retain(|part| Some(part) != self.resolving.get(number));
                }
                self.queued.extend(match (&mut self.attempt, &mut self.recovery) {
                    (Some(attempt), _) => attempt.on_reply(number, reply, place),
                    (_, Some(recovery)) => recovery.on_reply(reply),
                    (None, None) => Vec::new(),
                });
            }
        }
    }

    /// Whether the keyspace of [`Step::FindKeyspace`] exists.
    pub fn on_keyspace(&mut self, exists: Result<bool, Failure>) {
        self.unconfirmed = match exists {
            Ok(true) => None,
            Ok(false) => Some("the keyspace with its decision was dropped".to_owned()),
            Err(failure) => Some(failure.message),
        };
    }

    fn next_phase(&self) -> Phase {
        match self.phase {
            Phase::Deciding if self.is_commit_lost => Phase::Asking,
            Phase::Deciding | Phase::Asking => {
                match self.attempt.as_ref().and_then(Attempt::outcome) {
                    None if self.queued.is_empty() => Phase::Ended,
                    None => Phase::Deciding,
                    Some(outcome) if !outcome.is_applied() => Phase::Aborting,
                    Some(_) if self.unresolved.is_empty() => Phase::Reporting,
                    Some(_) => Phase::Resolving,
                }
            }
            Phase::Resolving if !self.unresolved.is_empty() => Phase::Unconfirmed,
            Phase::Unconfirmed => Phase::ListingIntents,
            Phase::ListingIntents if self.unconfirmed.is_none() => Phase::ResolvingAgain,
            Phase::ResolvingAgain if self.unconfirmed.is_none() => Phase::FindingKeyspace,
            Phase::Reporting if self.leaves_nothing => Phase::Ended,
            Phase::Reporting | Phase::Finishing if !self.queued.is_empty() => Phase::Finishing,
            Phase::Reporting | Phase::Finishing | Phase::Ended => Phase::Ended,
            _ => Phase::Reporting,
        }
    }

    fn outcome(&self) -> Option<Outcome> {
        let Some(why) = &self.unconfirmed else { return self.attempt.as_ref()?.outcome().cloned() };
        let text = format!("the commit is not confirmed in all keyspaces: {why}");
        Some(Outcome::Failed(Failure::new(Code::Indeterminate, text), None))
    }

    fn request(&self, Message { number, to, shard, op }: Message) -> Request {
        let call = match (&op, shard) {
            (IntentOp::Commit { .. }, Some(shard)) => Call::new(Kind::Commit(shard), Some(self.id)),
            (_, Some(shard)) => Call::new(Kind::Prepare(shard), None),
            (_, None) => Call::new(Kind::Recovery, None),
        };
        let op = match (op, self.once) {
            (
                IntentOp::Commit { anchor, intents, part, guards, after },
                Some((request, succeeded)),
            ) => {
                let op = CommitOnceOp {
                    request,
                    succeeded,
                    stores_results: self.stores_results,
                    anchor,
                    intents,
                    part,
                    guards,
                    after,
                };
                Op::CommitOnce(Box::new(op))
            }
            (op, _) => Op::Intent(op),
        };
        Request { number, to, body: RequestBody::Command(Command::anonymous(op)), call }
    }
}

/// Whether a deciding command may have been applied before its keys moved. Sending it again can't
/// tell, but an [`outcome_query`] can.
#[must_use]
pub fn is_lost_in_move(failure: &Failure) -> bool {
    (failure.code, failure.happened) == (Code::StaleEpoch, Happened::Maybe)
}

/// Requests the recorded reply to a transaction's deciding command from the shard of `anchor`. If
/// there is none, the transaction is aborted. `checksum` is as in [`CommandId`].
#[must_use]
pub fn outcome_query(txn: TxnId, checksum: Option<u32>, anchor: &PartKey) -> RequestBody {
    let op = Op::Intent(IntentOp::Outcome { txn, key: anchor.key.clone() });
    RequestBody::Command(Command { id: Some(CommandId { checksum, ..id_of(txn) }), op })
}

/// The reply in the response to an [`outcome_query`]; `None` if the transaction is aborted.
///
/// # Errors
/// That of the query. Its `happened` is about the transaction.
pub fn recorded_reply(result: Result<ResponseBody, Failure>) -> Result<Option<Reply>, Failure> {
    match result {
        Ok(ResponseBody::Command(Reply::Intent(IntentReply::Outcome(None)))) => Ok(None),
        Ok(ResponseBody::Command(reply)) => Ok(Some(reply)),
        Ok(other) => Err(unexpected("a request for an outcome", &other)),
        Err(failure) if let Some(Refusal::IdReused { .. }) = Refusal::of(&failure) => Err(failure),
        Err(failure) if failure.happened == Happened::No => {
            Err(failure.with_happened(Happened::Maybe))
        }
        Err(failure) => Err(failure),
    }
}

/// The transaction's command id, which acknowledges nothing.
fn id_of(TxnId { client, sequence }: TxnId) -> CommandId {
    CommandId { client, sequence, first_unacknowledged: Sequence(1), checksum: None }
}
