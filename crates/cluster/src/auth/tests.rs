use atoll_api::pull_op::PullOp;
use atoll_api::{
    Command, Decision, IntentOp, JoinOp, KeyEnd, Op, PartKey, PutOp, RangeQuery, StreamOp, TxnId,
    TxnOp, TxnStep, Worker,
};
use atoll_base::{ClientId, KeyspaceId, LeaseId, Rng, Sequence};

use super::*;

fn permission(action: Action, prefix: &'static str) -> Permission {
    let end = KeyEnd::of_prefix(prefix.as_bytes());
    Permission { keyspace: "k".into(), start: prefix.into(), end, action }
}

/// Applies a change and returns the number of its transactions.
fn apply(auth: &mut Auth, change: &AuthChange) -> usize {
    let (txn, remaining) = change.plan(auth).unwrap();
    let revision = auth.revision.next();
    for step in txn.then {
        match step {
            TxnStep::Put(put) => auth.apply(&put.key, Some(&put.value), revision),
            TxnStep::Delete(delete) => auth.apply(&delete.key, None, revision),
            other => panic!("{other:?}"),
        }
    }
    if remaining == 0 { 1 } else { 1 + apply(auth, change) }
}

fn role_with_users(users: usize) -> Auth {
    let mut auth = Auth::default();
    apply(&mut auth, &AuthChange::AddRole { role: "r".into() });
    let permission = permission(Action::Write, "a");
    apply(&mut auth, &AuthChange::Grant { role: "r".into(), permission });
    for user in 0..users {
        let password = Password { hash: Secret::new("h"), stamp: 7 };
        let (user, roles) = (user.to_string(), vec!["r".into(), OPEN_SUBJECTS.into()]);
        apply(&mut auth, &AuthChange::AddUser { user, password, roles });
    }
    auth
}

#[test]
fn records_have_golden_bytes() {
    let golden: [(&str, &[u8]); 2] = [
        ("auth/role/r", b"\x01\x01\x01k\x01a\x01\x01b\x01"),
        ("auth/user/0", b"\x01\x01h\x07\0\0\0\0\0\0\0\x01\x01r"),
    ];
    assert_eq!(role_with_users(1).export(), golden.map(|(k, v)| (Bytes::from(k), Bytes::from(v))));
    assert_eq!(AuthMode::Observe.encode()[..], [1, 1]);
    assert_eq!(Secret::new("k").encode()[..], *b"\x01\x01k");
}

#[test]
fn jetstream_keyspace_has_golden_bytes_and_keeps_later_fields() {
    let set = |keyspace: &str| AuthChange::SetJetStreamKeyspace {
        user: "0".into(),
        keyspace: keyspace.into(),
    };
    let mut auth = role_with_users(1);
    let (key, plain) = auth.export().remove(1);
    let tail = |auth: &Auth| auth.export()[1].1.slice(plain.len()..);
    apply(&mut auth, &set("shop"));
    assert_eq!(tail(&auth), "\x04shop");
    assert_eq!(auth.rights_of(&auth.users["0"]).jetstream_keyspace(), "shop");
    apply(&mut auth, &set("default"));
    assert_eq!(tail(&auth), "");
    auth.apply(&key, Some(&[&plain[..], b"\x04shop\0later"].concat().into()), Revision(9));
    apply(&mut auth, &set("default"));
    assert_eq!(tail(&auth), "\0\0later");
    assert!(["", "A b", "system", "atoll.jobs"].iter().all(|it| set(it).plan(&auth).is_err()));
}

#[test]
fn closed_subjects_and_logouts_have_golden_bytes_and_need_their_format() {
    let mut auth = role_with_users(1);
    let plain = auth.export()[1].1.len();
    let revoke = AuthChange::RevokeRole { user: "0".into(), role: OPEN_SUBJECTS.into() };
    let log_out = AuthChange::LogOut { user: "0".into(), issued_at: 9 };
    for (change, tail) in [(revoke, "\0\0"), (log_out, "\0\x01\x09")] {
        assert!(change.in_format(atoll_base::Feature::Logouts.format_before()).is_err());
        apply(&mut auth, &change);
        assert_eq!(auth.export()[1].1.slice(plain..), tail);
        assert_eq!(Vec::from_iter(&auth.users["0"].roles), ["r"]);
    }
}

#[test]
fn truncated_records_grant_nothing() {
    let whole = role_with_users(1);
    for (key, value) in whole.export() {
        for length in 0..value.len() {
            let mut auth = whole.clone();
            auth.apply(&key, Some(&value.slice(..length)), Revision(9));
            assert_eq!(auth.export().len(), 1);
        }
    }
    let mut auth = whole;
    auth.apply(MODE_KEY.as_bytes(), Some(&Bytes::new()), Revision(9));
    assert_eq!(auth.mode, AuthMode::On);
}

#[test]
fn large_changes_take_several_transactions() {
    let mut auth = role_with_users(150);
    let (mut copy, import) = (Auth::default(), AuthChange::Import { records: auth.export() });
    assert_eq!(apply(&mut copy, &import), 3);
    assert_eq!(copy.export(), auth.export());
    assert_eq!(apply(&mut auth, &AuthChange::DeleteRole { role: "r".into() }), 3);
    assert!(auth.roles.is_empty());
    apply(&mut auth, &import);
    assert!(auth.users.values().all(|user| !user.roles.contains("r")), "existing users stay");
    let records = vec![(MODE_KEY.into(), AuthMode::Off.encode())];
    assert!(AuthChange::Import { records }.plan(&auth).is_err());
}

#[test]
fn merged_ranges_agree_with_a_check_of_each_key() {
    let mut rng = Rng::new(1);
    let mut random = || {
        let first = 1 + rng.below(8) as u8;
        let end = match rng.below(6) {
            0 => KeyEnd::ToEnd,
            1 | 2 => KeyEnd::Single,
            _ => KeyEnd::Until(vec![first + 1 + rng.below(3) as u8].into()),
        };
        let action = Action::ALL[rng.below(3) as usize];
        Permission { keyspace: "k".into(), start: vec![first].into(), end, action }
    };
    let keys: Vec<Vec<u8>> = (1..14).flat_map(|byte| [vec![byte], vec![byte, 1]]).collect();
    for _ in 0..5000 {
        let (granted, asked) = ([(); 5].map(|()| random()), random());
        let has = |key: &[u8], not| {
            asked.action == not
                || granted.iter().any(|p| p.action != not && p.end.contains(&p.start, key))
        };
        let mut touched = keys.iter().filter(|key| asked.end.contains(&asked.start, key));
        let expected = touched.all(|key| has(key, Action::Read) && has(key, Action::Write));
        let rights = Rights::merge(&granted);
        let allows = |keyspace| rights.allows(asked.action, keyspace, &asked.start, &asked.end);
        assert_eq!((allows("k"), allows("other")), (expected, false), "{granted:?} {asked:?}");
    }
}

#[test]
fn catalog_secrets_are_readable_by_level() {
    for (level, expected) in [
        (Level::User, [false, false, true]),
        (Level::Observed, [false, false, true]),
        (Level::Root, [false, true, true]),
        (Level::Node, [true, true, true]),
    ] {
        let check = Check { rights: &Rights::of_level(level), keyspace: "system" };
        let keys = [TOKEN_KEY, "auth/user/root", "meta/cluster"].map(str::as_bytes);
        assert_eq!(keys.map(|key| check.key(Action::Read, key).is_ok()), expected);
        assert_eq!(check.key(Action::ReadWrite, keys[0]).is_ok(), level == Level::Node);
        assert_eq!(check.key(Action::Write, keys[1]).is_ok(), level >= Level::Root);
    }
}

#[test]
fn write_permission_reveals_no_value() {
    let check = Check { rights: &Rights::merge(&[permission(Action::Write, "a")]), keyspace: "k" };
    let nested = |step| {
        let txn = |step| TxnOp { compares: vec![], then: vec![], otherwise: vec![step] };
        check.txn(&txn(TxnStep::Txn(txn(step))))
    };
    let put = PutOp { key: "a1".into(), ..PutOp::default() };
    assert_eq!(nested(TxnStep::Put(put.clone())), Ok(()));
    assert!(nested(TxnStep::Put(PutOp { prev_kv: true, ..put })).is_err());
    let denied = nested(TxnStep::Range(RangeQuery::new("a1".into(), KeyEnd::Single))).unwrap_err();
    assert_eq!(denied.to_string(), "has no read permission for \"a1\" in keyspace k");
}

fn check(permission: Permission, op: &Op) -> Result<(), Denied> {
    let body = crate::RequestBody::Command(Command::anonymous(op.clone()));
    let check = Check { rights: &Rights::merge(&[permission]), keyspace: "k" };
    check.request(&body, &crate::Catalog::new())
}

#[test]
fn request_without_keys_needs_a_permission_in_its_keyspace() {
    let nested = TxnOp { then: vec![TxnStep::Txn(TxnOp::default())], ..TxnOp::default() };
    let command = |txn| crate::RequestBody::Command(Command::anonymous(Op::Txn(txn)));
    let check = crate::RequestBody::Check { compares: Vec::new() };
    let rights = Rights::merge(&[permission(Action::Read, "a")]);
    for body in [command(TxnOp::default()), command(nested), check] {
        let check_in =
            |keyspace| Check { rights: &rights, keyspace }.request(&body, &crate::Catalog::new());
        assert_eq!(check_in("k"), Ok(()), "{body:?}");
        assert_eq!(check_in("other"), Err(Denied::Keyspace("other".into())), "{body:?}");
        assert_eq!(check_in("system"), Err(Denied::Root), "{body:?}");
    }
}

#[test]
fn long_delay_of_writes_needs_read_permission_on_all_keys() {
    for (prefix, ms, is_allowed) in [("a", 200, true), ("a", 201, false), ("", 2000, true)] {
        let body = crate::RequestBody::DelayWrites { time: std::time::Duration::from_millis(ms) };
        let rights = Rights::merge(&[permission(Action::Read, prefix)]);
        let checked =
            Check { rights: &rights, keyspace: "k" }.request(&body, &crate::Catalog::new());
        assert_eq!(checked.is_ok(), is_allowed, "{prefix:?}, {ms} ms");
    }
}

#[test]
fn every_transaction_step_needs_a_permission_on_its_key() {
    let (txn, key) = (TxnId { client: ClientId(1), sequence: Sequence(1) }, || Bytes::from("a"));
    let (anchor, part) = (|| PartKey { keyspace: KeyspaceId(9), key: key() }, TxnOp::default);
    let steps = [
        IntentOp::Prepare { txn, key: key(), anchor: anchor(), part: part(), guards: vec![] },
        IntentOp::Commit {
            anchor: anchor(),
            intents: vec![],
            part: part(),
            guards: vec![],
            after: None,
        },
        IntentOp::Resolve { txn, key: key(), decision: Decision::Abort, time: None },
        IntentOp::Outcome { txn, key: key() },
        IntentOp::OutcomeFor { txn, key: key(), user: "app".into() },
        IntentOp::Forget { txn, key: key() },
    ];
    for op in steps.map(Op::Intent) {
        for action in Action::ALL {
            assert!(check(permission(action, "a"), &op).is_ok(), "{op:?}");
            assert!(check(permission(action, "b"), &op).is_err(), "{op:?}");
        }
    }
}

#[test]
fn leases_are_checked_after_all_keys_of_a_transaction() {
    let put = |key: &'static str| {
        TxnStep::Put(PutOp { key: key.into(), lease: Some(LeaseId(1)), ..PutOp::default() })
    };
    let check = |second| {
        let txn = TxnOp { compares: vec![], then: vec![put("a1")], otherwise: vec![put(second)] };
        check(permission(Action::Write, "a"), &Op::Txn(txn))
    };
    assert!(matches!(check("a2"), Err(Denied::Lease(rest)) if rest.leases.len() == 2));
    assert!(matches!(check("b"), Err(Denied::Keys { .. })));
}

#[test]
fn joining_a_consumer_needs_read_and_write() {
    let (stream, consumer, worker) =
        ("a".into(), "c".into(), Worker { lease: LeaseId(1), number: 1 });
    let (prefetch, from, by_key, tries, hold_ms) = Default::default();
    let join = JoinOp {
        stream,
        consumer,
        worker,
        prefetch,
        from,
        by_key,
        tries,
        hold_ms,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    let op = Op::Stream(StreamOp::Join(join));
    for action in Action::ALL {
        // Only the check of the worker's lease remains.
        let remains = matches!(check(permission(action, "a"), &op), Err(Denied::Lease(_)));
        assert_eq!(remains, action == Action::ReadWrite);
        assert_eq!(check(permission(action, ""), &op).is_ok(), action == Action::ReadWrite);
    }
}

#[test]
fn pull_commands_need_read_and_write_unless_they_only_add() {
    let configure =
        |creates| PullOp::Configure { options: <_>::default(), extras: <_>::default(), creates };
    for (op, only_adds) in [
        (PullOp::Publish(Vec::new()), true),
        (configure(true), true),
        (configure(false), false),
        (PullOp::Remove { from: 0, before: 9, filter: None }, false),
        (PullOp::Take { consumer: "c".into(), version: 1, offsets: vec![1], cursor: 2 }, false),
        (PullOp::SettleDated { consumer: "c".into(), verdicts: Vec::new() }, false),
        (PullOp::Settle { consumer: "c".into(), verdicts: Vec::new() }, false),
    ] {
        let op = Op::Stream(StreamOp::Pull { stream: "a".into(), op });
        for action in Action::ALL {
            let may = action == Action::ReadWrite || (only_adds && action == Action::Write);
            assert_eq!(check(permission(action, "a"), &op).is_ok(), may, "{action:?} {op:?}");
            assert!(check(permission(action, "b"), &op).is_err());
        }
    }
}

#[test]
fn descriptions_say_what_changed() {
    let (auth, user, role) = (role_with_users(1), || "0".to_owned(), || "r".to_owned());
    let password = Password { hash: Secret::new("secret"), stamp: 8 };
    for (change, expected) in [
        (AuthChange::SetPassword { user: user(), password }, "user/0 (new password)"),
        (AuthChange::RevokeRole { user: user(), role: role() }, "user/0 (revoked role r)"),
        (
            AuthChange::Grant { role: role(), permission: permission(Action::Read, "a") },
            "role/r (revoked write on ['a', 'b') in keyspace k; granted read on ['a', 'b') in keyspace k)",
        ),
        (
            AuthChange::Grant {
                role: role(),
                permission: Permission::for_subjects("a.>", Action::Read),
            },
            "role/r (granted read on subjects \"a.>\")",
        ),
    ] {
        let described = auth.describe(&change.plan(&auth).unwrap().0.then);
        assert_eq!(described, format!("put auth/{expected}, put auth/mode (off)"));
    }
}

#[test]
fn users_roles_and_permissions_are_limited() {
    let mut auth = role_with_users(1);
    for number in 2..10_000 {
        auth.users.insert(number.to_string(), UserRecord::default());
        auth.roles.insert(number.to_string(), RoleRecord::default());
    }
    auth.roles.get_mut("r").unwrap().permissions = vec![permission(Action::Read, "a"); 999];
    let changes = |name: &'static str| {
        [
            AuthChange::AddUser {
                user: name.into(),
                password: Password::default(),
                roles: Vec::new(),
            },
            AuthChange::AddRole { role: name.into() },
            AuthChange::Grant { role: "r".into(), permission: permission(Action::Read, name) },
        ]
    };
    for (last, surplus) in changes("last").iter().zip(changes("surplus")) {
        apply(&mut auth, last);
        let refusal = surplus.plan(&auth).unwrap_err();
        assert!(refusal.to_string().contains("the limit"), "{refusal}");
    }
}
