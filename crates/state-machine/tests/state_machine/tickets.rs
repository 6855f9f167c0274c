//! Queries for outcomes by several users with equal ids (SESSION-8).

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::increment::Increment;
use atoll_api::{
    Command, HistoryOp, IntentOp, IntentReply, Op, OwnedOp, PartKey, Reply, TxnId, TxnOp, TxnStep,
};
use atoll_base::{ClientId, Code, Epoch, KeyspaceId, Rng, Sequence, Timestamp};
use atoll_state_machine::MachineLimits;

use crate::support::{Replica, identified};

const NOW: u64 = 1_800_000_000_000;
const USERS: [&str; 4] = ["a", "b", "c", "root"];
const ABORTED: Reply = Reply::Intent(IntentReply::Outcome(None));

fn new() -> Replica {
    let mut shard = Replica::new(MachineLimits { clients_max: 4, ..MachineLimits::default() });
    shard.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    shard
}

/// An id whose session belongs into the first bucket of the archive.
fn id(client: u64, sequence: u64) -> TxnId {
    let client = ClientId(client.wrapping_mul(0xf1de_83e1_9937_733d));
    TxnId { client, sequence: Sequence(sequence) }
}

fn by(user: &str, txn: TxnId, mut op: Op) -> Command {
    let user = if user == "root" { OwnedOp::user_without_share(user) } else { user.into() };
    op.replace_user(Some(user));
    identified(txn.client.0, txn.sequence.0, 1, op)
}

fn increment() -> TxnOp {
    TxnOp { then: vec![TxnStep::Increment(Increment::new("n", 1))], ..TxnOp::default() }
}

fn write(user: &str, txn: TxnId) -> Command {
    by(user, txn, Op::Txn(increment()))
}

fn query(caller: &str, txn: TxnId, named: Option<&str>) -> Command {
    let op = match named {
        Some(user) => IntentOp::OutcomeFor { txn, key: "n".into(), user: user.into() },
        None => IntentOp::Outcome { txn, key: "n".into() },
    };
    by(caller, txn, Op::Intent(op))
}

fn code(reply: &Reply) -> Option<Code> {
    let Reply::Failed(failure) = reply else { return None };
    Some(failure.code)
}

#[test]
fn outcomes_are_true_and_final_with_equal_ids_and_a_shrinking_archive() {
    let mut dropped_replies = 0;
    for seed in 0..4 {
        let mut rng = Rng::new(seed);
        let mut shard = new();
        let mut applied = BTreeMap::new();
        let mut aborted = BTreeSet::new();
        for step in 1..1500 {
            match rng.below(200) {
                0 => shard.reopen(),
                1 => shard = shard.installed(),
                2 => {
                    let right = shard.split(NOW + step, &"m".into(), Epoch(10 * step));
                    shard.merge(NOW + step, right, Epoch(10 * step + 1));
                }
                _ => {}
            }
            let client = 1 + rng.below(24);
            let txn = id(client, 1 + rng.below(8));
            // Older libraries have random ids, and tickets without a user. All users share the other ids.
            let is_named = client > 8;
            let owner = USERS[(if is_named { rng.below(4) } else { client % 4 }) as usize];
            let ticket = (owner, txn);
            let at = format!("seed {seed}, step {step}");
            if rng.chance(1, 3) {
                match shard.run(NOW + step, write(owner, txn)) {
                    Reply::Txn { revision, .. } => {
                        assert!(!aborted.contains(&ticket), "{at}");
                        assert_eq!(*applied.entry(ticket).or_insert(revision), revision, "{at}");
                    }
                    reply if code(&reply) == Some(Code::SessionExpired) => dropped_replies += 1,
                    _ => assert!(aborted.contains(&ticket) || !is_named, "{at}"),
                }
                continue;
            }
            let caller = USERS[rng.below(4) as usize];
            let may_abort = caller == owner || caller == "root";
            match shard.run(NOW + step, query(caller, txn, is_named.then_some(owner))) {
                Reply::Txn { revision, results, .. } => {
                    assert_eq!(applied.get(&ticket), Some(&revision), "{at}");
                    assert_eq!(results.is_empty(), caller != owner, "{at}");
                }
                Reply::Intent(IntentReply::Outcome(None)) => {
                    assert!(!applied.contains_key(&ticket), "{at}");
                    let was_aborted = !aborted.insert(ticket);
                    assert!(was_aborted || may_abort || !is_named, "{at}");
                }
                reply if code(&reply) == Some(Code::PermissionDenied) => {
                    assert!(is_named && !may_abort, "{at}");
                }
                reply => assert_eq!(code(&reply), Some(Code::SessionExpired), "{at}"),
            }
        }
        assert!(applied.len().min(aborted.len()) > 20);
        shard.check();
    }
    assert!(dropped_replies > 0);
}

#[test]
fn abort_of_a_ticket_without_a_user_outlasts_the_replies_of_its_caller() {
    let mut shard = new();
    // The caller has a refusal of its own for the first id.
    shard.run(NOW, query("b", id(1, 1), Some("b")));
    for sequence in 1..=5 {
        assert_eq!(shard.run(NOW, query("b", id(1, sequence), None)) == ABORTED, sequence < 5);
    }
    for client in 2..100 {
        shard.run(NOW + client, query("b", id(client, 1), Some("b")));
    }
    for sequence in 1..=5 {
        let reply = shard.run(NOW + 100, write("a", id(1, sequence)));
        assert_eq!(code(&reply), (sequence < 5).then_some(Code::Conflict));
    }
}

#[test]
fn other_user_aborts_only_a_ticket_without_a_user() {
    for named in [None, Some(""), Some("a")] {
        let is_named = named == Some("a");
        let mut shard = new();
        shard.run(NOW, write("a", id(1, 1)));
        let reply = shard.run(NOW, query("b", id(1, 2), named));
        assert_eq!(code(&reply), is_named.then_some(Code::PermissionDenied));
        assert_eq!(code(&shard.run(NOW, write("a", id(1, 2)))).is_none(), is_named);
        shard.succeed(NOW + 1, Op::ExpireSessions { unused_since: Timestamp(NOW + 1) });
        let reply = shard.run(NOW + 1, query("root", id(1, 2), named));
        assert_eq!(code(&reply), Some(Code::SessionExpired));
    }
}

#[test]
fn ticket_without_a_user_is_not_matched_to_a_chosen_id() {
    let mut shard = new();
    let mut chosen = write("b", id(1, 1));
    chosen.id.as_mut().unwrap().checksum = Some(7);
    let applied = shard.run(NOW, chosen);
    for (caller, named) in [("a", None), ("root", None), ("a", Some("")), ("b", Some(""))] {
        let reply = shard.run(NOW, query(caller, id(1, 1), named));
        assert_eq!(code(&reply), Some(Code::SessionExpired), "{caller}");
    }
    // An earlier library asks in this way for a transaction that a node has coordinated for it.
    assert_eq!(shard.run(NOW, query("b", id(1, 1), None)), applied);
    for sequence in 2..=6 {
        assert_eq!(shard.run(NOW, query("b", id(1, sequence), Some(""))) == ABORTED, sequence < 6);
    }
    assert_eq!(code(&shard.run(NOW, write("a", id(1, 5)))), Some(Code::Conflict));
}

#[test]
fn other_user_learns_of_a_commit_once_it_is_applied_in_all_keyspaces() {
    let mut shard = new();
    let txn = id(1, 1);
    let anchor = PartKey { keyspace: KeyspaceId::DEFAULT, key: "n".into() };
    let intents = vec![PartKey { keyspace: KeyspaceId(99), key: "n".into() }];
    let commit =
        IntentOp::Commit { anchor, intents, part: increment(), guards: Vec::new(), after: None };
    let revision = shard.run(NOW, by("a", txn, Op::Intent(commit))).revision();
    assert_eq!(code(&shard.run(NOW, query("root", txn, Some("a")))), Some(Code::Overloaded));
    shard.succeed(NOW, Op::Intent(IntentOp::Forget { txn, key: "n".into() }));
    assert_eq!(shard.run(NOW, query("root", txn, Some("a"))).revision(), revision);
}
