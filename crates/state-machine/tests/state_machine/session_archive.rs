//! Exactly once with more clients than a shard keeps in memory (SESSION-6).

use atoll_api::increment::Increment;
use atoll_api::{
    Command, CommandId, CommitOnceOp, Decision, HistoryOp, IntentOp, IntentReply, Op, OwnedOp,
    PartKey, PutOp, Reply, TxnOp, TxnStep,
};
use atoll_base::{Code, Epoch, KeyspaceId, Rng, Timestamp};
use atoll_state_machine::MachineLimits;
use atoll_storage::{Engine, Tree, WriteBatch};

use crate::support::{Replica, identified};

const FORGOTTEN_TAG: u8 = 4;
const ARCHIVE_TAG: u8 = 32;
const NOW: u64 = 1_800_000_000_000;

fn new() -> Replica {
    let limits =
        MachineLimits { clients_max: 4, forgotten_clients_max: 3, ..MachineLimits::default() };
    let mut shard = Replica::new(limits);
    shard.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    shard
}

fn put(client: u64, sequence: u64, key: &'static str) -> Command {
    identified(client, sequence, 1, Op::Put(PutOp { key: key.into(), ..PutOp::default() }))
}

fn increment(key: &'static str) -> Op {
    Increment::new(key, 1).into()
}

fn increment_in_txn(key: &'static str) -> TxnOp {
    TxnOp { then: vec![TxnStep::Increment(Increment::new(key, 1))], ..TxnOp::default() }
}

/// An attempt of `client` to commit the transaction `request`, which increments the key `n`.
fn commit_once(client: u64, request: CommandId) -> Command {
    let commit = CommitOnceOp {
        request,
        succeeded: true,
        stores_results: false,
        anchor: PartKey { keyspace: KeyspaceId::DEFAULT, key: "n".into() },
        intents: Vec::new(),
        part: increment_in_txn("n"),
        guards: Vec::new(),
        after: None,
    };
    identified(client, 1, 1, Op::CommitOnce(Box::new(commit)))
}

fn code(reply: &Reply) -> Option<Code> {
    let Reply::Failed(failure) = reply else { return None };
    Some(failure.code)
}

fn expire(shard: &mut Replica, before: u64) {
    shard.succeed(before, Op::ExpireSessions { unused_since: Timestamp(before) });
}

#[test]
fn repeats_get_their_first_replies_through_splits_merges_and_snapshots() {
    for seed in 0..6 {
        let (mut rng, mut left, mut right) = (Rng::new(seed), new(), None::<Replica>);
        let mut sent: Vec<(&str, Command, Reply)> = Vec::new();
        for step in 1..400 {
            let (now, epoch) = (NOW + step, Epoch(10 * step));
            match (rng.below(40), right.take()) {
                (0, Some(right)) => drop(left.merge(now, right, epoch)),
                (0, None) => right = Some(left.split(now, &"m".into(), epoch)),
                (1, None) => left = left.installed(),
                (2, None) => left = left.reloaded(),
                (_, same) => right = same,
            }
            let mut run = |key, command: &Command| {
                right.as_mut().filter(|_| key > "m").unwrap_or(&mut left).run(now, command.clone())
            };
            let key = if rng.chance(1, 2) { "a" } else { "z" };
            let op = match step % 3 {
                0 => Op::Put(PutOp { key: key.into(), value: "0".into(), ..PutOp::default() }),
                1 => increment(key),
                _ => Op::Txn(increment_in_txn(key)),
            };
            let command = identified(rng.range(1, 60), step, 1, op);
            let reply = run(key, &command);
            assert_eq!(code(&reply), None);
            sent.push((key, command, reply));
            let (key, command, reply) = rng.pick(&sent).unwrap();
            assert_eq!(run(key, command), *reply, "seed {seed}, step {step}");
            assert!(left.state_machine.session_count() <= 4);
        }
        left.check();
        for (_, command, reply) in sent.into_iter().filter(|it| it.0 == "a") {
            let stored = left.state_machine.stored_reply(&left.engine, &command.id.unwrap(), None);
            assert_eq!(stored.unwrap(), Some(reply));
        }
    }
}

#[test]
fn many_one_shot_clients_stay_out_of_memory_and_count_once() {
    const CLIENTS: u64 = 50_000;
    let limits = MachineLimits::default();
    let mut shard = Replica::new(limits.clone());
    shard.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    let request = put(4, 1, "n").id.unwrap();
    let first = [
        identified(1, 1, 1, increment("n")),
        identified(2, 1, 1, Op::Txn(increment_in_txn("n"))),
        commit_once(3, request),
    ];
    let replies = first.clone().map(|it| shard.run(NOW, it));
    assert_eq!(replies.each_ref().map(code), [None; 3]);

    for start in (10..10 + CLIENTS).step_by(500) {
        let clients = start..start + 500;
        let commands: Vec<_> = clients.map(|it| identified(it, 1, 1, increment("n"))).collect();
        let entry = shard.entry(NOW + start, &commands);
        shard.apply(&[entry]);
        assert!(shard.state_machine.session_count() as u64 <= limits.clients_max);
    }
    // The ids of forgotten clients would be in memory too.
    assert_eq!(shard.records_with_tag(FORGOTTEN_TAG), 0);

    let now = NOW + 2 * CLIENTS;
    assert_eq!(first.map(|it| shard.run(now, it)), replies);
    assert_eq!(code(&shard.run(now, commit_once(5, request))), Some(Code::AlreadyExists));
    let Reply::Incremented { number, .. } = shard.succeed(now, increment("n")) else {
        panic!("an increment returns its number");
    };
    assert_eq!(number as u64, 3 + CLIENTS + 1);
}

#[test]
fn batches_and_restarts_leave_no_trace() {
    let (mut rng, mut single, mut log) = (Rng::new(1), new(), Vec::new());
    for step in 1..200 {
        let mut commands: Vec<_> =
            (0..3).map(|_| put(rng.range(1, 40), step / 9 + 1, "a")).collect();
        let unused_since = Timestamp(NOW + step - 20);
        commands.push(Command::anonymous(Op::ExpireSessions { unused_since }));
        log.push(single.entry(NOW + step, &commands));
        single.apply(&log[log.len() - 1..]);
        single.reopen();
    }
    let mut batched = new();
    batched.apply(&log);
    assert_eq!(batched.hash(), single.hash());
}

#[test]
fn archived_sessions_expire_by_their_last_use() {
    let mut shard = new();
    let replies: Vec<_> = (1..=100).map(|it| shard.run(NOW + it, put(it, 1, "a"))).collect();
    expire(&mut shard, NOW + 50);
    assert_eq!(shard.run(NOW + 100, put(50, 1, "a")), replies[49]);
    assert_eq!(shard.records_with_tag(ARCHIVE_TAG), 51 - shard.state_machine.session_count());
    expire(&mut shard, NOW + 101);
    assert_eq!(shard.records_with_tag(ARCHIVE_TAG), 0);
}

#[test]
fn full_bucket_drops_replies_and_refuses_new_clients_but_repeats_nothing() {
    // The inverse of the hash's factor puts all into the first bucket.
    let command = |number: u64| put(number.wrapping_mul(0xf1de_83e1_9937_733d), 1, "a");
    let mut shard = new();
    let codes: Vec<_> = (1..=300).map(|it| code(&shard.run(NOW + it, command(it)))).collect();
    assert_eq!(codes, [vec![None; 244], vec![Some(Code::Overloaded); 56]].concat());
    let revision = shard.state_machine.revision();
    assert_eq!(code(&shard.run(NOW, command(244))), None);
    assert_eq!(code(&shard.run(NOW, command(1))), Some(Code::SessionExpired));
    (1..=300).for_each(|it| drop(shard.run(NOW, command(it))));
    assert_eq!(shard.state_machine.revision(), revision);
    assert_eq!(code(&shard.run(NOW, put(7, 1, "a"))), None, "other buckets have room");
    let revision = shard.state_machine.revision();
    let attempt = commit_once(8, command(299).id.unwrap());
    assert_eq!(code(&shard.run(NOW, attempt)), Some(Code::Conflict));
    assert_eq!(shard.state_machine.revision(), revision);
    expire(&mut shard, NOW + 301);
    assert_eq!(code(&shard.run(NOW, command(300))), None);
}

#[test]
fn merge_keeps_a_session_that_the_other_shard_has_forgotten() {
    let mut left = new();
    left.run(NOW, put(1, 1, "a"));
    let mut right = left.split(NOW, &"m".into(), Epoch(2));
    expire(&mut left, NOW + 1);
    (2..20).for_each(|client| drop(left.run(NOW + 1, put(client, 1, "a"))));
    let reply = right.run(NOW + 9, put(1, 2, "z"));
    left.merge(NOW + 9, right, Epoch(10));
    expire(&mut left, NOW + 5);
    assert_eq!(left.run(NOW + 9, put(1, 2, "z")), reply);
}

#[test]
fn aborted_transaction_of_a_forgotten_client_stays_aborted() {
    let (mut shard, late) = (new(), put(1, 2, "a"));
    shard.run(NOW, put(1, 1, "a"));
    expire(&mut shard, NOW + 1);
    (2..20).for_each(|client| drop(shard.run(NOW + 1, put(client, 1, "a"))));
    let txn = late.id.unwrap().into();
    shard.succeed(NOW + 9, Op::Intent(IntentOp::Outcome { txn, key: "a".into() }));
    expire(&mut shard, NOW + 5);
    assert_eq!(code(&shard.run(NOW + 9, late)), Some(Code::SessionExpired));
}

#[test]
fn short_lived_clients_cost_a_busy_one_no_replies() {
    let mut shard = new();
    let replies: Vec<_> = (1..500).map(|it| shard.run(NOW, put(1, it, "a"))).collect();
    (2..20).for_each(|client| drop(shard.run(NOW + 1, put(client, 1, "a"))));
    assert_eq!(shard.run(NOW + 2, put(1, 1, "a")), replies[0]);
}

/// The only command of a user's client, whose session belongs into the first bucket.
fn put_of(user: &str, number: u64, key: &'static str) -> Command {
    by(user, put(number.wrapping_mul(0xf1de_83e1_9937_733d), 1, key))
}

fn by(user: &str, mut command: Command) -> Command {
    command.op.replace_user(Some(user.into()));
    command
}

#[test]
fn clients_of_one_user_cost_another_neither_its_room_nor_its_replies() {
    let mut left = new();
    let reply = left.run(NOW, put_of("second", 1, "a"));
    let mut right = left.split(NOW, &"m".into(), Epoch(2));
    for number in 100..400 {
        left.run(NOW + number, put_of("first", number, "a"));
        right.run(NOW + number, put_of("first", 1000 + number, "z"));
    }
    left.merge(NOW + 400, right, Epoch(3));
    let mut shard = left.installed();
    assert_eq!(code(&shard.run(NOW + 500, put_of("first", 500, "a"))), Some(Code::Overloaded));
    for number in 2..40 {
        assert_eq!(code(&shard.run(NOW + 500, put_of("second", number, "a"))), None);
    }
    assert_eq!(shard.run(NOW + 500, put_of("second", 1, "a")), reply);
}

fn add_clients(shard: &mut Replica, clients: std::ops::Range<u64>, key: &'static str) {
    let commands: Vec<_> = clients.map(|it| put(it, 1, key)).collect();
    for commands in commands.chunks(500) {
        shard.apply(&[shard.entry(NOW, commands)]);
    }
}

#[test]
fn memory_does_not_grow_after_a_thousand_clients() {
    let mut shard = Replica::new(MachineLimits { clients_max: 999, ..MachineLimits::default() });
    shard.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    // This counts all fields and elements that the state machine holds, in whichever table.
    let values = |shard: &Replica| format!("{:?}", shard.state_machine).matches(',').count();
    add_clients(&mut shard, 1..1000, "a");
    let at_first = values(&shard);
    add_clients(&mut shard, 1000..20_000, "a");
    assert!(values(&shard) <= at_first, "{} values after {at_first}", values(&shard));
}

/// Stores 240 sessions in each of the 16,384 buckets.
fn fill_archive(shard: &Replica) {
    let id = shard.state_machine.shard().0;
    let mut record = vec![1];
    for client in (id << 32..).take(240) {
        record.extend(client.to_le_bytes());
        record.extend([8, 1, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40, 2]);
    }
    let record = bytes::Bytes::from(record);
    let mut batch = WriteBatch::default();
    for bucket in 0..1_u64 << 14 {
        let key = [&id.to_be_bytes()[..], &[ARCHIVE_TAG], &bucket.to_be_bytes()].concat();
        batch.put(Tree::Meta, key, record.clone());
    }
    shard.engine.write(batch).expect("memory has room");
}

#[test]
fn split_and_merge_of_full_archives_stay_within_the_work_of_a_turn() {
    let mut left = Replica::new(MachineLimits { clients_max: 1000, ..MachineLimits::default() });
    left.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    let mut right = left.split(NOW, &"m".into(), Epoch(2));
    add_clients(&mut left, 1..1001, "a");
    add_clients(&mut right, 1001..2001, "z");
    fill_archive(&left);
    fill_archive(&right);
    let before = atoll_base::work::total();
    let merged = left.merge(NOW, right, Epoch(3));
    assert!(left.state_machine.session_count() > 1700, "later entries archive the surplus");
    let (_, split) = left.split_counting_writes(NOW, &"m".into(), Epoch(4));
    // A node also counts each row that is written, after a read of up to 8 KiB.
    let work = atoll_base::work::total() - before + 10 * (merged + split) as u64;
    assert!(work < 1_000_000, "{work}");
    for _ in 0..2 {
        left.apply(&[left.entry(NOW, &[])]);
    }
    assert!(left.state_machine.session_count() <= 1000);
}

#[test]
fn other_user_changes_nothing_in_a_session_wherever_it_is() {
    let moves: [fn(Replica) -> Replica; 4] = [
        |shard| shard.reloaded(),
        |shard| shard.installed(),
        |mut shard| shard.split(NOW, &"m".into(), Epoch(2)),
        |mut shard| {
            let right = shard.split(NOW, &"m".into(), Epoch(2));
            shard.merge(NOW, right, Epoch(3));
            shard
        },
    ];
    let (first, next) = (put(1, 1, "n"), put(1, 2, "n"));
    let outcome = Op::Intent(IntentOp::Outcome { txn: next.id.unwrap().into(), key: "n".into() });
    // The later clients push the session into the archive.
    for (moved, clients) in moves.into_iter().flat_map(|it| [(it, 0), (it, 20)]) {
        let mut shard = new();
        let reply = shard.run(NOW, by("owner", first.clone()));
        add_clients(&mut shard, 10..10 + clients, "n");
        let mut shard = moved(shard);
        let stored =
            shard.state_machine.stored_reply(&shard.engine, &first.id.unwrap(), Some("other"));
        assert_eq!(stored.unwrap(), None);
        for command in [
            first.clone(),
            Command::anonymous(outcome.clone()),
            commit_once(2, next.id.unwrap()),
            identified(1, 900, 900, increment("n")),
        ] {
            assert_ne!(shard.run(NOW, by("other", command)), reply);
        }
        add_clients(&mut shard, 50..50 + clients, "n");
        shard = shard.reloaded();
        assert_eq!(shard.run(NOW, by("owner", first.clone())), reply);
        assert_eq!(code(&shard.run(NOW, by("owner", next.clone()))), None);
        shard.check();
    }
}

#[test]
fn repeat_gets_its_reply_after_an_upgrade_and_changes_of_role() {
    let mut shard = Replica::new(MachineLimits::default());
    let write = put(1, 1, "a");
    let reply = shard.run(NOW, write.clone());
    shard.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    for repeat in [by("owner", write.clone()), write.clone(), as_root("owner", write.clone())] {
        assert_eq!(shard.run(NOW, repeat), reply);
        shard.reopen();
        shard.run(NOW, by("other", identified(1, 900, 900, increment("n"))));
    }
    let reply = shard.run(NOW, by("owner", put(2, 1, "a")));
    assert_eq!(shard.run(NOW, put(2, 1, "a")), reply, "users are no longer enforced");
}

#[test]
fn merge_of_two_users_with_one_id_neither_repeats_nor_swaps_a_write() {
    for clients in [0, 20] {
        let mut left = new();
        let mut right = left.split(NOW, &"m".into(), Epoch(2));
        let writes =
            [by("first", put(1, 1, "a")), by("second", identified(1, 1, 1, increment("z")))];
        let replies = [left.run(NOW, writes[0].clone()), right.run(NOW, writes[1].clone())];
        add_clients(&mut left, 10..10 + clients, "a");
        add_clients(&mut right, 10..10 + clients, "z");
        left.merge(NOW, right, Epoch(3));
        assert_eq!(writes.map(|it| left.run(NOW, it)), replies);
        left.check();
    }
}

#[test]
fn other_user_removes_no_intent_or_decision() {
    let mut shard = new();
    let commit = commit_once(1, put(2, 1, "n").id.unwrap());
    let txn = commit.id.unwrap().into();
    let step = |user, op| by(user, Command::anonymous(Op::Intent(op)));
    let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: "n".into() };
    let part = increment_in_txn("a");
    let prepare = IntentOp::Prepare { txn, key: "a".into(), anchor, part, guards: Vec::new() };
    shard.run(NOW, step("owner", prepare));
    shard.run(NOW, by("owner", commit));
    for found in shard.state_machine.unsettled() {
        assert_eq!(
            shard.state_machine.owner_of_unsettled(&found),
            Some(OwnedOp::user_of_recovery("owner"))
        );
    }
    for (user, stays) in [("other", true), ("owner", false)] {
        let decision = Decision::Commit;
        shard
            .run(NOW, step(user, IntentOp::Resolve { txn, key: "a".into(), decision, time: None }));
        shard.run(NOW, step(user, IntentOp::Forget { txn, key: "n".into() }));
        assert_eq!(shard.state_machine.has_intent(txn), stays);
        assert_eq!(shard.state_machine.has_decision(txn), stays);
    }
}

#[test]
fn user_who_came_first_with_an_id_gets_no_request_refused() {
    for has_expired in [false, true] {
        let mut shard = new();
        shard.run(NOW, by("other", identified(1, 900, 900, increment("n"))));
        expire(&mut shard, NOW + u64::from(has_expired));
        shard.reopen();
        assert_eq!(code(&shard.run(NOW + 1, by("owner", put(1, 1, "a")))), None);
        let later = shard.run(NOW + 1, by("other", put(1, 901, "a")));
        assert_eq!(code(&later), has_expired.then_some(Code::SessionExpired));
        shard.check();
    }
}

/// The query by the ticket of the first request of a client.
fn query(client: u64, key: &'static str) -> Command {
    let txn = put(client, 1, key).id.expect("it has an id").into();
    identified(client, 1, 1, Op::Intent(IntentOp::Outcome { txn, key: key.into() }))
}

const ABORTED: Reply = Reply::Intent(IntentReply::Outcome(None));

#[test]
fn ticket_of_another_user_aborts_only_a_transaction_on_its_key() {
    let single = identified(1, 1, 1, Op::Txn(increment_in_txn("n")));
    for commit in [commit_once(2, single.id.unwrap()), single] {
        for (key, clients) in [("n", 0), ("n", 20), ("a", 0), ("a", 20)] {
            let mut shard = new();
            assert_eq!(shard.run(NOW, by("other", query(1, key))), ABORTED);
            add_clients(&mut shard, 10..10 + clients, "z");
            shard.reopen();
            assert_eq!(code(&shard.run(NOW, by("owner", commit.clone()))).is_some(), key == "n");
            assert_eq!(shard.run(NOW, by("owner", query(1, "n"))) == ABORTED, key == "n");
            shard.check();
        }
    }
}

#[test]
fn recovery_follows_no_decision_of_another_user_or_key() {
    let mut shard = new();
    let [prepare, commit, _] = steps_of_txn();
    shard.run(NOW, as_root("root", prepare));
    shard.run(NOW, by("other", commit));
    let found = shard.state_machine.unsettled().next().unwrap();
    let owner = shard.state_machine.owner_of_unsettled(&found).unwrap();
    let outcome = |key| Command::anonymous(query(1, key).op);
    assert_eq!(shard.run(NOW, by(&owner, outcome("n"))), ABORTED);
    assert_eq!(shard.run(NOW, outcome("a")), ABORTED);
    assert_ne!(shard.run(NOW, outcome("n")), ABORTED);
}

#[test]
fn recovery_does_not_wait_for_the_share_of_its_user() {
    let mut shard = new();
    let query = |number: u64| query(number.wrapping_mul(0xf1de_83e1_9937_733d), "a");
    let queries: Vec<_> = (1..1800).map(|it| by("owner", query(it))).collect();
    shard.apply(&[shard.entry(NOW, &queries)]);
    assert_eq!(code(&shard.run(NOW, by("owner", query(2000)))), Some(Code::Overloaded));
    let recovery = by(&OwnedOp::user_of_recovery("owner"), Command::anonymous(query(2000).op));
    assert_eq!(shard.run(NOW, recovery), ABORTED);
    // The full bucket has kept the floor of the session, but not its refusal.
    assert_eq!(code(&shard.run(NOW, put_of("owner", 2000, "a"))), Some(Code::SessionExpired));
}

#[test]
fn recovery_without_a_user_stops_the_commit_beside_a_reply_of_another_user() {
    let mut shard = new();
    let reply = shard.run(NOW, by("other", put(1, 1, "a")));
    assert_eq!(shard.run(NOW, Command::anonymous(query(1, "n").op)), ABORTED);
    let [_, commit, _] = steps_of_txn();
    assert_eq!(code(&shard.run(NOW, by("owner", commit))), Some(Code::Conflict));
    assert_eq!(shard.run(NOW, by("other", put(1, 1, "a"))), reply);
}

#[test]
fn ticket_whose_client_id_has_two_users_gets_no_wrong_outcome() {
    let mut shard = new();
    shard.run(NOW, as_root("root", put(1, 2, "a")));
    shard.run(NOW, by("owner", put(1, 1, "n")));
    assert_eq!(code(&shard.run(NOW, as_root("root", query(1, "n")))), Some(Code::SessionExpired));
}

#[test]
fn user_resolves_no_intent_of_root() {
    let mut shard = new();
    let txn = put(1, 1, "n").id.unwrap().into();
    let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: "n".into() };
    let (key, part) = ("a".into(), increment_in_txn("a"));
    let prepare = Op::Intent(IntentOp::Prepare { txn, key, anchor, part, guards: Vec::new() });
    shard.run(NOW, as_root("root", Command::anonymous(prepare)));
    let resolve =
        IntentOp::Resolve { txn, key: "a".into(), decision: Decision::Commit, time: None };
    let reply = shard.run(NOW, by("other", Command::anonymous(Op::Intent(resolve))));
    assert_eq!(code(&reply), Some(Code::PermissionDenied));
    assert!(shard.state_machine.has_intent(txn));
}

fn as_root(name: &str, command: Command) -> Command {
    by(&OwnedOp::user_without_share(name), command)
}

/// The prepare, the commit and the resolve of one transaction.
fn steps_of_txn() -> [Command; 3] {
    let commit = commit_once(1, put(2, 1, "n").id.unwrap());
    let txn = commit.id.unwrap().into();
    let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: "n".into() };
    let part = increment_in_txn("a");
    let prepare = IntentOp::Prepare { txn, key: "a".into(), anchor, part, guards: Vec::new() };
    let resolve =
        IntentOp::Resolve { txn, key: "a".into(), decision: Decision::Commit, time: None };
    [Command::anonymous(Op::Intent(prepare)), commit, Command::anonymous(Op::Intent(resolve))]
}

#[test]
fn transaction_of_root_keeps_its_owner_through_a_change_of_roles() {
    let mut shard = new();
    let [prepare, commit, resolve] = steps_of_txn();
    shard.run(NOW, as_root("owner", prepare));
    let reply = shard.run(NOW, as_root("owner", commit.clone()));
    shard.reopen();
    for role in [by, as_root] {
        assert!(code(&shard.run(NOW, role("other", resolve.clone()))).is_some());
        assert_eq!(shard.run(NOW, role("owner", commit.clone())), reply);
    }
    assert_eq!(code(&shard.run(NOW, by("owner", resolve))), None);
    shard.check();
}

#[test]
fn resolve_of_a_part_without_an_owner_waits_for_a_node() {
    let mut shard = new();
    let [prepare, commit, resolve] = steps_of_txn();
    shard.run(NOW, prepare);
    shard.run(NOW, by("owner", commit));
    assert_eq!(code(&shard.run(NOW, by("owner", resolve.clone()))), Some(Code::Overloaded));
    assert_eq!(code(&shard.run(NOW, resolve.clone())), None);
    assert_eq!(code(&shard.run(NOW, by("owner", resolve))), None);
}

#[test]
fn sessions_of_root_may_fill_a_bucket_but_not_exceed_it() {
    let mut shard = new();
    let replies = (1..=300).map(|it| shard.run(NOW, as_root("root", put_of("root", it, "a"))));
    let applied = replies.filter(|it| code(it).is_none()).count();
    assert!((240..300).contains(&applied), "{applied}");
}

#[test]
fn merge_keeps_the_decisions_of_two_users_with_one_id() {
    let mut left = new();
    let mut right = left.split(NOW, &"m".into(), Epoch(2));
    for (shard, user) in [(&mut left, "a"), (&mut right, "z")] {
        let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: user.into() };
        let part = increment_in_txn(user);
        let commit =
            IntentOp::Commit { anchor, intents: Vec::new(), part, guards: Vec::new(), after: None };
        shard.run(NOW, by(user, identified(1, 1, 1, Op::Intent(commit))));
    }
    left.merge(NOW, right, Epoch(3));
    left.check();
    for user in ["a", "z"] {
        let found = left.state_machine.unsettled().find(|it| it.anchor.key == user).unwrap();
        assert_eq!(
            left.state_machine.owner_of_unsettled(&found),
            Some(OwnedOp::user_of_recovery(user))
        );
        let txn = found.txn;
        for op in [
            IntentOp::Outcome { txn, key: user.into() },
            IntentOp::Forget { txn, key: user.into() },
        ] {
            assert_eq!(code(&left.run(NOW, by(user, Command::anonymous(Op::Intent(op))))), None);
        }
    }
    assert!(!left.state_machine.has_unsettled());
}
