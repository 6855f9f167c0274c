//! Resolves the outcome of an indeterminate transaction.
//!
//! The deciding shard keeps its reply under the command id. After an unknown outcome the client
//! retires that client id, so the reply is never acknowledged and stays until the session expires.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use atoll_api::{IntentReply, PartKey, Reply, TxnId};
use atoll_base::{ClientId, Code, Failure, Happened, KeyspaceId, Sequence};
use atoll_client_connection::ids::CommandIdGuard;
use atoll_cluster::txn::{Coordinator, Outcome, outcome_query};
use tokio::time::Instant;

use crate::client::Client;
use crate::rpc::call::Inner;

/// How long a shard keeps the replies of an idle client.
const KEPT_SECONDS: u64 = 3600;

/// Identifies a transaction whose outcome is unknown; see [`Client::txn_outcome`]. It is part of
/// the failure's message, and its text can be stored or passed to another client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnTicket {
    txn: TxnId,
    anchor: PartKey,
    /// Whether the conditions held, where the client evaluated them. The conditions that the shard
    /// saw then only validate the client's reads.
    selected: Option<bool>,
    /// Seconds since 1970. Tickets of older builds have no time.
    issued_at: Option<u64>,
    /// Who has sent the transaction. Since format 6, so such a ticket also has a time.
    user: Option<Arc<str>>,
}

/// The final outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnOutcome {
    /// It was applied.
    Applied {
        /// Whether its conditions held; if not, its else branch was applied.
        succeeded: bool,
    },
    /// It had no effect and never will. It is safe to run it again.
    Aborted,
}

impl TxnTicket {
    /// The ticket in the failure of a transaction that may have happened.
    #[must_use]
    pub fn of(failure: &Failure) -> Option<Self> {
        failure.ticket()?.parse().ok()
    }

    /// The key that locates the deciding shard. A query needs read or write permission for it.
    #[must_use]
    pub fn anchor(&self) -> &PartKey {
        &self.anchor
    }

    pub(crate) fn new(inner: &Inner, txn: TxnId, anchor: &PartKey, selected: Option<bool>) -> Self {
        let user = inner.user_of_txn(anchor);
        let issued_at = Some(wall_seconds());
        Self { txn, anchor: anchor.clone(), selected, issued_at, user }
    }

    /// Appends this ticket to a failure, instead of any other.
    pub(crate) fn attach(&self, mut failure: Failure) -> Failure {
        failure.set_ticket(self);
        failure
    }
}

/// Appends the ticket to an unknown outcome, and retires the id if the outcome calls for that.
pub(crate) fn with_ticket(
    inner: &Inner,
    mut outcome: Outcome,
    id_guard: &CommandIdGuard,
    anchor: &PartKey,
    selected: Option<bool>,
) -> Outcome {
    if outcome.retires_id() {
        id_guard.retire();
        if let Outcome::Failed(failure, _) = &mut outcome {
            let ticket = TxnTicket::new(inner, id_guard.id.into(), anchor, selected);
            failure.set_ticket(ticket);
        }
    }
    outcome
}

/// The failure of a transaction that writes nothing: its outcome does not matter.
pub(crate) fn without_effect(mut failure: Failure) -> Failure {
    failure.remove_ticket();
    failure.with_happened(Happened::No)
}

impl fmt::Display for TxnTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { txn: TxnId { client, sequence }, anchor, selected, issued_at, user } = self;
        let selected = selected.map_or(2, u8::from);
        write!(f, "{:x}-{:x}-{selected}-{:x}-", client.0, sequence.0, anchor.keyspace.0)?;
        f.write_str(&hex::encode(&anchor.key))?;
        issued_at.map_or(Ok(()), |time| write!(f, "-{time:x}"))?;
        user.as_ref().map_or(Ok(()), |user| write!(f, "-{}", hex::encode(&**user)))
    }
}

impl FromStr for TxnTicket {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        parse(text).ok_or_else(|| {
            Failure::new(Code::InvalidArgument, format!("{text:?} is not a transaction ticket"))
        })
    }
}

fn parse(text: &str) -> Option<TxnTicket> {
    let fields: Vec<&str> = text.split('-').collect();
    let [client, sequence, selected, keyspace, key, ref rest @ ..] = fields[..] else {
        return None;
    };
    let number = |digits| u64::from_str_radix(digits, 16).ok();
    let (issued_at, user) = match rest {
        [] => (None, None),
        [time] => (Some(number(time)?), None),
        [time, user] => {
            (Some(number(time)?), Some(String::from_utf8(hex::decode(user).ok()?).ok()?))
        }
        _ => return None,
    };
    Some(TxnTicket {
        txn: TxnId {
            client: ClientId(number(client)?),
            sequence: Sequence(number(sequence).filter(|n| *n > 0)?),
        },
        anchor: PartKey {
            keyspace: KeyspaceId(number(keyspace)?.try_into().ok()?),
            key: hex::decode(key).ok()?.into(),
        },
        selected: match selected {
            "0" => Some(false),
            "1" => Some(true),
            "2" => None,
            _ => return None,
        },
        issued_at,
        user: user.map(Arc::from),
    })
}

fn wall_seconds() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

impl Inner {
    /// Ensures that a committed transaction is applied outside its anchor's keyspace.
    pub(crate) async fn confirm(
        &self,
        txn: TxnId,
        anchor: &PartKey,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut confirmation = Coordinator::confirm(txn, anchor.clone());
        match self.coordinate(&mut confirmation, deadline).await {
            Some(Outcome::Failed(failure, _)) => Err(failure),
            _ => Ok(()),
        }
    }
}

impl Client {
    /// The outcome of a transaction that failed with [`Happened::Maybe`]. It is final: a
    /// transaction that has not been applied yet is aborted. May be called repeatedly and by any
    /// client, until the shard expires the idle session of the transaction's client.
    ///
    /// # Errors
    /// `PermissionDenied` when it has no outcome yet, the ticket names another user, and the caller
    /// is not `root`;
    /// `SessionExpired` when the shard no longer knows; `ReplyForgotten` when it was applied and
    /// its reply was too large to keep; as [`Keyspace::put`](crate::Keyspace::put).
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, TxnTicket};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let txn = client.keyspace("accounts").txn().put("alice", "90").put("bob", "110");
    /// if let Err(failure) = txn.commit().await {
    ///     let ticket = TxnTicket::of(&failure).ok_or(failure)?;
    ///     println!("{:?}", client.txn_outcome(&ticket).await?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn txn_outcome(&self, ticket: &TxnTicket) -> Result<TxnOutcome, Failure> {
        let deadline = self.default_deadline();
        let query = outcome_query(ticket.txn, None, &ticket.anchor);
        // The empty name tells the shard that the ticket need not be the caller's.
        let unknown_user = || self.inner().user_of_txn(&ticket.anchor).map(|_| Arc::from(""));
        let user = ticket.user.clone().or_else(unknown_user);
        let reply = self.inner().query_outcome(query, user, &ticket.anchor, deadline).await;
        let committed = match reply {
            Ok(Some(Reply::CommittedOnce { attempt, .. })) => Some(attempt),
            Ok(Some(Reply::Intent(_))) | Err(Failure { happened: Happened::Yes, .. }) => {
                Some(ticket.txn)
            }
            _ => None,
        };
        if let Some(txn) = committed {
            self.inner().confirm(txn, &ticket.anchor, deadline).await?;
        }
        let held = match reply? {
            // A shard takes a client that it has forgotten long ago for one that it never saw.
            None if ticket
                .issued_at
                .is_some_and(|at| wall_seconds() > at.saturating_add(KEPT_SECONDS)) =>
            {
                let text = format!(
                    "the outcome is unknown: the shard has no reply, and the ticket is older than \
                     the {KEPT_SECONDS} s for which replies are kept"
                );
                return Err(Failure::new(Code::SessionExpired, text));
            }
            None => return Ok(TxnOutcome::Aborted),
            Some(Reply::Intent(IntentReply::Outcome(_))) => true,
            Some(
                Reply::Txn { succeeded, .. }
                | Reply::CommittedOnce { succeeded, .. }
                | Reply::Intent(IntentReply::Committed { succeeded, .. }),
            ) => succeeded,
            Some(_) => {
                let text = format!("ticket {ticket} belongs to a request of another kind");
                return Err(Failure::new(Code::InvalidArgument, text));
            }
        };
        Ok(match ticket.selected {
            Some(_) if !held => TxnOutcome::Aborted,
            selected => TxnOutcome::Applied { succeeded: selected.unwrap_or(held) },
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::{IntentOp, Op};
    use atoll_cluster::RequestBody;

    use super::*;
    use crate::rpc::outcome::name_user;

    #[test]
    fn query_names_the_user_of_its_ticket() {
        let text = "1f-2-1-3-6b-6b2f00aa-617070";
        let ticket: TxnTicket = text.parse().unwrap();
        assert_eq!(ticket.to_string(), text);
        let mut query = outcome_query(ticket.txn, None, &ticket.anchor);
        name_user(&mut query, || ticket.user.clone());
        let named = IntentOp::OutcomeFor { txn: ticket.txn, key: "k".into(), user: "app".into() };
        let RequestBody::Command(command) = query else { panic!("a query is a command") };
        assert_eq!(command.op, Op::Intent(named));
    }

    #[test]
    fn fuzz_ticket() {
        atoll_fuzz::check_text(
            &["1f-2-1-3-6b6579", "1f-2-1-3-6b-6b2f00aa", "1f-2-1-3-6b-6b2f00aa-617070"],
            str::parse::<TxnTicket>,
        );
    }
}
