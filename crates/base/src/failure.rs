//! The client-visible error: whether the operation took effect, when to retry, and on which node.
//!
//! Every error that reaches a client is a [`Failure`]. Gateways translate it into gRPC statuses and
//! etcd's error strings.

use std::fmt;
use std::time::Duration;

use crate::id::NodeId;

/// Whether the failed operation took effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Happened {
    /// It had no effect and never will.
    No,
    /// It may have taken effect, or still may. Retry with the same idempotency key to find out.
    Maybe,
    /// It took effect, but the response is unavailable.
    Yes,
}

/// Whether and when to retry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Retry {
    /// At once, perhaps at another node.
    Now,
    /// After at least this delay.
    After(Duration),
    /// The same request will be refused again.
    Never,
}

macro_rules! codes {
    ($(
        $(#[$doc:meta])*
        $name:ident = $n:literal, $text:literal, $happened:ident, $retry:expr;
    )*) => {
        /// A stable code. Numbers and names are part of the API: never reuse one.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
        #[repr(u16)]
        pub enum Code { $($(#[$doc])* $name = $n,)* }

        impl Code {
            /// Every code.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The code's name as clients see it.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The code with this number, if there is one.
            #[must_use]
            pub fn from_u16(n: u16) -> Option<Self> {
                match n { $($n => Some(Self::$name),)* _ => None }
            }

            fn defaults(self) -> (Happened, Retry) {
                match self { $(Self::$name => (Happened::$happened, $retry),)* }
            }
        }
    };
}

/// Roughly how long a cross-shard transaction holds its locks.
const BRIEFLY: Retry = Retry::After(Duration::from_millis(2));
const SOON: Retry = Retry::After(Duration::from_millis(20));
const LATER: Retry = Retry::After(Duration::from_millis(500));

codes! {
    /// The request is malformed.
    InvalidArgument = 1, "invalid_argument", No, Retry::Never;
    /// A key, value, batch or frame is over its limit.
    TooLarge = 2, "too_large", No, Retry::Never;
    /// The keyspace, lease or other named thing does not exist.
    NotFound = 3, "not_found", No, Retry::Never;
    /// The named thing exists already.
    AlreadyExists = 4, "already_exists", No, Retry::Never;
    /// A guard or precondition does not hold.
    PreconditionFailed = 5, "precondition_failed", No, Retry::Never;
    /// The requested revision has been compacted.
    Compacted = 6, "compacted", No, Retry::Never;
    /// The requested revision does not exist yet.
    FutureRevision = 7, "future_revision", No, Retry::Never;
    /// The shard no longer has the deduplication record for this idempotency key.
    SessionExpired = 8, "session_expired", Maybe, Retry::Never;
    /// The operation is not offered by this keyspace's protocol.
    Unsupported = 9, "unsupported", No, Retry::Never;
    /// The caller has no valid token or certificate, or its password is wrong.
    Unauthenticated = 10, "unauthenticated", No, Retry::Never;
    /// The user lacks a permission or a role.
    PermissionDenied = 11, "permission_denied", No, Retry::Never;
    /// This replica is not the shard's leader; the error may include a leader hint.
    NotLeader = 20, "not_leader", No, Retry::Now;
    /// The request's epoch is not the shard's, or the key is not in its range: fetch the shard map.
    StaleEpoch = 21, "stale_epoch", No, Retry::Now;
    /// The shard has no leader that this node knows of.
    NoLeader = 22, "no_leader", No, SOON;
    /// A queue, window or rate limit is full.
    Overloaded = 23, "overloaded", No, SOON;
    /// The disk is full: writes are refused, reads are served.
    DiskFull = 24, "disk_full", No, LATER;
    /// The replica is quarantined: its data failed a check.
    Damaged = 25, "damaged", No, LATER;
    /// The node is starting or stopping.
    ShuttingDown = 26, "shutting_down", No, SOON;
    /// There is no connection to the node; the request was not sent.
    Unreachable = 27, "unreachable", No, SOON;
    /// A key is locked by a transaction that is being committed.
    Conflict = 28, "conflict", No, BRIEFLY;
    /// Accepted, but leadership or the connection was lost before the outcome was known.
    Indeterminate = 40, "indeterminate", Maybe, Retry::Now;
    /// The deadline passed before the outcome was known.
    DeadlineExceeded = 41, "deadline_exceeded", Maybe, Retry::Now;
    /// Applied, but the reply is no longer kept.
    ReplyForgotten = 42, "reply_forgotten", Yes, Retry::Never;
    /// A defect in Atoll. The message says where.
    Internal = 60, "internal", Maybe, Retry::Never;
}

/// The text before a transaction's ticket in a message.
const TICKET_MARKER: &str = "; outcome unknown, ticket ";

/// An error as clients see it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The kind of error, stable across versions.
    pub code: Code,
    /// Whether the operation took effect.
    pub happened: Happened,
    /// Whether and when to retry.
    pub retry: Retry,
    /// The node to try next, if known.
    pub leader: Option<NodeId>,
    /// For people: lower case, with ids, both values and the limit, no final dot.
    pub message: String,
    /// Boxed, because few failures have them, and every `Result` has room for a failure.
    details: Option<Box<Details>>,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Details {
    reason: Vec<String>,
    ticket: Option<String>,
}

impl Failure {
    /// A failure with the code's default `happened` and `retry`.
    #[must_use]
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        let (happened, retry) = code.defaults();
        Self { code, happened, retry, leader: None, message: message.into(), details: None }
    }

    /// Sets the leader hint.
    #[must_use]
    pub fn with_leader(mut self, leader: Option<NodeId>) -> Self {
        self.leader = leader;
        self
    }

    /// Overrides whether the operation took effect.
    #[must_use]
    pub fn with_happened(mut self, happened: Happened) -> Self {
        self.happened = happened;
        self
    }

    /// Overrides whether and when to retry.
    #[must_use]
    pub fn with_retry(mut self, retry: Retry) -> Self {
        self.retry = retry;
        self
    }

    /// Replaces the message. The reason and the ticket stay.
    #[must_use]
    pub fn with_message(mut self, message: impl Into<String>) -> Self {
        self.message = message.into();
        self
    }
}

// These are hidden because programs use `Refusal::of` and `TxnTicket::of`.
#[doc(hidden)]
impl Failure {
    /// The name of a refusal and then its values, or nothing. It stays when a caller reports the
    /// failure with another code or message.
    #[must_use]
    pub fn reason(&self) -> &[String] {
        self.details.as_ref().map_or(&[], |it| &it.reason)
    }

    /// Replaces the [`Self::reason`].
    #[must_use]
    pub fn with_reason(mut self, reason: Vec<String>) -> Self {
        self.change_details(|it| it.reason = reason);
        self
    }

    /// The ticket of a transaction whose outcome is unknown.
    #[must_use]
    pub fn ticket(&self) -> Option<&str> {
        self.details.as_ref()?.ticket.as_deref().filter(|_| self.happened == Happened::Maybe)
    }

    /// Makes the outcome unknown, and replaces the ticket. The message gets it too, for people.
    pub fn set_ticket(&mut self, ticket: impl fmt::Display) {
        self.remove_ticket();
        self.happened = Happened::Maybe;
        let shown = format!("{TICKET_MARKER}{ticket}");
        // The message of another process has it already.
        if !self.message.ends_with(&shown) {
            self.message += &shown;
        }
        self.change_details(|it| it.ticket = Some(ticket.to_string()));
    }

    /// Removes the ticket, also from the message.
    pub fn remove_ticket(&mut self) {
        if let Some(ticket) = self.details.as_ref().and_then(|it| it.ticket.as_ref()) {
            self.message = self.message.replace(&format!("{TICKET_MARKER}{ticket}"), "");
            self.change_details(|it| it.ticket = None);
        }
    }

    /// Keeps no empty details, so that equal failures compare as equal.
    fn change_details(&mut self, change: impl FnOnce(&mut Details)) {
        let mut details = self.details.take().map(|it| *it).unwrap_or_default();
        change(&mut details);
        self.details = (details != Details::default()).then(|| Box::new(details));
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let happened = match self.happened {
            Happened::No => "no",
            Happened::Maybe => "maybe",
            Happened::Yes => "yes",
        };
        write!(f, "{} (code {}; happened: {happened}; retry: ", self.message, self.code.name())?;
        match self.retry {
            Retry::Now => write!(f, "now")?,
            Retry::After(d) => write!(f, "after {} ms", d.as_millis())?,
            Retry::Never => write!(f, "never")?,
        }
        match self.leader {
            Some(node) => write!(f, "; ask node {node})"),
            None => write!(f, ")"),
        }
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_have_stable_numbers_and_unique_names() {
        let mut names: Vec<&str> = Code::ALL.iter().map(|c| c.name()).collect();
        for code in Code::ALL {
            assert_eq!(Code::from_u16(*code as u16), Some(*code));
        }
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Code::ALL.len());
    }

    #[test]
    fn ticket_is_a_field_that_the_message_shows() {
        let text = "key a; outcome unknown, ticket 1-1 is locked";
        let original = Failure::new(Code::Indeterminate, text);
        assert_eq!(original.ticket(), None);
        let mut failure = original.clone();
        failure.set_ticket("2-2");
        failure.set_ticket("3-3");
        assert_eq!(failure.message, format!("{text}; outcome unknown, ticket 3-3"));
        assert_eq!(failure.clone().with_message("other").ticket(), Some("3-3"));
        assert_eq!(failure.clone().with_happened(Happened::No).ticket(), None);
        failure.remove_ticket();
        assert_eq!(failure, original);
    }

    #[test]
    fn failure_displays_outcome_retry_and_leader() {
        let f =
            Failure::new(Code::NotLeader, "shard 7 is led elsewhere").with_leader(Some(NodeId(2)));
        assert_eq!(
            f.to_string(),
            "shard 7 is led elsewhere (code not_leader; happened: no; retry: now; ask node 2)"
        );
    }
}
