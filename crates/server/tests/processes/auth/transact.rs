//! `Kv.Transact`: repeats through other nodes, and the rights of each part.

use atoll_client::{Bytes, KeyspaceSpec, NewMessage, StreamOptions};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;
use pb::txn_step::Step;

use super::grpc::Caller;
use super::*;
use crate::harness::{done, within};

fn part(keyspace: &str, steps: impl IntoIterator<Item = Step>) -> pb::TxnRequest {
    let then = steps.into_iter().map(|step| pb::TxnStep { step: Some(step) }).collect();
    pb::TxnRequest { keyspace: keyspace.into(), then, ..Default::default() }
}

fn put(key: &'static str, lease: u64) -> Step {
    Step::Put(pb::PutRequest { key: key.into(), lease, ..Default::default() })
}

fn request(sequence: u64, parts: impl Into<Vec<pb::TxnRequest>>) -> pb::TransactRequest {
    let id =
        Some(pb::CommandId { client: 0x5eed, sequence, first_unacknowledged: 0, checksum: None });
    pb::TransactRequest { id, parts: parts.into(), ..Default::default() }
}

async fn send(
    caller: &Caller,
    request: &pb::TransactRequest,
) -> Result<pb::TransactResponse, Failure> {
    let response =
        KvClient::new(caller.channel.clone()).transact(caller.request(request.clone())).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|it| atoll_transport::status::from_status(&it))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_over_keyspaces_applies_once_within_the_users_rights() {
    let cluster = Cluster::start(2, &[]).await;
    done(&cluster, &["stream", "create", "app/sent", "--partitions=2"]).await;
    let root = enable(&cluster).await;
    root.create_keyspace(&KeyspaceSpec::new("etcd")).await.unwrap();
    let (own, other) = (root.keyspace("default"), root.keyspace("etcd"));
    let jobs = own.stream("app/jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    jobs.publish(NewMessage::default()).await.unwrap();
    let mut worker = jobs.consumer("c").from(1).start().await.unwrap();
    let job = within("the delivery", LONG, worker.next()).await.unwrap().unwrap();
    let held = own.lock("app/lock").ttl(LONG).acquire().await.unwrap();

    let (stream, consumer) = ("app/jobs".into(), "c".into());
    let ack = pb::StreamAck { offset: job.id().offset, token: job.id().token.0, stream, consumer };
    let messages = vec![pb::NewStreamMessage::default()];
    let publish =
        pb::StreamPublishRequest { stream: "app/sent".into(), messages, ..Default::default() };
    let guards =
        vec![pb::Guard { lock: "app/lock".into(), token: held.token().0, ..Default::default() }];
    let compare = vec![pb::Compare { key: "app/done".into(), ..Default::default() }];
    let whole = request(
        1,
        [
            pb::TxnRequest { guards, ..part("", [Step::Ack(ack), Step::Publish(publish)]) },
            pb::TxnRequest { compare, ..part("etcd", [put("app/done", 0)]) },
        ],
    );
    let first = Caller::log_in(&cluster.client_address(1), "app").await;
    let second = Caller::log_in(&cluster.client_address(2), "app").await;
    let (a, b) = tokio::try_join!(send(&first, &whole), send(&second, &whole)).unwrap();
    assert_ne!(a.repeated, b.repeated);
    let results = [a, b].map(|it| it.txn.filter(|it| it.succeeded).unwrap().results.len());
    assert_eq!(results.iter().sum::<usize>(), 3);

    // By now its ack, guard and condition would fail, and its anchor has moved to a new shard.
    held.release().await.unwrap();
    root.split("default", Bytes::from("app/m")).await.unwrap();
    for outcome_only in [false, true] {
        let again =
            send(&second, &pb::TransactRequest { outcome_only, ..whole.clone() }).await.unwrap();
        assert!(again.repeated && again.txn.unwrap().succeeded);
    }
    assert_eq!(other.get("app/done").await.unwrap().unwrap().version, 1);
    let late = send(&first, &request(2, whole.parts.clone())).await;
    assert!(!late.is_ok_and(|it| it.txn.unwrap().succeeded), "a new id is a new transaction");

    let lease = other.leases().grant(LONG).await.unwrap();
    let foreign =
        atoll_client::PutOp { key: "secret".into(), lease: Some(lease.id()), ..Default::default() };
    other.put_with(foreign).await.unwrap();
    let guards = vec![pb::Guard { lock: "shared/lock".into(), token: 1, ..Default::default() }];
    for denied in [
        part("etcd", [put("shared/k", 0)]),
        part("etcd", [put("app/k", lease.id().0)]),
        part("system", [put("app/k", 0)]),
        pb::TxnRequest { guards, ..part("etcd", []) },
    ] {
        assert_denied(send(&first, &request(3, [part("", [put("app/k", 0)]), denied])).await);
    }
    let without_id = pb::TransactRequest { id: None, ..whole };
    assert_eq!(send(&first, &without_id).await.unwrap_err().code, Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_learns_the_user_of_a_write_through_any_node_and_api() {
    use atoll_api::{Command, CommandId, Op, PutOp};
    use futures_util::{StreamExt, stream};

    let cluster = Cluster::start(2, &[]).await;
    let root = enable(&cluster).await.keyspace("default");
    let app = log_in(&cluster, "app").await.keyspace("default");
    // The inverse of the hash's factor puts all into the first bucket of the archive.
    let in_bucket = |number: u64| number.wrapping_mul(0xf1de_83e1_9937_733d);
    let key = Bytes::from("app/key");
    let put_of = |client| {
        let sequence = atoll_base::Sequence(1);
        let id = CommandId {
            client: atoll_base::ClientId(client),
            sequence,
            first_unacknowledged: sequence,
            checksum: None,
        };
        Command { id: Some(id), op: Op::Put(PutOp { key: key.clone(), ..PutOp::default() }) }
    };
    // The later clients push the user's whole share of the bucket out of memory.
    let write = async |client| drop(app.carry_out(&key, put_of(client)).await.unwrap());
    stream::iter((1..=216).map(in_bucket)).for_each_concurrent(200, &write).await;
    stream::iter(1..=4600).for_each_concurrent(200, &write).await;

    for node in [1, 2] {
        let caller = Caller::log_in(&cluster.client_address(node), "app").await;
        let id = Some(pb::CommandId { client: in_bucket(300), sequence: 1, ..Default::default() });
        // On a slow machine, the last retry may name its deadline instead of the share.
        eventually("the refusal names the share", LONG, async || {
            let mut put =
                caller.request(pb::PutRequest { key: key.clone(), id, ..Default::default() });
            put.set_timeout(Duration::from_secs(2));
            let refusal = KvClient::new(caller.channel.clone()).put(put).await.unwrap_err();
            refusal
                .message()
                .contains("user app would have 217")
                .then_some(())
                .ok_or(refusal.to_string())
        })
        .await;
    }
    let mut forged = put_of(in_bucket(300));
    forged.op.replace_user(Some("guest".into()));
    assert_denied(app.carry_out(&key, forged).await);
    root.carry_out(&key, put_of(in_bucket(300))).await.unwrap();
}

/// Lets `guest` use the keys of `app`. Returns the client of `root`.
pub(super) async fn enable_two_users(cluster: &Cluster) -> Client {
    let root = add_users(cluster).await;
    let (start, end) = ("app/".into(), KeyEnd::of_prefix(b"app/"));
    let permission =
        Permission { keyspace: "default".into(), start, end, action: Action::ReadWrite };
    grant_guest(&root, permission).await;
    enforce(&root).await;
    root
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_of_a_gateway_share_no_client_id() {
    let cluster = Cluster::start(1, &[]).await;
    enable_two_users(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let guest = Caller::log_in(&cluster.client_address(1), "guest").await;
    let write = |sequence| request(sequence, [part("", [put("app/k", 0)])]);
    send(&app, &write(1)).await.unwrap();
    for sequence in [1, 2] {
        assert!(!send(&guest, &write(sequence)).await.unwrap().repeated);
    }
    assert!(send(&app, &write(1)).await.unwrap().repeated);
    assert!(!send(&app, &write(2)).await.unwrap().repeated);

    // These writes get their ids from the node.
    let puts = [&app, &guest].repeat(20).into_iter().map(|it| it.put("app/k"));
    futures_util::future::try_join_all(puts).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_owns_its_sessions_through_any_api() {
    use atoll_api::{Command, CommandId, Op, PutOp};
    use atoll_base::{ClientId, Sequence};

    let cluster = Cluster::start(1, &[]).await;
    enable_two_users(&cluster).await;
    let root = Caller::log_in(&cluster.client_address(1), "root").await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let write = |sequence| request(sequence, [part("", [put("app/k", 0)])]);
    send(&root, &write(1)).await.unwrap();
    assert!(!send(&app, &write(1)).await.unwrap().repeated);
    assert!(send(&root, &write(1)).await.unwrap().repeated);

    let key = Bytes::from("app/k");
    let id = CommandId {
        client: ClientId(987_654),
        sequence: Sequence(1),
        first_unacknowledged: Sequence(1),
        checksum: None,
    };
    let mut replies = Vec::new();
    for user in ["root", "app", "root"] {
        let keys = log_in(&cluster, user).await.keyspace("default");
        let op = Op::Put(PutOp { key: key.clone(), ..PutOp::default() });
        replies.push(keys.carry_out(&key, Command { id: Some(id), op }).await.unwrap());
    }
    assert_ne!(replies[0], replies[1]);
    assert_eq!(replies[0], replies[2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_settles_the_tickets_of_other_users() {
    use atoll_client::{TxnOutcome, TxnTicket};

    let cluster = Cluster::start(1, &[]).await;
    let root = enable_two_users(&cluster).await;
    root.create_keyspace(&KeyspaceSpec::new("etcd")).await.unwrap();
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let write = |sequence| request(sequence, ["", "etcd"].map(|it| part(it, [put("app/k", 0)])));
    let keyspace = atoll_base::KeyspaceId::DEFAULT.0;
    let [applied, late]: [TxnTicket; 2] =
        [1, 2].map(|it| format!("5eed-{it}-2-{keyspace:x}-6170702f6b").parse().unwrap());
    send(&app, &write(1)).await.unwrap();
    for _ in 0..2 {
        // Another user may have chosen the same id.
        assert_eq!(root.txn_outcome(&applied).await.unwrap_err().code, Code::SessionExpired);
        assert_eq!(root.txn_outcome(&late).await, Ok(TxnOutcome::Aborted));
        assert_eq!(send(&app, &write(2)).await.unwrap_err().code, Code::Conflict);
    }
    let guest = log_in(&cluster, "guest").await;
    assert_eq!(guest.txn_outcome(&applied).await.unwrap_err().code, Code::SessionExpired);

    // These tickets name `app`, so it does not matter that `guest` has the same ids.
    let other = Caller::log_in(&cluster.client_address(1), "guest").await;
    send(&other, &request(3, [part("", [put("app/k", 0)])])).await.unwrap();
    let [applied, late]: [TxnTicket; 2] = [1, 3]
        .map(|it| format!("5eed-{it}-2-{keyspace:x}-6170702f6b-ffffffff-617070").parse().unwrap());
    assert_eq!(root.txn_outcome(&applied).await, Ok(TxnOutcome::Applied { succeeded: true }));
    assert_eq!(guest.txn_outcome(&applied).await, Ok(TxnOutcome::Applied { succeeded: true }));
    assert_eq!(guest.txn_outcome(&late).await.unwrap_err().code, Code::PermissionDenied);
    assert_eq!(root.txn_outcome(&late).await, Ok(TxnOutcome::Aborted));
    assert_eq!(send(&app, &write(3)).await.unwrap_err().code, Code::Conflict);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn highest_sequence_is_refused() {
    let cluster = Cluster::start(1, &[]).await;
    enable_two_users(&cluster).await;
    let app = Caller::log_in(&cluster.client_address(1), "app").await;
    let write = |sequence| request(sequence, [part("", [put("app/k", 0)])]);
    assert_eq!(send(&app, &write(u64::MAX)).await.unwrap_err().code, Code::InvalidArgument);
    send(&app, &write(u64::MAX - 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_leaves_the_transactions_of_other_users_alone() {
    use atoll_api::{Command, CommandId, IntentOp, Op, PartKey, PutOp, TxnOp, TxnStep};
    use atoll_base::{ClientId, KeyspaceId, Sequence};

    let cluster = Cluster::start(1, &[]).await;
    let root = enable_two_users(&cluster).await;
    let keys = root.keyspace("default");
    let at = |key: &'static str| PartKey { keyspace: KeyspaceId::DEFAULT, key: key.into() };
    let id = |sequence| CommandId {
        client: ClientId(7),
        sequence: Sequence(sequence),
        first_unacknowledged: Sequence(1),
        checksum: None,
    };
    let run = async |user: &str, id: Option<CommandId>, op: IntentOp| {
        let command = Command { id, op: Op::Intent(op) };
        let keys = log_in(&cluster, user).await.keyspace("default");
        keys.carry_out(&at("app/k").key, command).await.unwrap();
    };
    // The first prepare has the id of the guest's decision, the second that of its next request.
    for (committed, prepared) in [(1, 1), (2, 3)] {
        let (anchor, intents, part) = (at("app/guest"), vec![at("app/k")], TxnOp::default());
        let commit = IntentOp::Commit { anchor, intents, part, guards: Vec::new(), after: None };
        run("guest", Some(id(committed)), commit).await;
        let write = TxnStep::Put(PutOp { key: "app/k".into(), ..PutOp::default() });
        let part = TxnOp { then: vec![write], ..TxnOp::default() };
        let (txn, key, anchor) = (id(prepared).into(), "app/k".into(), at("app/anchor"));
        run("app", None, IntentOp::Prepare { txn, key, anchor, part, guards: Vec::new() }).await;
        let read = async || keys.get("app/k").await.map_err(|it| it.message);
        assert!(eventually("the intent is resolved", LONG, read).await.is_none());
    }
}
