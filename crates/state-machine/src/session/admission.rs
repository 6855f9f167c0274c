//! How the commands of a caller use the sessions that are in memory.

use atoll_api::{CommandId, IntentOp, Op, OwnedOp, Reply, Target, UserHash, stream_home};
use atoll_base::{ClientId, injected_bug};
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

    /// Stores a refusal for the caller's transaction, unless it has a reply.
    pub(crate) fn abort_txn(&mut self, id: &CommandId) {
        let is_new = matches!(self.admit(id), Admission::New);
        let owner = self.session_owner();
        // A node may have found the reply of a user other than the transaction's.
        let session = self.sessions.get(id.client).and_then(|it| it.get(owner));
        if session.is_some_and(|it| it.reply_to_retry(id).is_none()) && (is_new || owner.is_none())
        {
            atoll_base::cov_mark!("a transaction was aborted before its commit came");
            let (limits, next) = (&self.kv.limits, &mut self.kv.state.forgotten_next);
            self.sessions.keep((id.client, owner), |it| it.abort(id, limits), limits, next);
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
        let is_aborted = self.is_ticket_aborted(id, anchor) && !injected_bug!(TicketAbortIgnored);
        if is_aborted {
            self.keep_reply(id, &aborted_reply());
        }
        is_aborted
    }

    /// Aborts a ticket that names no user for all users, if the caller's session has room for it.
    pub(crate) fn abort_ticket(&mut self, id: &CommandId, anchor: &[u8]) {
        let Some(owner) = self.session_owner() else { return };
        let clock = self.kv.state.clock;
        self.sessions.change((id.client, Some(owner)), |session| {
            session.last_used = clock;
            session.add_ticket(id.sequence, anchor);
        });
    }

    pub(crate) fn is_ticket_aborted(&self, id: &CommandId, anchor: &[u8]) -> bool {
        let sessions = self.sessions.get(id.client).map_or(&[][..], |it| &it.0);
        sessions.iter().any(|it| it.has_aborted(id.sequence, anchor))
    }

    /// The users who have written with a client id.
    pub(crate) fn users_of(&self, client: ClientId) -> Vec<UserHash> {
        let sessions = self.sessions.get(client).map_or(&[][..], |it| &it.0);
        sessions.iter().filter(|it| !it.has_only_queries).filter_map(|it| it.owner).collect()
    }

    /// Whether this user has chosen the id for a request that was applied.
    pub(crate) fn has_applied_chosen_id(&self, user: UserHash, id: &CommandId) -> bool {
        let session = self.sessions.get(id.client).and_then(|it| it.get(Some(user)));
        session.is_some_and(|it| it.has_applied_chosen_id(id.sequence))
    }

    /// The reply that a repeat of this user's request would get.
    pub(crate) fn reply_of(&self, user: UserHash, id: &CommandId) -> Option<Reply> {
        self.sessions.get(id.client)?.reply_to_retry(id, Some(user))
    }

    /// Whether the caller is a user with the role `root`.
    pub(crate) fn is_root(&self) -> bool {
        self.kv.caller.as_deref().is_some_and(OwnedOp::is_root)
    }

    pub(crate) fn session_owner(&self) -> Option<UserHash> {
        self.kv.caller.as_deref().filter(|_| self.has_archive()).map(UserHash::of)
    }
}
