//! How the commands of a caller use the sessions that are in memory.

use atoll_api::{CommandId, IntentOp, Op, OwnedOp, Reply, Target, UserHash, stream_home};
use atoll_base::{ClientId, Code, Failure};
use bytes::Bytes;

use super::Admission;
use super::replies::aborted_reply;
use crate::apply::ApplyBatch;

impl ApplyBatch<'_> {
    /// Checks whether a command is a retry. Creates the session of a new client.
    pub(crate) fn admit(&mut self, id: &CommandId) -> Admission {
        let (user, state) = (self.session_owner(), &mut self.kv.state);
        self.sessions.admit(id, user, state.clock, &self.kv.limits, &mut state.forgotten_next)
    }

    /// Stores the reply to a command that was admitted as new.
    pub(crate) fn keep_reply(&mut self, id: &CommandId, reply: &Reply) {
        let (session, limits) = ((id.client, self.session_owner()), &self.kv.limits);
        let next = &mut self.kv.state.forgotten_next;
        self.sessions.keep(session, |it| it.keep(id, reply, limits), limits, next);
    }

    /// Stores a refusal for a transaction, unless it has a reply. With the key of a ticket, the
    /// refusal holds for other users too (SESSION-8).
    pub(crate) fn abort_txn(&mut self, id: &CommandId, anchor: Option<&[u8]>) {
        let is_new = matches!(self.admit(id), Admission::New);
        let mut owner = self.session_owner();
        if is_new && anchor.is_some() && self.is_root() {
            owner = None;
            self.sessions.change((id.client, None), |it| it.last_used = self.kv.state.clock);
        }
        // A node may have found the reply of a user other than the transaction's.
        let session = self.sessions.get(id.client).and_then(|it| it.get(owner));
        if session.is_some_and(|it| it.reply_to_retry(id).is_none()) && (is_new || owner.is_none())
        {
            atoll_base::cov_mark!("a transaction was aborted before its commit came");
            let (limits, next) = (&self.kv.limits, &mut self.kv.state.forgotten_next);
            self.sessions.keep((id.client, owner), |it| it.abort(id, anchor, limits), limits, next);
        }
    }

    /// Refuses a new command that another user has aborted by its ticket (SESSION-8).
    pub(crate) fn refuse_if_aborted(&mut self, id: &CommandId, op: &Op) -> Option<Reply> {
        self.kv.caller.as_ref()?;
        self.sessions.get(id.client).filter(|it| it.0.len() > 1)?;
        let anchor = match (op, op.describe().target) {
            (Op::Intent(IntentOp::Commit { anchor, .. }), _) => &anchor.key,
            (_, Target::Txn(txn)) => txn.first_key()?,
            _ => return None,
        };
        // If the first step is on a stream, the ticket has the key that locates the stream.
        (self.adopt_abort(id, anchor) || self.adopt_abort(id, &stream_home(anchor)))
            .then(aborted_reply)
    }

    /// Whether another user has aborted a new transaction. Its own session then keeps the refusal too.
    pub(crate) fn adopt_abort(&mut self, id: &CommandId, anchor: &Bytes) -> bool {
        let sessions = self.sessions.get(id.client).map_or(&[][..], |it| &it.0);
        let is_aborted = sessions.iter().any(|it| it.has_aborted(id.sequence, anchor));
        if is_aborted {
            self.keep_reply(id, &aborted_reply());
        }
        is_aborted
    }

    /// The reply to a query by ticket, if another user's transaction was or may have been applied
    /// under that id. Only `root` learns the outcome.
    pub(crate) fn outcome_of_other_user(&self, id: &CommandId, anchor: &[u8]) -> Option<Reply> {
        // A ticket has no checksum.
        let user = self.session_owner().filter(|_| id.checksum.is_none())?;
        let (sessions, is_foreign) =
            (self.sessions.get(id.client), self.may_be_of_other_user(id.client));
        if sessions.and_then(|it| it.get(Some(user))).is_some_and(|own| {
            own.has_aborted(id.sequence, anchor)
                || (!is_foreign && own.reply_to_retry(id).is_some())
        }) {
            return None;
        }
        let mut outcomes = sessions.into_iter().flat_map(|it| it.outcomes(id));
        let text = match (outcomes.next(), outcomes.next()) {
            (Some(reply), None) if is_foreign && self.is_root() => return Some(reply),
            (Some(_), _) => "another user has used its id",
            (None, _) if is_foreign && self.sessions.has_forgotten((id.client, None)) => {
                "its session has expired"
            }
            (None, _) => return None,
        };
        let text = format!("the outcome of the transaction is unknown: {text}");
        Some(Reply::Failed(Failure::new(Code::SessionExpired, text)))
    }

    /// Whether the caller is a user who has not written with this client id.
    pub(crate) fn may_be_of_other_user(&self, client: ClientId) -> bool {
        let user = self.session_owner();
        let own = self.sessions.get(client).and_then(|it| it.get(user));
        user.is_some() && own.is_none_or(|it| it.has_only_queries)
    }

    /// Whether the caller is a user with the role `root`.
    pub(crate) fn is_root(&self) -> bool {
        self.kv.caller.as_deref().is_some_and(OwnedOp::is_root)
    }

    pub(super) fn session_owner(&self) -> Option<UserHash> {
        self.kv.caller.as_deref().filter(|_| self.has_archive()).map(UserHash::of)
    }
}
