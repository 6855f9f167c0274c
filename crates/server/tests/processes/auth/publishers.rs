//! A user who may only publish to a stream.

use atoll_api::{Command, Op, StreamOp, StreamStep, TxnOp, TxnStep};
use atoll_client::{Bytes, NamedJob, NewMessage, QueuedJobState};
use serde_json::json;

use super::grpc::Caller;
use super::*;
use crate::harness::{done, http_json, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_cannot_settle_the_job_of_a_worker() {
    let cluster = Cluster::start(1, &[]).await;
    let address = cluster.client_address(1);
    done(&cluster, &["stream", "create", "plain"]).await;
    done(&cluster, &["stream", "create", "parts", "--partitions=2"]).await;
    let root = enable(&cluster).await;
    let permission = Permission {
        keyspace: "default".into(),
        start: "".into(),
        end: KeyEnd::ToEnd,
        action: Action::Write,
    };
    grant_guest(&root, permission).await;
    let guest = log_in(&cluster, "guest").await;
    let header = format!("authorization: {}\r\n", Caller::log_in(&address, "guest").await.token);
    let mut names = root.keyspaces().await.unwrap().into_iter().map(|it| it.keyspace.name);
    let partitions = names.find(|name| root.catalog().stream_in(name).is_some()).unwrap();
    for (stream, home) in [("plain", "default"), ("parts", partitions.as_str())] {
        let queue = guest.keyspace("default").stream(stream);
        let published = queue.publish_job(NewMessage::default()).await.unwrap();
        let jobs = root.keyspace("default").stream(stream);
        let mut worker = jobs.consumer("c").from(1).start().await.unwrap();
        let job = within("the delivery", LONG, worker.next()).await.unwrap().unwrap();
        assert_eq!(published.id, job.job_id(), "a publisher gets the whole id");
        let id = job.id();

        let ack =
            json!({ "stream": stream, "consumer": "c", "offset": id.offset, "token": id.token.0 });
        let txn = json!({ "then": [{ "ack": ack }] });
        let transact = json!({ "id": { "client": 7, "sequence": 1 }, "parts": [txn] });
        for (route, body) in [
            ("streams/ack", &ack),
            ("streams/nak", &ack),
            ("streams/reject", &ack),
            ("streams/postpone", &ack),
            ("kv/txn", &txn),
            ("kv/transact", &transact),
        ] {
            let (_, response) =
                http_json(&address, &format!("POST /v1/{route}"), &header, body).unwrap();
            assert_eq!(response["error"]["code"], "permission_denied", "{route}: {response}");
        }

        let home = guest.keyspace(home);
        let ack = TxnStep::Stream(StreamStep::Ack(id.clone()));
        let nak = TxnStep::Stream(StreamStep::Nak { delivery: id.clone(), pause_ms: None });
        for op in [
            Op::Stream(StreamOp::Ack(id.clone())),
            Op::Stream(StreamOp::Nak { delivery: id.clone(), pause_ms: None }),
            Op::Txn(TxnOp { then: vec![ack], ..Default::default() }),
            Op::Txn(TxnOp { otherwise: vec![nak], ..Default::default() }),
        ] {
            assert_denied(home.carry_out(&Bytes::new(), Command::anonymous(op)).await);
        }
        let fail = StreamOp::Fail { delivery: id.clone(), pause_ms: None, reason: "no".into() };
        assert_denied(home.carry_out(&Bytes::new(), Command::anonymous(Op::Stream(fail))).await);
        let keyspace = guest.keyspace("default");
        let queue = keyspace.stream(stream);
        assert_denied(queue.list_jobs("c", QueuedJobState::InProgress, None, 1).await);
        assert_denied(queue.count_jobs("c").await);
        assert_denied(queue.cancel_job(job.job_id()).await);
        assert_denied(queue.run_job_now(job.job_id()).await);
        assert_denied(queue.purge_jobs().await);
        assert_denied(queue.purge_dead_jobs().await);
        assert_denied(keyspace.txn().cancel_job(stream, job.job_id()).commit().await);
        let named = || NamedJob::new("n", NewMessage::default());
        assert_denied(queue.publish_named_job(named()).await);
        assert_denied(queue.cancel_named_job("n").await);
        assert_denied(keyspace.txn().publish_named_job(stream, named()).commit().await);
        assert_denied(keyspace.txn().cancel_named_job(stream, "n").commit().await);
        queue.publish_job_at(NewMessage::default(), std::time::UNIX_EPOCH).await.unwrap();
        job.ack().await.unwrap();
    }
}
