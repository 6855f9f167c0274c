//! Queries for the outcome of a transaction (SESSION-8).

use atoll_api::refusal::Refusal;
use atoll_api::{CommandId, CommitRecord, IntentReply, OwnedOp, Reply, TxnId, UserHash};
use atoll_base::{Code, Failure, Happened, Sequence, injected_bug};
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::session::Admission;

const ABORTED: Reply = Reply::Intent(IntentReply::Outcome(None));

impl ApplyBatch<'_> {
    /// Answers a query that names the user of its transaction.
    pub(super) fn outcome_for(
        &mut self,
        user: &str,
        txn: TxnId,
        anchor: &Bytes,
    ) -> Result<Reply, MachineError> {
        if let Some(refusal) = self.load_session_for_outcome(txn)? {
            return Ok(refusal);
        }
        let id = id_of(txn);
        if user.is_empty() {
            return Ok(self.outcome_without_user(id, anchor, None));
        }
        if self.is_caller(Some(user)) {
            return Ok(self.recorded_reply(id, anchor));
        }
        if self.kv.caller.is_some() {
            match self.outcome_seen_by_others(UserHash::of(user), id) {
                Some(reply) => return Ok(reply),
                None if self.is_root() => {}
                None => return Ok(may_not_abort()),
            }
        }
        self.kv.caller = Some(OwnedOp::user_of_recovery(user));
        Ok(self.recorded_reply(id, anchor))
    }

    /// Answers a query that names no user, as those of earlier releases. If it may come from the
    /// transaction's coordinator, `sender` is its user.
    pub(super) fn outcome_without_user(
        &mut self,
        id: CommandId,
        anchor: &Bytes,
        sender: Option<UserHash>,
    ) -> Reply {
        // Only the sender of a request has its checksum.
        if id.checksum.is_some() {
            return self.recorded_reply(id, anchor);
        }
        let owner = match self.users_of(id.client)[..] {
            [] => None,
            [owner] => Some(owner),
            _ => return unknown("its ticket names no user, and several users have its client id"),
        };
        let is_own = owner.is_some() && owner == sender;
        if !is_own && owner.is_some_and(|it| self.has_applied_chosen_id(it, &id)) {
            return unknown("its ticket names no user, and another user may have chosen its id");
        }
        let Some(caller) = self.session_owner() else { return self.recorded_reply(id, anchor) };
        if self.sessions.has_forgotten((id.client, None)) {
            return unknown("its session has expired");
        }
        let reply = match owner.filter(|it| *it != caller) {
            None => self.recorded_reply(id, anchor),
            Some(other) => self.outcome_seen_by_others(other, id).unwrap_or(ABORTED),
        };
        if reply != ABORTED {
            return reply;
        }
        // The transaction may still come from a user whom the shard has not seen with this id.
        if self.is_root() {
            // The session without an owner counts for all users.
            self.kv.caller = None;
            self.abort_txn(&id_of(id.into()));
        } else {
            self.abort_ticket(&id, anchor);
            if !is_own && !self.is_ticket_aborted(&id, anchor) {
                return unknown(
                    "its ticket names no user, and only root can abort more of its client",
                );
            }
        }
        ABORTED
    }

    /// The outcome of a user's transaction without the results of its steps, if it has one.
    fn outcome_seen_by_others(&self, owner: UserHash, id: CommandId) -> Option<Reply> {
        if self.sessions.has_forgotten((id.client, Some(owner))) {
            return Some(unknown("its session has expired"));
        }
        let mut reply = self.reply_of(owner, &id).map(Reply::without_place);
        let attempt = match reply {
            Some(Reply::CommittedOnce { attempt, .. }) => attempt,
            _ => id.into(),
        };
        let mut decisions = self.intents.decisions_of(attempt);
        let decision =
            decisions.find(|it| it.owner.as_deref().is_none_or(|name| UserHash::of(name) == owner));
        // Such parts would be lost with the anchor's keyspace, and the caller can't resolve them.
        if decision
            .is_some_and(|it| it.intents.iter().any(|part| part.keyspace != it.anchor.keyspace))
        {
            let text = "the transaction is not this user's, so a node will finish it";
            return Some(failed(Code::Overloaded, text));
        }
        match &mut reply {
            Some(
                Reply::Txn { results, .. } | Reply::Intent(IntentReply::Committed { results, .. }),
            ) => results.clear(),
            Some(Reply::CommittedOnce { .. }) => {}
            _ if decision.is_some() => {
                return Some(Reply::Intent(IntentReply::Outcome(Some(CommitRecord::default()))));
            }
            Some(Reply::Failed(failure)) if failure.happened == Happened::No => {
                return Some(ABORTED);
            }
            None
            | Some(Reply::Failed(Failure {
                code: Code::SessionExpired | Code::ReplyForgotten,
                ..
            })) => {}
            Some(_) => return Some(unknown("its id has the reply to a request of another kind")),
        }
        reply
    }

    /// Returns the reply of the caller's transaction if it was or may have been applied; else aborts it.
    fn recorded_reply(&mut self, id: CommandId, anchor: &Bytes) -> Reply {
        let decision = self.outcome(id.into(), anchor);
        match self.admit(&id) {
            Admission::Known(Reply::Failed(failure) | Reply::FailedAt(failure, _))
                if (failure.happened == Happened::No || decision.is_some())
                    && !matches!(Refusal::of(&failure), Some(Refusal::IdReused { .. })) =>
            {
                Reply::Intent(IntentReply::Outcome(decision))
            }
            Admission::New => Reply::Intent(IntentReply::Outcome(decision)),
            Admission::Known(reply) => reply,
        }
    }

    /// Returns the record of a committed transaction. Aborts any other by storing a refusal as the
    /// reply to its id, which a late commit then gets.
    pub(super) fn outcome(&mut self, txn: TxnId, anchor: &Bytes) -> Option<CommitRecord> {
        if let Some(committed) = self.decision(txn, anchor) {
            return Some(CommitRecord { intents: committed.intents.clone(), time: committed.time });
        }
        if !injected_bug!(TombstoneMissing) {
            self.abort_txn(&id_of(txn));
        }
        None
    }
}

/// The transaction's command id, which acknowledges nothing.
fn id_of(TxnId { client, sequence }: TxnId) -> CommandId {
    CommandId { client, sequence, first_unacknowledged: Sequence(1), checksum: None }
}

fn may_not_abort() -> Reply {
    let text = "the transaction has no outcome yet, and only its user or root may abort it";
    failed(Code::PermissionDenied, text)
}

fn unknown(cause: &str) -> Reply {
    failed(Code::SessionExpired, &format!("the outcome of the transaction is unknown: {cause}"))
}

fn failed(code: Code, text: &str) -> Reply {
    Reply::Failed(Failure::new(code, text))
}
