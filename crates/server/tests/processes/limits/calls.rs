//! The calls that the rows of [`sizes`](super::sizes) make through the various APIs.

use std::ops::Range;

use atoll_client::pull::{PullOp, PullOptions, PullReply, Select, Start};
use atoll_client::{Code, Failure, LeaseId, NewMessage, PutOp, Stream, StreamOptions, TxnStep};
use atoll_cluster::catalog::schedule::Schedule;
use atoll_transport::stub::etcdserverpb::kv_client::KvClient;
use atoll_wire::etcd::etcdserverpb as etcd;
use etcd::request_op::Request;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::{LONG, Team};
use crate::auth::grpc::Caller;
use crate::harness::post_json;
use crate::jetstream::Nats;

/// The refusal of an API that has other errors than a [`Failure`].
fn refusal(text: impl ToString) -> Failure {
    Failure::new(Code::TooLarge, text.to_string())
}

pub(super) fn of_status(status: tonic::Status) -> Failure {
    refusal(status)
}

/// For limits that shorten a result instead of refusing the call.
pub(super) fn expect_count(got: u64, wanted: u64) -> Result<(), Failure> {
    if got == wanted { Ok(()) } else { Err(refusal(format!("got {got} of {wanted}"))) }
}

pub(super) fn etcd_put(key: &str, bytes: u64) -> Request {
    Request::RequestPut(crate::etcd::store::put(key, &"x".repeat(bytes as usize)))
}

pub(super) fn etcd_txn(steps: impl IntoIterator<Item = Request>) -> Request {
    let success = steps.into_iter().map(|it| etcd::RequestOp { request: Some(it) }).collect();
    Request::RequestTxn(etcd::TxnRequest { success, ..Default::default() })
}

/// Divides `0..count` into ranges of `size` numbers.
fn batches(count: u64, size: u64) -> impl Iterator<Item = Range<u64>> {
    (0..count).step_by(size as usize).map(move |first| first..count.min(first + size))
}

pub(super) fn put_consumer(n: u64, filters: Vec<bytes::Bytes>) -> PullOp {
    let options = PullOptions { filters, wait_ms: vec![3_600_000], ..PullOptions::default() };
    PullOp::PutConsumer { name: n.to_string().into(), options, start: Start::New, replaces: None }
}

impl Team<'_> {
    pub(super) fn key(&self, n: u64) -> String {
        format!("{}{n:06}", self.user)
    }

    pub(super) async fn put_together(&self, keys: Range<u64>, bytes: usize) -> Result<(), Failure> {
        let txn = keys.fold(self.keys.txn(), |txn, n| txn.put(self.key(n), vec![0; bytes]));
        txn.commit().await.map(drop)
    }

    /// Writes the user's first `count` keys.
    pub(super) async fn fill(&self, count: u64, bytes: usize) -> Result<(), Failure> {
        for keys in batches(count, if bytes == 0 { 1000 } else { 4 }) {
            self.put_together(keys, bytes).await?;
        }
        Ok(())
    }

    pub(super) async fn fill_lease(&self, count: u64) -> Result<LeaseId, Failure> {
        let (id, _) = self.keys.leases().grant_only(None, LONG * 9).await?;
        let put = |n| PutOp { key: self.key(n).into(), lease: Some(id), ..PutOp::default() };
        for keys in batches(count, 1000) {
            keys.fold(self.keys.txn(), |txn, n| txn.step(TxnStep::Put(put(n)))).commit().await?;
        }
        Ok(id)
    }

    /// Creates the user's stream, after the deletion of an earlier one has ended.
    pub(super) async fn stream(&self) -> Result<Stream, Failure> {
        let stream = self.keys.stream(self.user);
        loop {
            match stream.create(StreamOptions::default()).await {
                Err(failure) if failure.message.contains("is being deleted") => {}
                created => return created.map(|()| stream),
            }
        }
    }

    pub(super) async fn publish(&self, set: impl Fn(&mut NewMessage)) -> Result<(), Failure> {
        let mut message = NewMessage::default();
        set(&mut message);
        self.stream().await?.publish(message).await.map(drop)
    }

    pub(super) async fn add_pull_consumers(&self, to: &Stream, count: u64) -> Result<(), Failure> {
        for some in batches(count, 50) {
            try_join_all(some.map(|n| to.pull_command(put_consumer(n, Vec::new())))).await?;
        }
        Ok(())
    }

    /// Has each of the consumers take `count` messages, as JetStream's gateway does.
    pub(super) async fn take_without_acks(
        &self,
        consumers: u64,
        count: u64,
    ) -> Result<(), Failure> {
        let stream = self.stream().await?;
        self.add_pull_consumers(&stream, consumers).await?;
        for some in batches(count, 1000) {
            stream.publish_all(some.map(|_| NewMessage::default()).collect()).await?;
        }
        for consumer in 0..consumers {
            let mut taken = 0;
            while let more @ 1.. = take_page(&stream, consumer).await? {
                taken += more as u64;
            }
            expect_count(taken, count)?;
        }
        stream.delete().await
    }

    /// The stream that the user has made through JetStream.
    pub(super) fn nats_stream(&self) -> &'static str {
        if self.user == "app" { "A" } else { "B" }
    }

    pub(super) async fn nats_request(&self, subject: &str, body: &str) -> Result<(), Failure> {
        let mut nats = Nats::connect(&self.nodes.addresses[0], self.user).await;
        nats.store(subject, "", body).await.get("error").map_or(Ok(()), |it| Err(refusal(it)))
    }

    pub(super) async fn add_consumer(&self, mut config: Value) -> Result<(), Failure> {
        config["ack_policy"] = "explicit".into();
        let stream = self.nats_stream();
        let request = json!({ "stream_name": stream, "config": config }).to_string();
        self.nats_request(&format!("$JS.API.CONSUMER.CREATE.{stream}"), &request).await
    }

    /// Keeps a pull request open at each of `count` consumers.
    pub(super) async fn pull_from_consumers(&self, count: u64) -> Result<(), Failure> {
        let mut nats = Nats::connect(&self.nodes.addresses[0], self.user).await;
        let mut subject = String::new();
        // The requests of an earlier call are still open.
        let first = if self.held.borrow().is_empty() { 0 } else { count - 1 };
        for some in batches(count, 100).filter(|it| it.end > first) {
            let name = self.key(some.start);
            let config = json!({ "name": name, "subjects": [format!("{}.{name}", self.user)] });
            nats.must(&format!("STREAM.CREATE.{name}"), config).await;
            for n in some {
                nats.add_consumer(&format!("{name}.c{n}"), json!({})).await;
                subject = format!("$JS.API.CONSUMER.MSG.NEXT.{name}.c{n}");
                nats.publish(&subject, "_INBOX.pull", "", "1").await;
            }
        }
        nats.publish(&subject, "_INBOX.pull", "", r#"{"batch":1,"expires":1000000}"#).await;
        let first = nats.try_next("pull").await.expect("a connection");
        self.hold(nats);
        if first.status() == Some("408") { Ok(()) } else { Err(refusal(format!("{first:?}"))) }
    }

    /// Gives a new connection `count` subscriptions, of which the test's client makes two itself.
    pub(super) async fn subscribe(&self, count: u64) -> Result<(), Failure> {
        let mut nats = Nats::connect(&self.nodes.addresses[0], self.user).await;
        let lines = (2..count).map(|n| format!("SUB open.{n} {n}")).chain(["PING".into()]);
        nats.send(&Vec::from_iter(lines).join("\r\n")).await;
        nats.must("INFO", Value::Null).await;
        nats.errors.first().map_or(Ok(()), |it| Err(refusal(it)))
    }

    /// Returns a connection of the user, and a request of etcd's API for the team's keyspace.
    pub(super) async fn grpc<T>(&self, message: T) -> (Channel, tonic::Request<T>) {
        let caller = Caller::log_in(&self.nodes.cluster.client_address(1), self.user).await;
        let mut request = caller.request(message);
        request.metadata_mut().insert("atoll-keyspace", self.keys.name().parse().expect("ASCII"));
        (caller.channel, request)
    }

    pub(super) fn etcd_range(&self, keys: Range<u64>) -> etcd::RangeRequest {
        let (key, range_end) = (self.key(keys.start).into(), self.key(keys.end).into());
        etcd::RangeRequest { key, range_end, ..Default::default() }
    }

    pub(super) async fn etcd(&self, call: Request) -> Result<(), Failure> {
        let (channel, request) = self.grpc(()).await;
        let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let result = match call {
            Request::RequestPut(it) => kv.put(request.map(|()| it)).await.map(drop),
            Request::RequestRange(it) => kv.range(request.map(|()| it)).await.map(drop),
            Request::RequestTxn(it) => kv.txn(request.map(|()| it)).await.map(drop),
            Request::RequestDeleteRange(it) => {
                kv.delete_range(request.map(|()| it)).await.map(drop)
            }
        };
        result.map_err(of_status)
    }

    pub(super) async fn post(&self, path: &str, body: String) -> Result<(), Failure> {
        let address = self.nodes.cluster.client_address(1);
        let (token, keyspace) = (Caller::log_in(&address, self.user).await.token, self.keys.name());
        let headers =
            format!("Authorization: {token}\r\nGrpc-Metadata-Atoll-Keyspace: {keyspace}\r\n");
        let (status, values) = post_json(&address, path, &headers, &body);
        if status == 200 { Ok(()) } else { Err(refusal(Value::from_iter(values))) }
    }

    /// Sends a request with a few more than `count` values.
    pub(super) async fn post_values(&self, count: u64) -> Result<(), Failure> {
        let request = json!({ "key": "YQ==", "ignored": vec![0; count as usize] });
        self.post("/v3/kv/range", request.to_string()).await
    }

    /// Has `root` add schedules of backups and remove them again. No node may run them.
    pub(super) async fn schedule_backups(
        &self,
        count: u64,
        set: impl Fn(&mut Schedule),
    ) -> Result<(), Failure> {
        let location = self.nodes.cluster.folder().join("backups").display().to_string();
        let mut schedule = Schedule { location, every: LONG, keep: LONG, ..Schedule::default() };
        set(&mut schedule);
        let mut result = Ok(());
        for n in 0..count {
            schedule.name = self.key(n);
            result = result.and(self.root.add_schedule(&schedule).await);
        }
        for n in 0..count {
            result = result.and(self.root.remove_schedule(&self.key(n)).await);
        }
        result
    }
}

/// Returns the number of new messages that a pull consumer has taken.
async fn take_page(stream: &Stream, consumer: u64) -> Result<usize, Failure> {
    let consumer = bytes::Bytes::from(consumer.to_string());
    let until = tokio::time::Instant::now() + LONG;
    let page = stream.scan(Select::Consumer(consumer.clone()), 0, 1000, None, until).await?;
    let page = page.expect("a scan that doesn't wait");
    let offsets = page.fresh.iter().map(|it| it.offset).collect();
    let take = PullOp::Take { consumer, version: page.seen.version, offsets, cursor: page.resume };
    let PullReply::Taken(taken) = stream.pull_command(take).await? else { panic!("another reply") };
    Ok(taken.iter().flatten().count())
}
