use atoll_base::Code::*;

use super::Refusal::*;
use super::*;

/// Every refusal with the code and text that the releases have. `name` is its first name, which is
/// `NAME` in the text.
fn released(name: &str) -> Vec<(Refusal<'_>, Code, &'static str)> {
    vec![
        (KeyNotFound, NotFound, "key not found"),
        (DuplicateKey, InvalidArgument, "duplicate key given in txn request"),
        (
            OutOfBounds { key: "a b", amount: 4, bound: 2 },
            PreconditionFailed,
            "increment of key a b refused: adding 4 would pass the bound 2",
        ),
        (
            Overflow { key: "a", amount: 4 },
            PreconditionFailed,
            "increment of key a refused: adding 4 would overflow a signed 64-bit number",
        ),
        (
            NotANumber { key: "a" },
            PreconditionFailed,
            "increment refused: the value of key a is not a whole decimal number of 64 bits",
        ),
        (
            IdReused { sequence: 4, client: 7 },
            InvalidArgument,
            "request 4 of client 7 was sent before with other content: use a new sequence",
        ),
        (
            DamagedVersion { key: "a b", revision: 7 },
            Damaged,
            "the value of key \"a b\" is damaged at revision 7",
        ),
        (LeaseNotFound { lease: 7 }, NotFound, "requested lease not found: lease 7"),
        (
            ForeignLease { user: name, action: "write", lease: 7, keyspace: "app" },
            PermissionDenied,
            "call refused: user NAME has no write permission for the keys, locks or streams of \
             lease 7 in keyspace app",
        ),
        (
            SessionLost { request: 1, session: 7, lock: name },
            NotFound,
            "request 1 of session 7 for lock NAME lost its session",
        ),
        (LockLost { details: name }, PreconditionFailed, "guard refused: lock NAME"),
        (
            LockElsewhere { shard: 3 },
            Unsupported,
            "guard refused: its lock is not in shard 3, so the write needs a library of 0.6.0 or \
             later",
        ),
        (
            Leaderless { lack: name },
            Unsupported,
            "NAME; use a keyspace created with --protocol raft or primary-backup",
        ),
        (
            ConcurrentValues { key: name, keyspace: "carts" },
            PreconditionFailed,
            "key \"NAME\" has concurrent values: read all its versions and write one value, or run \
             atoll keyspace conflicts carts last-writer-wins",
        ),
    ]
    .into_iter()
    .chain(released_about_streams(name))
    .chain(released_about_users(name))
    .chain(released_about_quotas(name))
    .collect()
}

fn released_about_streams(name: &str) -> Vec<(Refusal<'_>, Code, &'static str)> {
    vec![
        (StreamNotFound { stream: name }, NotFound, "stream NAME not found"),
        (
            StreamFull { stream: name, count: 4, unit: "messages", limit: 5 },
            Overloaded,
            "stream NAME is full: 4 messages, limit 5",
        ),
        (
            StreamBlocked { stream: name, offset: 3 },
            Overloaded,
            "stream NAME is full: more would remove message 3 before it is acknowledged",
        ),
        (
            StreamUnread { stream: name, limit: 5, consumers: "a,b" },
            Overloaded,
            "stream NAME is full at its default limit of 5 bytes: choose another limit, or run or \
             delete the consumers that lack its oldest message: a,b",
        ),
        (
            MessageLost { offset: 3, stream: name, token: 9 },
            PreconditionFailed,
            "message 3 of NAME is not held with token 9",
        ),
        (
            StreamHasPartitions { stream: name },
            AlreadyExists,
            "stream NAME already exists with partitions",
        ),
        (
            ConsumerNotFound { stream: name, consumer: "mail" },
            NotFound,
            "stream NAME has no consumer mail",
        ),
        (
            TooManyConsumers { stream: name, limit: 64 },
            Overloaded,
            "stream NAME has 64 consumers, which is the limit",
        ),
        (OtherStreamExpected, PreconditionFailed, "expected stream does not match"),
    ]
}

fn released_about_users(name: &str) -> Vec<(Refusal<'_>, Code, &'static str)> {
    vec![
        (UserNameEmpty, InvalidArgument, "user name is empty"),
        (UserExists { user: name }, AlreadyExists, "user name already exists: NAME"),
        (UserNotFound { user: name }, NotFound, "user name not found: NAME"),
        (RoleNameEmpty, InvalidArgument, "role name is empty"),
        (RoleExists { role: name }, AlreadyExists, "role name already exists: NAME"),
        (RoleNotFound { role: name }, NotFound, "role name not found: NAME"),
        (RoleNotGranted { role: name }, NotFound, "role is not granted to the user: NAME"),
        (
            PermissionNotGranted { role: name },
            NotFound,
            "permission is not granted to the role: NAME",
        ),
        (
            NoRootUser,
            PreconditionFailed,
            "root user does not exist: run atoll user add root --role root",
        ),
        (
            NoRootRole,
            PreconditionFailed,
            "root user does not have root role: run atoll user grant root root",
        ),
        (
            RootRequired,
            PreconditionFailed,
            "invalid auth management: user root keeps the role root while users are enabled",
        ),
        (
            ReservedKeyspace { keyspace: name },
            InvalidArgument,
            "invalid auth management: keyspace NAME is reserved for the role root",
        ),
        (EmptyPermission, InvalidArgument, "invalid auth management: the range is empty"),
        (
            InvalidImport { valid: 1, given: 2 },
            InvalidArgument,
            "invalid auth management: only 1 of 2 records are users or roles",
        ),
        (AuthNotEnabled, PreconditionFailed, "authentication is not enabled"),
        (LoginFailed, Unauthenticated, "authentication failed, invalid user ID or password"),
        (
            CertificateRequired,
            Unauthenticated,
            "call refused: users are not enabled, so a client certificate is required (tls.crt and \
             tls.key in --tls-dir)",
        ),
        (InvalidToken { cause: name }, Unauthenticated, "invalid auth token: NAME"),
    ]
}

fn released_about_quotas(name: &str) -> Vec<(Refusal<'_>, Code, &'static str)> {
    vec![
        (
            ByteQuota { keyspace: name, bytes: 9, limit: 8 },
            DiskFull,
            "keyspace NAME is over its byte quota: it has 9 bytes, limit 8",
        ),
        (
            HistoryQuota { keyspace: name, limit: 8, bytes: 9 },
            DiskFull,
            "keyspace NAME is over its byte quota of 8: it has 9 bytes of history, which an \
             export, snapshot or backup still reads",
        ),
        (
            RateQuota { keyspace: name, rate: 9, limit: 8 },
            Overloaded,
            "keyspace NAME is over its rate quota: it gets 9 requests per second, limit 8",
        ),
        (
            WritesSlowed { node: 3 },
            Overloaded,
            "writes are slowed down, because the engine of node 3 lags behind them",
        ),
        (
            LeaseShare { user: name, count: 9, shard: 2, limit: 8 },
            Overloaded,
            "user NAME has 9 leases in shard 2, limit for this user 8",
        ),
        (
            RangeTooLarge { limit: 8 },
            Overloaded,
            "the range holds over 8 bytes, paginate with a limit in key order",
        ),
        (
            ShardShare { user: name, count: 9, limit: 8 },
            PreconditionFailed,
            "user NAME would have 9 partitions, limit for this user 8",
        ),
        (
            WatchShare { details: name },
            Overloaded,
            "watch refused: NAME on this node, which is the share of one user",
        ),
        (
            LongWatchShare { details: name, weight: 39 },
            Overloaded,
            "watch refused: NAME on this node, which is the share of one user; this watch of long \
             keys counts as 39",
        ),
        (
            WaitShare { details: name },
            Overloaded,
            "call refused: NAME on this node, which is the share of one user",
        ),
    ]
}

#[test]
fn every_refusal_has_its_released_text_and_is_recognized_with_any_name() {
    let texts = released("").into_iter().map(|(_, _, text)| text);
    for name in texts.chain(["orders", "", " ", "{user}", "a: b", "größe"]) {
        for (refusal, code, text) in released(name) {
            let (failure, text) = (Failure::from(refusal), text.replace("NAME", name));
            assert_eq!((failure.code, &failure.message), (code, &text));
            assert_eq!(Refusal::of(&failure), Some(refusal));
            let has_twin = matches!(refusal, StreamNotFound { .. }) && name.contains("no consumer");
            assert_eq!(
                Refusal::of(&recognize(Failure::new(code, &text))),
                (!has_twin).then_some(refusal)
            );
            assert_eq!(Refusal::of(&recognize(Failure::new(Internal, text))), None);
        }
    }
}

#[test]
fn every_refusal_is_in_the_released_list() {
    let listed: Vec<_> = released("").iter().map(|it| it.0.code_and_template().1).collect();
    assert_eq!(listed, TEMPLATES);
}

#[test]
fn the_names_under_which_refusals_are_sent_stay() {
    let names: Vec<_> = released("").iter().map(|it| it.0.encode().remove(0)).collect();
    let sent = "KeyNotFound DuplicateKey OutOfBounds Overflow NotANumber IdReused \
        DamagedVersion LeaseNotFound ForeignLease SessionLost LockLost \
        LockElsewhere Leaderless ConcurrentValues \
        StreamNotFound StreamFull StreamBlocked StreamUnread MessageLost \
        StreamHasPartitions ConsumerNotFound TooManyConsumers OtherStreamExpected \
        UserNameEmpty UserExists \
        UserNotFound RoleNameEmpty RoleExists RoleNotFound RoleNotGranted PermissionNotGranted \
        NoRootUser NoRootRole RootRequired ReservedKeyspace EmptyPermission InvalidImport \
        AuthNotEnabled LoginFailed CertificateRequired InvalidToken ByteQuota HistoryQuota \
        RateQuota WritesSlowed LeaseShare RangeTooLarge ShardShare WatchShare LongWatchShare \
        WaitShare";
    assert_eq!(names.join(" "), sent);
}

#[test]
fn a_name_does_not_turn_another_failure_into_a_refusal() {
    let others = [
        (NotFound, "request 1 of session 7 no longer waits for lock NAME"),
        (NotFound, "stream NAME was deleted and created again since"),
        (NotFound, "stream jobs has no consumer NAME not found"),
        (NotFound, "stream jobs has no schedule NAME"),
        (NotFound, "keyspace NAME does not exist"),
        (AlreadyExists, "stream NAME already exists with other options"),
        (Overloaded, "stream NAME is being deleted, 5 messages left"),
        (Overloaded, "NAME is removing acknowledged messages: try again"),
        (InvalidArgument, "NAME is deleted with orders"),
        (PreconditionFailed, "message 3 of NAME is not in pause 9"),
        (InvalidArgument, "NAME is a semaphore: ask for permits"),
        (
            PermissionDenied,
            "call refused: user bob has no read permission for \"NAME\" in keyspace app",
        ),
    ];
    for (_, _, text) in released("") {
        let starts = (0..text.len()).map(|at| &text[at..]);
        for name in starts.chain((0..text.len()).map(|at| &text[..at])) {
            for (code, other) in others {
                let failure = recognize(Failure::new(code, other.replace("NAME", name)));
                assert_eq!(Refusal::of(&failure), None, "{failure}");
            }
        }
    }
}

#[test]
fn causes_keep_their_names_whatever_a_user_has_named() {
    for name in ["orders", "stream x not found"] {
        let failures = released(name).into_iter().map(|(refusal, ..)| Failure::from(refusal));
        let causes: std::collections::BTreeSet<_> = failures.filter_map(|it| cause(&it)).collect();
        let expected = [
            "byte_quota",
            "concurrent_values",
            "duplicate_key",
            "id_reused",
            "invalid_token",
            "key_not_found",
            "leaderless",
            "lease_not_found",
            "lock_lost",
            "login_failed",
            "message_lost",
            "not_a_number",
            "out_of_bounds",
            "overflow",
            "rate_quota",
            "stream_full",
            "stream_not_found",
        ];
        assert_eq!(causes, expected.into(), "{name}");
    }
}

#[test]
fn reason_outlasts_another_message_and_another_code() {
    let refusal = RateQuota { keyspace: "app", rate: 9, limit: 8 };
    let mut failure = Failure::from(refusal).with_message("1 of 2 partitions succeeded");
    assert_eq!(Refusal::of(&failure), Some(refusal));
    failure.code = DeadlineExceeded;
    assert_eq!((Refusal::of(&failure), cause(&failure)), (None, Some("rate_quota")));
}
