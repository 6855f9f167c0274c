//! Near reads, silent nodes and transactions under the caller's id, against a fake cluster on
//! virtual time.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::time::Duration;

use crate::fake::{Fake, Fault, address};
use atoll_api::TxnStep;
use atoll_api::{Command, CommandId, IntentOp, Op};
use atoll_base::{ClientId, Sequence};
use atoll_client::{
    Bytes, Client, Code, Happened, KeyspaceId, KeyspaceSpec, NodeId, Retry, TxnOutcome, TxnTicket,
    when,
};
use atoll_cluster::RequestBody;
use atoll_cluster::txn::Plan;
use futures_util::future::join_all;
use tokio::time::Instant;

/// Nodes 1, 2 and 3 are in eu, us and ap. Node 1 leads the catalog and `default`.
fn regions() -> Fake {
    let fake = Fake::new(3);
    (1..).zip(["eu", "us", "ap"]).for_each(|(node, region)| fake.set_region(node, region));
    fake.move_leader(2, 1);
    fake
}

async fn client_in(fake: &Fake, region: &str) -> Client {
    fake.builder(1).region(Some(region.parse().unwrap())).connect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn reads_go_to_the_region_and_fall_back_to_the_leader() {
    let fake = regions();
    let keys = client_in(&fake, "us").await.keyspace("default");
    keys.put("k", "v").await.unwrap();
    let requests = || [1, 2, 3].map(|node| fake.requests(node));
    let [eu, us, ap] = requests();
    keys.get("k").await.unwrap().unwrap();
    keys.get_stale("k", None).await.unwrap().kv.unwrap();
    assert_eq!(requests(), [eu, us + 2, ap]);

    fake.silence(2);
    for _ in 0..2 {
        keys.get("k").await.unwrap().unwrap();
    }
    assert_eq!(fake.requests(2), us + 4, "one read and one check, then the replica is avoided");
}

#[tokio::test(start_paused = true)]
async fn region_is_that_of_the_seed_unless_given() {
    let fake = regions();
    let region = |client: Client| client.region().unwrap().to_string();
    assert_eq!(region(fake.builder(3).connect().await.unwrap()), "ap");
    assert_eq!(region(client_in(&fake, "us").await), "us");
    let unknown = fake.builder(1).region(Some("mars".parse().unwrap())).connect().await;
    assert_eq!(unknown.err().unwrap().code, Code::NotFound);
    assert_eq!(client_in(&Fake::new(1), "us").await.region(), None);
}

#[tokio::test(start_paused = true)]
async fn silent_leader_seed_and_catalog_delay_a_put_little() {
    let fake = regions();
    let old = client_in(&fake, "us").await;
    old.keyspace("default").put("k", "1").await.unwrap();
    fake.silence(1);
    let (began, elected) = (Instant::now(), Duration::from_millis(1200));
    let election = async {
        tokio::time::sleep(elected).await;
        [1, 2].into_iter().for_each(|shard| fake.move_leader(shard, 2));
    };
    let new = async {
        let builder = fake.builder(1).addresses([address(NodeId(2))]);
        builder.connect().await.unwrap().keyspace("default").put("k", "2").await.unwrap();
    };
    let (keys, missing) = (old.keyspace("default"), old.keyspace("missing"));
    let ((), (), put, refresh) = tokio::join!(election, new, keys.put("k", "3"), missing.get("k"));
    put.unwrap();
    assert_eq!(refresh.unwrap_err().code, Code::NotFound, "only the catalog's leader can tell");
    assert!(began.elapsed() < elected + Duration::from_millis(300), "{:?}", began.elapsed());
}

/// A cluster, and a transaction that creates a key in three shards of two keyspaces.
async fn creation() -> (Fake, Client, Plan) {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let spec = KeyspaceSpec { split_keys: vec![Bytes::from("m")], ..KeyspaceSpec::new("split") };
    client.create_keyspace(&spec).await.unwrap();
    let split = client.keyspace("split").id().await.unwrap();
    let keys = [(split, "a"), (split, "z"), (KeyspaceId::DEFAULT, "log")];
    let then = keys.map(|(keyspace, key)| (keyspace, TxnStep::put(key, "1"))).into();
    (fake, client, Plan { compares: vec![(split, when::missing("z"))], then, ..Plan::default() })
}

fn id(sequence: u64) -> CommandId {
    CommandId {
        client: ClientId(77),
        sequence: Sequence(sequence),
        first_unacknowledged: Sequence(1),
        checksum: None,
    }
}

async fn versions(client: &Client) -> [u64; 3] {
    let version = async |keyspace, key: &'static str| {
        client.keyspace(keyspace).get(key).await.unwrap().map_or(0, |kv| kv.version)
    };
    [version("split", "a").await, version("split", "z").await, version("default", "log").await]
}

#[tokio::test(start_paused = true)]
async fn concurrent_repeats_apply_once_despite_faults() {
    for step in 0..12 {
        for kind in ["condition", "blind", "branches"] {
            let (fake, client, mut plan) = creation().await;
            match kind {
                "blind" => plan.compares.clear(),
                "branches" => plan.otherwise = plan.then.clone(),
                _ => {}
            }
            (0..step).for_each(|_| fake.fault(Fault::Refuse(Code::Overloaded)));
            fake.fault(Fault::Disconnect);
            let repeat =
                async || fake.client().await.keyspace("").commit_once(&plan, id(1), None).await;
            let all: Vec<_> = join_all([(); 3].map(|()| repeat()))
                .await
                .into_iter()
                .map(Result::unwrap)
                .collect();
            assert!(all.iter().all(|it| it.txn.succeeded), "{step} {kind}: {all:?}");
            assert_eq!(all.iter().filter(|it| !it.is_repeated).count(), 1, "{step} {kind}");
            assert!(repeat().await.unwrap().is_repeated);
            assert_eq!(versions(&client).await, [1; 3], "{step} {kind}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_conditions_and_aborts_are_final_for_their_id() {
    let (_fake, client, plan) = creation().await;
    let keys = client.keyspace("split");
    keys.put("z", "0").await.unwrap();
    assert!(!keys.commit_once(&plan, id(1), None).await.unwrap().txn.succeeded);
    keys.delete("z").await.unwrap();
    let again = keys.commit_once(&plan, id(1), None).await.unwrap();
    assert!(again.is_repeated && !again.txn.succeeded, "{again:?}");

    let aborted = keys.outcome_once(&plan, id(2)).await.unwrap_err();
    assert_eq!(
        (aborted.code, aborted.happened, aborted.retry),
        (Code::Conflict, Happened::No, Retry::Never)
    );
    assert_eq!(keys.commit_once(&plan, id(2), None).await.unwrap_err().0, aborted);
    assert_eq!(versions(&client).await, [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn timeout_has_a_ticket_for_the_request() {
    let (fake, client, plan) = creation().await;
    fake.filter(|request| {
        let RequestBody::Command(Command { op, .. }) = &request.body else { return None };
        let is_lost = matches!(op, Op::CommitOnce(_) | Op::Intent(IntentOp::Outcome { .. }));
        is_lost.then_some(Fault::DropResponse)
    });
    let failure = client.keyspace("").commit_once(&plan, id(1), None).await.unwrap_err().0;
    let ticket = TxnTicket::of(&failure).unwrap();
    fake.filter(|_| None);
    // Nodes would recover the first attempt's intents; this one needs none of their keys.
    let plan = Plan { then: plan.then[..1].to_vec(), ..Plan::default() };
    client.keyspace("").commit_once(&plan, id(1), None).await.unwrap();
    assert_eq!(client.txn_outcome(&ticket).await, Ok(TxnOutcome::Applied { succeeded: true }));
}

#[tokio::test(start_paused = true)]
async fn repeat_that_meets_the_locks_of_its_commit_does_not_deny_it() {
    let (fake, client, mut plan) = creation().await;
    plan.then.pop();
    fake.filter(|request| {
        let RequestBody::Command(Command { op: Op::Intent(op), .. }) = &request.body else {
            return None;
        };
        matches!(op, IntentOp::Resolve { .. }).then_some(Fault::DropResponse)
    });
    let keys = client.keyspace("").with_timeout(Duration::from_millis(300));
    keys.commit_once(&plan, id(1), None).await.unwrap();
    let failure = keys.commit_once(&plan, id(1), None).await.unwrap_err().0;
    assert_eq!((failure.code, failure.happened), (Code::Indeterminate, Happened::Maybe));
    let outcome = client.txn_outcome(&TxnTicket::of(&failure).unwrap()).await;
    assert_eq!(outcome, Ok(TxnOutcome::Applied { succeeded: true }));
}

#[test]
fn anchor_is_the_first_publish_else_the_first_write_else_the_first_key() {
    let at = KeyspaceId::DEFAULT;
    let mut plan = Plan { compares: vec![(at, when::exists("compared"))], ..Plan::default() };
    assert_eq!(plan.anchor().unwrap().key, "compared");
    plan.then.extend(["first", "second"].map(|key| (at, TxnStep::put(key, ""))));
    assert_eq!(plan.anchor().unwrap().key, "first");
    let publish =
        atoll_api::StreamStep::Publish { stream: "jobs".into(), message: Default::default() };
    plan.then.push((at, TxnStep::Stream(publish)));
    assert_eq!(plan.anchor().unwrap().key, "jobs");
}
