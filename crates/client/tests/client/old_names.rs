//! A program written with the names of the first release still compiles and runs.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]
#![allow(deprecated, reason = "tests the deprecated names")]

use std::sync::Arc;
use std::time::Duration;

use crate::fake::Fake;
use atoll_client::Attempt::{Busy, Held};
use atoll_client::link::{Links, Port};
use atoll_client::{
    BatchDone, Changes, Claim, Deleted, Holding, Joining, Keys, LeaseId, NodeFacts, Options,
    Previous, Put, Read, ReadOptions, Role, Standing, Told, TxnDone,
};

#[tokio::test(start_paused = true)]
async fn locks_and_leases_work_by_their_old_names() {
    let client = Fake::new(3).client().await;
    let lock = client.lock("m").delay_after_expiry(Duration::from_secs(1));
    let held: Holding = lock.acquire().await.unwrap();
    assert_eq!(held.standing(), Standing::Held);
    assert!(held.sure_for() > Duration::ZERO);
    match client.lock("m").try_acquire().await.unwrap() {
        Busy(busy) => assert_eq!(busy.held, 1),
        Held(other) => panic!("two hold it: {held:?}, {other:?}"),
    }
    let claim = Claim { lock: "m".into(), session: LeaseId(1), request: 2 };
    assert_eq!((claim.request, Told::No), (2, Told::No));
}

#[tokio::test]
async fn keys_are_written_and_read_by_their_old_names() {
    let options = Options { waiting_max: 10, ..Options::default() };
    let client = Fake::new(3).builder(1).options(options).connect().await.unwrap();
    let keys = client.keyspace("default");
    let put: Put = keys.put("a", "1").await.unwrap();
    let read: Read = keys.get_with("a", ReadOptions::default()).await.unwrap();
    assert_eq!(read.kv.unwrap().mod_revision, put.revision);
    let mut scan = keys.scan(Keys::all());
    assert!(scan.rest().is_some());
    assert_eq!(scan.next_page().await.unwrap().unwrap().kvs.len(), 1);
    let again = keys.scan(Keys::all()).in_view_of(&scan);
    assert!(again.rest().is_some());
    let deleted: Deleted = keys.delete_with("a", Previous::Drop).await.unwrap();
    assert_eq!(deleted.count, 1);
    assert_eq!(Joining::Witness, Role::Witness);
}

/// These aliases only need to compile.
#[allow(dead_code, reason = "compiled, not called")]
fn named(_: TxnDone, _: BatchDone, _: Changes, _: NodeFacts, _: Arc<dyn Port>, _: &dyn Links) {}
