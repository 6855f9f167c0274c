//! The refusals that a client or a gateway must distinguish from others with the same code.
//!
//! A [`Failure`] has its refusal as a field, [`Failure::reason`], also between processes. So nothing
//! depends on the wording of a message, with one exception: a stored reply has only the code and the
//! text, from which [`recognize`] finds the refusal again. Replicas must also agree on those texts.
//! So the text of a refusal that a shard can store changes only with a new format.
//!
//! A text may contain a user's key or name, which may in turn look like a text. So a refusal is
//! recognized only by its code and its whole text, and only its first name may contain spaces.

use std::fmt;

use atoll_base::{Code, Failure};

use crate::Guard;

/// Declares the refusals. The fields of each must be in the order in which its text has them.
/// The name after an arrow is the refusal's [`cause`]. The name of a variant and the order of its
/// fields are sent, so they must not change.
macro_rules! refusals {
    ($(
        $(#[$doc:meta])*
        $name:ident $({ $($field:ident: $type:ty),* })? = $code:ident, $text:literal
            $(=> $cause:literal)?;
    )*) => {
        /// The reason of a [`Failure`]. Names are given as the text shows them, after any escaping.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        #[allow(missing_docs, reason = "the text of each refusal explains its fields")]
        pub enum Refusal<'a> {
            $($(#[$doc])* $name $({ $($field: $type),* })?,)*
        }

        impl<'a> Refusal<'a> {
            /// Returns the reason of a failure. It is `None` if the call has ended with another code, as
            /// at its deadline.
            #[must_use]
            pub fn of(failure: &'a Failure) -> Option<Self> {
                Self::decode(failure.reason()).filter(|it| it.code_and_template().0 == failure.code)
            }

            fn parse(code: Code, text: &'a str) -> Option<Self> {
                None$(.or_else(|| {
                    let text = (code == Code::$code).then_some(text)?;
                    let types = &[$($(stringify!($type)),*)?];
                    let [$($($field),*)?] = fields($text, types, text)?[..] else { return None };
                    Some(Self::$name $({ $($field: Field::parse($field)?),* })?)
                }))*
            }

            /// Returns what is sent: the name of the variant, and then the values of its fields.
            #[must_use]
            pub fn encode(self) -> Vec<String> {
                match self {
                    $(Self::$name $({ $($field),* })? => {
                        vec![stringify!($name).to_owned() $($(, $field.to_string())*)?]
                    })*
                }
            }

            /// Reverses [`Self::encode`]. It returns `None` for a refusal of a newer build.
            #[must_use]
            pub fn decode(encoded: &'a [String]) -> Option<Self> {
                let (name, values) = encoded.split_first()?;
                match (name.as_str(), values) {
                    $((stringify!($name), [$($($field),*)?]) => {
                        Some(Self::$name $({ $($field: Field::parse($field)?),* })?)
                    })*
                    _ => None,
                }
            }

            fn cause(self) -> Option<&'static str> {
                match self {
                    $(Self::$name { .. } => [$($cause)?].first().copied(),)*
                }
            }

            fn code_and_template(self) -> (Code, &'static str) {
                match self {
                    $(Self::$name { .. } => (Code::$code, $text),)*
                }
            }
        }

        #[cfg(test)]
        const TEMPLATES: &[&str] = &[$($text),*];

        impl fmt::Display for Refusal<'_> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$name $({ $($field),* })? => {
                        write!(f, $text $($(, $field = $field)*)?)
                    })*
                }
            }
        }
    };
}

refusals! {
    /// A put with `ignore_value` or `ignore_lease` found no key.
    KeyNotFound = NotFound, "key not found" => "key_not_found";
    /// A transaction sets a key twice, or sets and deletes it.
    DuplicateKey = InvalidArgument, "duplicate key given in txn request" => "duplicate_key";
    /// An increment would pass its `min` or `max`. The text has no number of the key, because whoever
    /// knows a command's id can get its stored refusal.
    OutOfBounds { key: &'a str, amount: i64, bound: i64 } = PreconditionFailed,
        "increment of key {key} refused: adding {amount} would pass the bound {bound}"
        => "out_of_bounds";
    /// The result of an increment does not fit its type.
    Overflow { key: &'a str, amount: i64 } = PreconditionFailed,
        "increment of key {key} refused: adding {amount} would overflow a signed 64-bit number"
        => "overflow";
    /// An increment has found a value that it can't read.
    NotANumber { key: &'a str } = PreconditionFailed,
        "increment refused: the value of key {key} is not a whole decimal number of 64 bits"
        => "not_a_number";
    /// A request has the command id of an earlier one, and other content.
    IdReused { sequence: u64, client: u64 } = InvalidArgument,
        "request {sequence} of client {client} was sent before with other content: use a new \
         sequence" => "id_reused";
    /// A page of a key's versions would begin with one whose value is lost.
    DamagedVersion { key: &'a str, revision: u64 } = Damaged,
        "the value of key \"{key}\" is damaged at revision {revision}";
    /// The lease does not exist.
    LeaseNotFound { lease: u64 } = NotFound, "requested lease not found: lease {lease}"
        => "lease_not_found";
    /// The lease holds something for which the user has no permission.
    ForeignLease { user: &'a str, action: &'a str, lease: u64, keyspace: &'a str } =
        PermissionDenied,
        "call refused: user {user} has no {action} permission for the keys, locks or streams of \
         lease {lease} in keyspace {keyspace}";
    /// The lease of a request that waited for a lock has ended.
    SessionLost { request: u64, session: u64, lock: &'a str } = NotFound,
        "request {request} of session {session} for lock {lock} lost its session"
        => "lease_not_found";
    /// A guard's lock is not held with its token.
    LockLost { details: &'a str } = PreconditionFailed, "guard refused: lock {details}"
        => "lock_lost";
    /// A write has come to a shard with the guard of another shard's lock. A current client has
    /// missed a split or an upgrade, and divides the write again.
    LockElsewhere { shard: u64 } = Unsupported,
        "guard refused: its lock is not in shard {shard}, so the write needs a library of 0.6.0 or \
         later";
    /// A leaderless keyspace lacks what the request needs.
    Leaderless { lack: &'a str } = Unsupported,
        "{lack}; use a keyspace created with --protocol raft or primary-backup" => "leaderless";
    /// A plain read of a leaderless keyspace would have to pick one of a key's values.
    ConcurrentValues { key: &'a str, keyspace: &'a str } = PreconditionFailed,
        "key \"{key}\" has concurrent values: read all its versions and write one value, or run \
         atoll keyspace conflicts {keyspace} last-writer-wins" => "concurrent_values";

    /// The stream does not exist.
    StreamNotFound { stream: &'a str } = NotFound, "stream {stream} not found"
        => "stream_not_found";
    /// The stream is at its limit of bytes or messages.
    StreamFull { stream: &'a str, count: u64, unit: &'a str, limit: u64 } = Overloaded,
        "stream {stream} is full: {count} {unit}, limit {limit}" => "stream_full";
    /// The stream could make room only by removing a message that a consumer needs.
    StreamBlocked { stream: &'a str, offset: u64 } = Overloaded,
        "stream {stream} is full: more would remove message {offset} before it is acknowledged"
        => "stream_full";
    /// The stream is at its default limit, and consumers lack its oldest message.
    StreamUnread { stream: &'a str, limit: u64, consumers: &'a str } = Overloaded,
        "stream {stream} is full at its default limit of {limit} bytes: choose another limit, or run or delete the consumers that lack its oldest message: {consumers}"
        => "stream_full";
    /// The delivery of an ack or nak has ended.
    MessageLost { offset: u64, stream: &'a str, token: u64 } = PreconditionFailed,
        "message {offset} of {stream} is not held with token {token}" => "message_lost";
    /// An ordinary stream can't be created, because a partitioned stream has its name.
    StreamHasPartitions { stream: &'a str } = AlreadyExists,
        "stream {stream} already exists with partitions";
    /// The stream exists and the consumer does not.
    ConsumerNotFound { stream: &'a str, consumer: &'a str } = NotFound,
        "stream {stream} has no consumer {consumer}";
    /// The stream can't have another consumer.
    TooManyConsumers { stream: &'a str, limit: u64 } = Overloaded,
        "stream {stream} has {limit} consumers, which is the limit";
    /// A message's header `Nats-Expected-Stream` names another stream than its subject feeds.
    OtherStreamExpected = PreconditionFailed, "expected stream does not match";

    /// A new user has no name.
    UserNameEmpty = InvalidArgument, "user name is empty";
    /// A new user has the name of another.
    UserExists { user: &'a str } = AlreadyExists, "user name already exists: {user}";
    /// The user does not exist.
    UserNotFound { user: &'a str } = NotFound, "user name not found: {user}";
    /// A new role has no name.
    RoleNameEmpty = InvalidArgument, "role name is empty";
    /// A new role has the name of another.
    RoleExists { role: &'a str } = AlreadyExists, "role name already exists: {role}";
    /// The role does not exist.
    RoleNotFound { role: &'a str } = NotFound, "role name not found: {role}";
    /// The user does not have the role that is revoked.
    RoleNotGranted { role: &'a str } = NotFound, "role is not granted to the user: {role}";
    /// The role does not have the permission that is revoked.
    PermissionNotGranted { role: &'a str } = NotFound,
        "permission is not granted to the role: {role}";
    /// Users can't be enabled without the user `root`.
    NoRootUser = PreconditionFailed,
        "root user does not exist: run atoll user add root --role root";
    /// Users can't be enabled unless the user `root` has the role `root`.
    NoRootRole = PreconditionFailed,
        "root user does not have root role: run atoll user grant root root";
    /// The change would leave the cluster without an administrator.
    RootRequired = PreconditionFailed,
        "invalid auth management: user root keeps the role root while users are enabled";
    /// A permission is for one of Atoll's own keyspaces.
    ReservedKeyspace { keyspace: &'a str } = InvalidArgument,
        "invalid auth management: keyspace {keyspace} is reserved for the role root";
    /// A permission is for no key.
    EmptyPermission = InvalidArgument, "invalid auth management: the range is empty";
    /// An import of users and roles has other records.
    InvalidImport { valid: u64, given: u64 } = InvalidArgument,
        "invalid auth management: only {valid} of {given} records are users or roles";
    /// A login was tried while users are not enabled.
    AuthNotEnabled = PreconditionFailed, "authentication is not enabled";
    /// The name or the password of a login is wrong.
    LoginFailed = Unauthenticated, "authentication failed, invalid user ID or password"
        => "login_failed";
    /// A client without a certificate called a node with TLS and without users.
    CertificateRequired = Unauthenticated,
        "call refused: users are not enabled, so a client certificate is required (tls.crt and \
         tls.key in --tls-dir)";
    /// The caller has to log in again.
    InvalidToken { cause: &'a str } = Unauthenticated, "invalid auth token: {cause}"
        => "invalid_token";

    /// A write would add data to a keyspace that has reached its byte quota.
    ByteQuota { keyspace: &'a str, bytes: u64, limit: u64 } = DiskFull,
        "keyspace {keyspace} is over its byte quota: it has {bytes} bytes, limit {limit}"
        => "byte_quota";
    /// A keyspace has too much history, which a reader keeps from being compacted.
    HistoryQuota { keyspace: &'a str, limit: u64, bytes: u64 } = DiskFull,
        "keyspace {keyspace} is over its byte quota of {limit}: it has {bytes} bytes of history, \
         which an export, snapshot or backup still reads" => "byte_quota";
    /// A keyspace gets more requests than its rate quota allows.
    RateQuota { keyspace: &'a str, rate: u64, limit: u64 } = Overloaded,
        "keyspace {keyspace} is over its rate quota: it gets {rate} requests per second, limit \
         {limit}" => "rate_quota";
    /// A heavy writer has waited too long for its turn, because a replica's engine lags behind.
    WritesSlowed { node: u64 } = Overloaded,
        "writes are slowed down, because the engine of node {node} lags behind them";
    /// A user has as many leases in a shard as one user may have.
    LeaseShare { user: &'a str, count: u64, shard: u64, limit: u64 } = Overloaded,
        "user {user} has {count} leases in shard {shard}, limit for this user {limit}";
    /// A range of etcd's API is too large for one response.
    RangeTooLarge { limit: u64 } = Overloaded,
        "the range holds over {limit} bytes, paginate with a limit in key order";
    /// A new partitioned stream would give a user more shards than one user may have.
    ShardShare { user: &'a str, count: u64, limit: u64 } = PreconditionFailed,
        "user {user} would have {count} partitions, limit for this user {limit}";
    /// A user has its share of a node's watches. The details name the user and its count.
    WatchShare { details: &'a str } = Overloaded,
        "watch refused: {details} on this node, which is the share of one user";
    /// The same for a watch that counts several times.
    LongWatchShare { details: &'a str, weight: u64 } = Overloaded,
        "watch refused: {details} on this node, which is the share of one user; this watch of long \
         keys counts as {weight}";
    /// A user has its share of a node's waiting calls.
    WaitShare { details: &'a str } = Overloaded,
        "call refused: {details} on this node, which is the share of one user";
}

impl Refusal<'_> {
    /// The text before the first colon. For users, roles and logins, this is etcd's text.
    #[must_use]
    pub fn heading(self) -> &'static str {
        let (_, template) = self.code_and_template();
        template.split_once(':').map_or(template, |(heading, _)| heading)
    }
}

impl From<Refusal<'_>> for Failure {
    fn from(refusal: Refusal<'_>) -> Self {
        Self::new(refusal.code_and_template().0, refusal.to_string()).with_reason(refusal.encode())
    }
}

/// The refusal of a guard whose lock is not held with its token. `known` says how the shard knows.
#[must_use]
pub fn lock_lost(guard: &Guard, known: &str) -> Failure {
    let details = &format!("{}, token {} given, {known}", guard.lock.escape_ascii(), guard.token);
    Refusal::LockLost { details }.into()
}

/// Whether a shard has refused a write because the lock of a guard is not its own.
#[must_use]
pub fn is_lock_elsewhere(failure: &Failure) -> bool {
    matches!(Refusal::of(failure), Some(Refusal::LockElsewhere { .. }))
}

/// Returns the refusal that has led to a failure, whatever its code has become since.
fn underlying(failure: &Failure) -> Option<Refusal<'_>> {
    Refusal::decode(failure.reason())
}

/// Gives a failure that was stored with only its code and its text its reason again.
#[must_use]
pub fn recognize(failure: Failure) -> Failure {
    let found = Refusal::parse(failure.code, &failure.message).filter(|it| !is_ambiguous(*it));
    let reason = found.map(Refusal::encode).unwrap_or_default();
    failure.with_reason(reason)
}

/// As [`recognize`], for a step of a transaction. No step needs a consumer or a schedule, so its
/// text is never ambiguous.
pub(crate) fn recognize_in_step(failure: Failure) -> Failure {
    let reason = Refusal::parse(failure.code, &failure.message).map(Refusal::encode);
    failure.with_reason(reason.unwrap_or_default())
}

/// Returns the keyspace whose quota has caused a failure.
#[must_use]
pub fn keyspace_over_quota(failure: &Failure) -> Option<&str> {
    match underlying(failure)? {
        Refusal::ByteQuota { keyspace, .. }
        | Refusal::HistoryQuota { keyspace, .. }
        | Refusal::RateQuota { keyspace, .. } => Some(keyspace),
        _ => None,
    }
}

/// Whether a node has refused a watch or a waiting call because its user has its share.
#[must_use]
pub fn is_beyond_share(failure: &Failure) -> bool {
    use Refusal::{LongWatchShare, WaitShare, WatchShare};
    failure.code == Code::Overloaded
        && matches!(
            underlying(failure),
            Some(WatchShare { .. } | LongWatchShare { .. } | WaitShare { .. })
        )
}

/// Whether the text is also that of a missing consumer or schedule, in a stream of a shorter name.
fn is_ambiguous(refusal: Refusal<'_>) -> bool {
    match refusal {
        Refusal::StreamNotFound { stream } => {
            stream.contains(" has no consumer") || stream.contains(" has no schedule")
        }
        Refusal::ConsumerNotFound { stream, .. } => stream.contains(" has no schedule"),
        _ => false,
    }
}

/// Returns the name under which the gRPC API reports the reason of a failure, if it has one.
#[must_use]
pub fn cause(failure: &Failure) -> Option<&'static str> {
    underlying(failure)?.cause()
}

/// Returns the values that the placeholders of `template` have in `text`.
fn fields<'a>(mut template: &str, types: &[&str], mut text: &'a str) -> Option<Vec<&'a str>> {
    let mut values = Vec::new();
    let numbers = types.iter().take_while(|it| **it == "u64").count();
    for _ in 0..numbers {
        let (before, placeholder) = template.split_once('{')?;
        let rest = text.strip_prefix(before)?;
        text = rest.trim_start_matches(|it: char| it.is_ascii_digit());
        template = placeholder.split_once('}')?.1;
        values.push(&rest[..rest.len() - text.len()]);
    }
    // The rest is read from the end, because the first name may contain any part of the template.
    while let Some((before, placeholder)) = template.rsplit_once('{') {
        text = text.strip_suffix(placeholder.split_once('}')?.1)?;
        let start = match before.contains('{') {
            true => text.rfind(' ')? + 1,
            false => text.starts_with(before).then_some(before.len())?,
        };
        values.insert(numbers, &text[start..]);
        (template, text) = (before, &text[..start]);
    }
    (text == template).then_some(values)
}

/// The type of a refusal's field.
trait Field<'a>: Sized {
    fn parse(text: &'a str) -> Option<Self>;
}

impl<'a> Field<'a> for &'a str {
    fn parse(text: &'a str) -> Option<Self> {
        Some(text)
    }
}

impl Field<'_> for u64 {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Field<'_> for i64 {
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

#[cfg(test)]
mod tests;
