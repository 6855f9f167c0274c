//! Transactions over several shards, also when their coordinator ends between two steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::{Command, IntentOp, Op};
use atoll_base::Failure;
use atoll_client::link::{
    BoxFuture, Call, CallSink, Connection, Connector, Link, RemoteLinks, Reply,
};
use atoll_client::{Client, Code, NewMessage, StreamOptions, TxnResult, TxnTicket};
use atoll_cluster::RequestBody;
use tokio::sync::Notify;

use super::harness::{Cluster, done, within};

/// The step before which the coordinator dies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Commit,
    Resolve,
    Forget,
}

impl Step {
    fn is(self, call: &Call) -> bool {
        let RequestBody::Command(Command { op: Op::Intent(op), .. }) = &call.body else {
            return false;
        };
        match self {
            Self::Commit => matches!(op, IntentOp::Commit { .. }),
            Self::Resolve => matches!(op, IntentOp::Resolve { .. }),
            Self::Forget => matches!(op, IntentOp::Forget { .. }),
        }
    }
}

/// Links that carry everything up to one step, and nothing after it.
struct Cut {
    links: RemoteLinks,
    step: Step,
    reached: Arc<Notify>,
}

impl Connector for Cut {
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure> {
        let (link, step, reached) = (self.links.link(address)?, self.step, self.reached.clone());
        Ok(Arc::new(CutLink { link, step, reached }))
    }
}

struct CutLink {
    link: Arc<dyn Link>,
    step: Step,
    reached: Arc<Notify>,
}

impl Link for CutLink {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(async {
            let Connection { calls, answers } = self.link.connect().await?;
            let calls = CutSink { calls, step: self.step, reached: self.reached.clone() };
            Ok(Connection { calls: Box::new(calls), answers })
        })
    }
}

struct CutSink {
    calls: Box<dyn CallSink>,
    step: Step,
    reached: Arc<Notify>,
}

impl CallSink for CutSink {
    fn send<'a>(
        &'a mut self,
        calls: &'a mut Vec<Call>,
        refused: &'a mut Vec<Reply>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        if calls.iter().any(|call| self.step.is(call)) {
            self.reached.notify_one();
            return Box::pin(std::future::pending());
        }
        self.calls.send(calls, refused)
    }
}

/// A client that sends nothing from `step` on.
async fn cut_client(cluster: &Cluster, step: Step) -> (Client, Arc<Notify>) {
    let reached = Arc::new(Notify::new());
    let links = RemoteLinks::new(16 << 20, Duration::from_secs(5));
    let links = Arc::new(Cut { links, step, reached: reached.clone() });
    let addresses = cluster.all().map(|node| cluster.client_address(node));
    let client = Client::builder().addresses(addresses).links(links).connect().await;
    (client.expect("the cluster is there"), reached)
}

/// Runs a transfer whose coordinator ends before `step`.
async fn abandon(cluster: &Cluster, step: Step, value: &str) {
    let (client, reached) = cut_client(cluster, step).await;
    let accounts = client.keyspace("accounts");
    let txn = accounts.txn().put("alice", value.to_owned()).put("zoe", value.to_owned());
    let txn = tokio::spawn(txn.keyspace("audit").put("last", value.to_owned()).commit());
    within(&format!("{step:?} is to be sent"), Duration::from_secs(30), reached.notified()).await;
    txn.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_is_atomic_when_coordinator_dies() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(30)).await;
    cluster.keyspace(&client, "accounts", &["m"]).await;
    cluster.keyspace(&client, "audit", &[]).await;
    let text = "then\n put alice 0\n put zoe 0\n keyspace audit\n put last 0";
    done(&cluster, &["txn", "-k", "accounts", text]).await;
    let read = || {
        let txn = client.keyspace("accounts").txn().get("alice").get("zoe");
        txn.keyspace("audit").get("last").commit()
    };
    let steps = [(Step::Commit, "1", "0"), (Step::Resolve, "2", "2"), (Step::Forget, "3", "3")];
    for (step, written, wanted) in steps {
        abandon(&cluster, step, written).await;
        let began = Instant::now();
        let found = read().await.expect("locks are released");
        let values = found.results.iter().map(|result| match result {
            TxnResult::Range(page) => page.kvs[0].value.clone(),
            other => panic!("{other:?}"),
        });
        assert_eq!(values.collect::<Vec<_>>(), [wanted; 3], "{step:?}");
        println!("keys are free {:?} after the coordinator ended before {step:?}", began.elapsed());
    }
    done(&cluster, &["export", "-k", "accounts,audit", "all-{keyspace}.jsonl"]).await;
    for (keyspace, keys) in [("accounts", 2), ("audit", 1)] {
        let file = cluster.folder().join(format!("all-{keyspace}.jsonl"));
        let text = std::fs::read_to_string(file).expect("the export is complete");
        assert_eq!(text.matches("\"3\"").count(), keys, "{text}");
    }
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_messages_and_a_guard_commit_over_shards() -> Result<(), Failure> {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(30)).await;
    cluster.keyspace(&client, "shop", &["f", "m", "t"]).await;
    let shop = client.keyspace("shop");
    let (jobs, audit, sent) = (client.stream("jobs"), shop.stream("audit"), shop.stream("sent"));
    for stream in [&jobs, &audit, &sent] {
        stream.create(StreamOptions::default()).await?;
    }
    let mut worker = jobs.consumer("mailer").start().await?;
    jobs.publish(NewMessage::default()).await?;
    let job = worker.next().await.expect("the worker runs")?;
    let released = shop.lock("lock").acquire().await?;
    let stale = released.guard();
    released.release().await?;
    let lock = shop.lock("lock").acquire().await?;

    // Five shards take part. The one commit is resolved by the nodes, not by its coordinator, which
    // therefore can't confirm the ack in the other keyspace.
    let (stopping, _) = cut_client(&cluster, Step::Resolve).await;
    let refused = Some(Code::PreconditionFailed);
    for (coordinator, guard, code, count) in [
        (&client, stale, refused, 0),
        (&stopping, lock.guard(), Some(Code::Indeterminate), 1),
        (&client, lock.guard(), refused, 1),
    ] {
        let done = coordinator.transaction(async |t| {
            t.guarded_by(guard.clone());
            t.put("shop", "zoe", "mailed");
            t.publish("shop", "audit", NewMessage::default());
            t.publish("shop", "sent", NewMessage::default());
            t.ack(&job);
            Ok(())
        });
        assert_eq!(done.await.err().map(|failure| failure.code), code);
        assert_eq!((sent.info().await?.next, audit.info().await?.next), (count + 1, count + 1));
        assert_eq!(shop.get("zoe").await?.map_or(0, |kv| kv.version), count);
    }
    let consumer = jobs.info().await?.consumers.remove(0);
    assert_eq!((consumer.held, consumer.waiting, consumer.failures), (0, 0, 0));

    // A lost commit is indeterminate until its outcome is queried.
    let (stopping, _) = cut_client(&cluster, Step::Commit).await;
    let hasty = stopping.keyspace("shop").with_timeout(Duration::from_secs(3));
    let failure = hasty.txn().put("a", "1").put("z", "1").commit().await.expect_err("it is cut");
    let ticket = TxnTicket::of(&failure).ok_or(failure)?.to_string();
    let (code, said) = cluster.run(&["txn", "--outcome", &ticket]).await;
    assert_eq!((code, said.trim()), (1, "aborted; it had no effect"));
    assert_eq!(shop.get("z").await?, None);
    cluster.check_sound();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_anchor_keeps_commits_and_releases_locks() -> Result<(), Failure> {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(Duration::from_secs(30)).await;
    cluster.keyspace(&client, "audit", &[]).await;
    for (step, written) in [(Step::Resolve, "committed"), (Step::Commit, "aborted")] {
        cluster.keyspace(&client, "accounts", &["m"]).await;
        abandon(&cluster, step, written).await;
        client.drop_keyspace("accounts").await?;
        let last = client.keyspace("audit").get("last").await?;
        assert_eq!(last.map(|kv| kv.value), Some("committed".into()), "{step:?}");
    }
    Ok(())
}
