//! Asks a shard for the recorded reply to a command whose response is missing.

use std::sync::Arc;

use atoll_api::{Command, IntentOp, Op, OwnedOp, PartKey, Reply, TxnId};
use atoll_base::{Failure, KeyspaceId};
use atoll_client_connection::link::Connector as _;
use atoll_client_connection::observer::user_of_commands;
use atoll_cluster::RequestBody;
use atoll_cluster::txn::{outcome_query, recorded_reply};
use tokio::time::Instant;

use super::call::{Inner, Where};

impl Inner {
    /// The user of this client or of the gateway's current call, if the anchor's shard records users.
    /// A client with only a certificate does not know its user, since a proxy may present another one.
    pub(crate) fn user_of_txn(&self, anchor: &PartKey) -> Option<Arc<str>> {
        let user: Arc<str> = match user_of_commands() {
            Some(user) => OwnedOp::name_of(&user).into(),
            None => self.links.credentials().user()?.into(),
        };
        let is_recorded = !user.is_empty() && anchor.keyspace != KeyspaceId::SYSTEM;
        is_recorded.then_some(user)
    }

    /// Returns the recorded reply to a transaction's deciding command. If there is none, aborts the
    /// transaction and returns `None`.
    pub(crate) async fn recorded_reply(
        &self,
        txn: TxnId,
        anchor: &PartKey,
        deadline: Instant,
    ) -> Result<Option<Reply>, Failure> {
        let query = outcome_query(txn, None, anchor);
        self.query_outcome(query, self.user_of_txn(anchor), anchor, deadline).await
    }

    pub(crate) async fn query_outcome(
        &self,
        mut query: RequestBody,
        user: Option<Arc<str>>,
        anchor: &PartKey,
        deadline: Instant,
    ) -> Result<Option<Reply>, Failure> {
        name_user(&mut query, || user);
        let response = self.read(Where::Part(anchor), query, deadline).await;
        recorded_reply(response.map(|(_, body)| body))
    }
}

/// Makes an [`outcome_query`] say whose transaction it means. One with a checksum always means that
/// of its sender. Other requests stay as they are.
pub(crate) fn name_user(body: &mut RequestBody, user: impl FnOnce() -> Option<Arc<str>>) {
    if let RequestBody::Command(Command { id: Some(id), op: Op::Intent(op) }) = body
        && id.checksum.is_none()
        && let IntentOp::Outcome { txn, key } = &*op
        && let Some(user) = user()
    {
        *op = IntentOp::OutcomeFor { txn: *txn, key: key.clone(), user };
    }
}
