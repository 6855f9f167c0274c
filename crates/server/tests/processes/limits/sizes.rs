//! The limits of one request, and of one stream, consumer or connection.
//!
//! At each limit a user is served. Just beyond it the user is refused with the limit, and can go
//! on. Before that, a second user makes small calls of the same kind, in that keyspace and in another.

use std::time::Duration;

use atoll_api::{Op, StreamOp};
use atoll_client::{
    Action, AuthChange, Client, Code, Failure, Happened, KeyEnd, Keys, Keyspace, KeyspaceSpec,
    LeaseId, NewMessage, Permission, Previous, Schedule, Secret, StreamOptions, password,
};
use atoll_transport::stub::etcdserverpb::lease_client::LeaseClient;
use atoll_wire::etcd::etcdserverpb as etcd;
use etcd::request_op::Request;
use futures_util::future::try_join_all;
use serde_json::json;

use super::calls::{etcd_put, etcd_txn, expect_count, of_status};
use super::{LONG, Step, Team, log_in, start_node};

/// A value that has nearly 1 MiB with its key.
const NEARLY_MIB: usize = (1 << 20) - 1024;
const NATS_KEYSPACE: &str = "nats";
const SECOND: Duration = Duration::from_secs(1);

pub(super) struct SizeLimit {
    /// The page of the manual, a colon, and its words for the limit.
    pub(super) manual: &'static str,
    /// The largest size that is served.
    max: u64,
    /// A part of the refusal of the next size.
    told: &'static str,
    /// Makes a call of size `n`.
    call: Step,
}

/// Each row is the manual's words, `max`, `told` and the call.
macro_rules! rows {
    ($($manual:literal, $max:expr, $told:literal, |$team:pat_param, $n:pat_param| $body:expr;)*) => {
        &[$(SizeLimit { manual: $manual, max: $max, told: $told, call: step!(|$team, $n| $body) }),*]
    };
}

pub(super) const QUICK: &[SizeLimit] = rows! {
    "configuration: `key_bytes_max` | `16KiB`", 16 << 10, "16384",
        |team, n| team.keys.put(text(n), "").await;
    "configuration: `value_bytes_max` | `8MiB`", 8 << 20, "8388608",
        |team, n| team.keys.put(team.user, text(n)).await;
    "transactions: `txn_ops_max`](configuration.md) (1,024)", 1024, "1024",
        |team, n| team.put_together(0..n, 0).await;
    "transactions: written to one shard | 8 MiB", 8, "8388608", |team, n| {
        let txn = (0..n).fold(team.keys.txn(), |txn, n| txn.put(team.key(n), vec![0; NEARLY_MIB]));
        txn.keyspace(NATS_KEYSPACE).put(team.user, "").commit().await
    };
    "transactions: otherwise `message_bytes_max` (16 MiB)", 16, "16777216",
        |team, n| team.put_together(0..n, NEARLY_MIB).await;
    "transactions: results from one shard | 14 MiB", 14, "14680064", |team, n| {
        team.fill(n, NEARLY_MIB).await?;
        (0..n).fold(team.keys.txn(), |txn, n| txn.get(team.key(n))).commit().await
    };
    "transactions: reads in one shard | 256 MiB", 256, "268435456", |team, n| {
        team.fill(1, NEARLY_MIB).await?;
        let compare = || atoll_client::when::value_is(team.key(0), "");
        (0..n).fold(team.keys.txn(), |txn, _| txn.when(compare())).commit().await
    };
    "locks: leases that one request renews | 100,000", 100_000, "100000",
        |team, n| team.keys.keep_alive(&"".into(), (1..=n).map(LeaseId).collect()).await;
    "locks: candidate in an election | 16 KiB", 16 << 10, "16384",
        |team, n| team.keys.election(team.user).campaign(text(n)).await?.resign().await;
    "locks: guards of one write | 16", 16, "16", |team, n| {
        let acquire = async |n| team.keys.lock(team.key(n)).shared().acquire().await;
        let held = try_join_all((0..n).map(acquire)).await?;
        let guarded = held.iter().fold(team.keys.clone(), |keys, it| keys.guarded_by(it.guard()));
        guarded.put(team.user, "").await
    };
    "streams: one publish | 1,000 messages", 1000, "1000", |team, n| {
        let (stream, messages) = (team.stream().await?, vec![NewMessage::default(); n as usize]);
        let publish = StreamOp::Publish { stream: stream.name().clone(), messages };
        team.keys.apply(Op::Stream(publish)).await
    };
    "streams: 1 MiB together", 1 << 20, "1048576",
        |team, n| team.publish(|it| it.body = text(n).into()).await;
    "streams: key or subject of a message | 128,000 bytes", 128_000, "128000",
        |team, n| team.publish(|it| it.key = text(n).into()).await;
    "streams: subject of a message | 128,000 bytes", 128_000, "128000",
        |team, n| team.publish(|it| it.subject = text(n).into()).await;
    "streams: id of a message | 16 KiB", 16 << 10, "16384",
        |team, n| team.publish(|it| it.id = Some(text(n).into())).await;
    "streams: delay | 366 days", 366 * 86_400_000, "31622400000",
        |team, n| team.publish(|it| it.delay_ms = n).await;
    "streams: has in progress | 1,024", 1024, "1024",
        |team, n| team.stream().await?.consumer("c").prefetch(n).start().await?.close().await;
    "streams: name of a stream with partitions | 247 bytes", 247, "247",
        |team, n| team.keys.stream(text(n)).create_with_partitions(Default::default(), 2).await;
    "managing-jobs: message has at most 16 KiB", 16 << 10, "16384", |team, n| {
        let message = NewMessage { body: text(n).into(), ..NewMessage::default() };
        team.stream().await?.set_schedule("s", Schedule::every(LONG, message)).await
    };
    "managing-jobs: pages of up to 1,000", 1000, "1000",
        |team, n| team.stream().await?.schedules("", n).await;
    "subjects: subject | 1 KiB", 1024, "1024",
        |team, n| team.keys.client().publish(text(n), "").await;
    "subjects: message with its headers | 1 MiB", 1 << 20, "1048576",
        |team, n| team.keys.client().publish("open", text(n)).await;
    "streams: subject patterns of a stream | 1,024", 1024, "1024", |team, n| {
        let stream = team.stream().await?;
        stream.set_subjects(&patterns(team, 0, n)).await?;
        stream.delete().await
    };
    "security: nine tenths of the 28,000 patterns", 25, "this user would have 26001",
        |team, n| set_thousands_of_patterns(team, &team.keys, n).await;
    // The two streams of JetStream have two more.
    "streams: subject patterns of all streams | 30,000", 29, "30000",
        |team, n| set_thousands_of_patterns(team, &team.root.keyspace(team.keys.name()), n).await;
    "jetstream: stream or consumer | 4 KiB", 3, "4096",
        |team, n| team.add_consumer(json!({ "description": text(n << 10) })).await;
    "jetstream: filters of a consumer | 16", 16, "16", |team, n| {
        let filters = Vec::from_iter((0..n).map(|n| format!("{}.{n}", team.nats_stream())));
        team.add_consumer(json!({ "filter_subjects": filters })).await
    };
    "jetstream: consumers of a stream | 1,000", 1000, "1000", |team, n| {
        let stream = team.stream().await?;
        team.add_pull_consumers(&stream, n).await?;
        stream.delete().await
    };
    "etcd: key | 16 KiB", 16 << 10, "request is too large",
        |team, n| team.etcd(etcd_put(&text(n), 0)).await;
    "configuration: `etcd_request_bytes_max` | `1536KiB`", 1535, "request is too large",
        |team, n| team.etcd(etcd_put(team.user, n << 10)).await;
    "configuration: `etcd_txn_ops_max` | `128`", 128, "too many operations",
        |team, n| team.etcd(etcd_txn((0..n).map(|n| etcd_put(&team.key(n), 0)))).await;
    "etcd: nested transactions | 8 levels", 8, "8",
        |team, n| team.etcd((0..n).fold(etcd_put(team.user, 0), |it, _| etcd_txn([it]))).await;
    "etcd: 4 MiB with `prev_kv`", 4, "request is too large", |team, n| {
        team.fill(n, NEARLY_MIB).await?;
        let etcd::RangeRequest { key, range_end, .. } = team.etcd_range(0..n);
        let delete = etcd::DeleteRangeRequest { key, range_end, prev_kv: true };
        team.etcd(Request::RequestDeleteRange(delete)).await
    };
    "etcd: results of a transaction | 14 MiB", 14, "request is too large", |team, n| {
        team.fill(n, NEARLY_MIB).await?;
        team.etcd(etcd_txn((0..n).map(|n| Request::RequestRange(team.etcd_range(n..n + 1))))).await
    };
    "json: 50,000 JSON values", 49, "50000", |team, n| team.post_values(n * 1000).await;
    "etcd: JSON request | 4 MiB by default", 4095, "4194304",
        |team, n| team.post("/v3/kv/range", r#"{"key":"YQ=="}"#.to_owned() + &spaces(n << 10)).await;
    "security: Names have up to 128 bytes", 128, "128", |team, n| {
        let role = text(n);
        team.root.change_auth(&AuthChange::AddRole { role: role.clone() }).await?;
        team.root.change_auth(&AuthChange::DeleteRole { role }).await
    };
    "security: passwords up to 1,024", 1024, "1024", |_, n| password::hash(&Secret::new(text(n)));
    "backup-schedules: schedules of a cluster | 16", 16, "16",
        |team, n| team.schedule_backups(n, |_| {}).await;
    "backup-schedules: at most `--keep`", 60, "60s",
        |team, n| team.schedule_backups(1, |it| it.every = SECOND * n as u32).await;
    "backup-schedules: divided by `--every` | 10,000", 10_000, "10000",
        |team, n| team.schedule_backups(1, |it| it.keep = it.every * n as u32).await;
    "backup-schedules: public keys of a schedule | 16", 16, "16",
        |team, n| team.schedule_backups(1, |it| it.recipients = names(n)).await;
    "backup-schedules: `--exclude` | 256", 256, "256",
        |team, n| team.schedule_backups(1, |it| it.excluded = names(n)).await;
};

/// Rows that need much data. The soak runs them.
pub(super) const LARGE: &[SizeLimit] = rows! {
    "transactions: shards of one transaction | 64", 64, "64", |team, n| {
        for n in 1..n {
            // An earlier call may have made this split.
            _ = team.root.split(team.keys.name(), team.key(n)).await;
        }
        team.put_together(0..n, 0).await
    };
    "transactions: replaces in one shard | 64 MiB", 64, "67108864", |team, n| {
        team.fill(n, NEARLY_MIB).await?;
        team.put_together(0..n, 0).await
    };
    "transactions: the client compares | 100,000 keys", 100_000, "100000", |team, n| {
        team.fill(n, 0).await?;
        let keys = || Keys::between(team.key(0), team.key(n));
        let read = |it: atoll_client::Transaction| async move {
            it.range(team.keys.name(), keys()).await
        };
        team.keys.client().transaction(read).await
    };
    "streams: partitions of a stream | 256", 256, "256", |team, n| {
        let stream = team.keys.stream(team.key(n));
        stream.create_with_partitions(StreamOptions::default(), n as u32).await?;
        stream.delete().await
    };
    "subjects: subscriptions of a connection | 100,000", 100_000, "maximum subscriptions",
        |team, n| team.subscribe(n).await;
    "jetstream: unacknowledged messages of a consumer | 50,000", 50_000, "got 50000",
        |team, n| team.take_without_acks(1, n).await;
    "jetstream: unacknowledged messages of a shard's consumers | 1,000,000", 18, "got 16",
        |team, n| team.take_without_acks(n, if n > SMALL { 50_000 } else { 1000 }).await;
    "jetstream: consumers in use on a node | 10,000", 9000, "409",
        |team, n| team.pull_from_consumers(n).await;
    "security: 1,000 permissions per role", 1000, "1000", |team, n| {
        let role = team.key(n);
        team.root.change_auth(&AuthChange::AddRole { role: role.clone() }).await?;
        for start in names(n).into_iter().map(Into::into) {
            let (keyspace, end, action) = ("other".into(), KeyEnd::Single, Action::Read);
            let permission = Permission { keyspace, start, end, action };
            team.root.change_auth(&AuthChange::Grant { role: role.clone(), permission }).await?;
        }
        team.root.change_auth(&AuthChange::DeleteRole { role }).await
    };
    "etcd: compare over a range | 100,000 keys", 100_000, "request is too large", |team, n| {
        team.fill(n, 0).await?;
        let etcd::RangeRequest { key, range_end, .. } = team.etcd_range(0..n);
        let delete = etcd::DeleteRangeRequest { key, range_end, prev_kv: false };
        team.etcd(Request::RequestDeleteRange(delete)).await
    };
    "etcd: inside a transaction | 20,000 keys", 20_000, "request is too large", |team, n| {
        team.fill(n, 0).await?;
        team.keys.delete(team.user).await?;
        let range = Request::RequestRange(team.etcd_range(0..n));
        let result = team.etcd(etcd_txn([etcd_put(team.user, 0), range])).await;
        assert_eq!(team.keys.get(team.user).await?.is_some(), result.is_ok(), "{result:?}");
        result
    };
    "etcd: range | 256 MiB", 256, "268435456", |team, n| {
        team.fill(n, NEARLY_MIB).await?;
        team.etcd(Request::RequestRange(team.etcd_range(0..n))).await
    };
    "etcd: LeaseTimeToLive lists | 10,000", 10_000, "got 10000", |team, n| {
        team.keys.delete_range(Keys::prefix(team.user), Previous::Drop).await?;
        let id = team.fill_lease(n).await?.0.cast_signed();
        let (channel, request) = team.grpc(etcd::LeaseTimeToLiveRequest { id, keys: true }).await;
        let listed = LeaseClient::new(channel).lease_time_to_live(request).await;
        expect_count(listed.map_err(of_status)?.into_inner().keys.len() as u64, n)
    };
    "scaling: 4,096 shards of a new keyspace", 4096, "4096", |team, n| {
        let spec = KeyspaceSpec { shards: Some(n as u32), ..KeyspaceSpec::new(format!("wide{n}")) };
        team.root.create_keyspace(&spec).await?;
        team.root.drop_keyspace(&spec.name).await
    };
};

/// The size of the second user's calls.
const SMALL: u64 = 2;

fn text(bytes: u64) -> String {
    "x".repeat(bytes as usize)
}

fn spaces(bytes: u64) -> String {
    " ".repeat(bytes as usize)
}

/// Patterns of the user's subjects, which differ for each `stream`.
fn patterns(team: &Team<'_>, stream: u64, count: u64) -> Vec<String> {
    (0..count).map(|n| format!("{}.{stream}.{n}", team.user)).collect()
}

/// Gives so many streams a thousand patterns each, and deletes them again.
async fn set_thousands_of_patterns(
    team: &Team<'_>,
    keys: &Keyspace,
    thousands: u64,
) -> Result<(), Failure> {
    let streams = Vec::from_iter((0..thousands).map(|n| keys.stream(team.key(n))));
    let mut result = Ok(());
    for (n, stream) in (0..).zip(&streams) {
        stream.create(StreamOptions::default()).await?;
        result = result.and(stream.set_subjects(&patterns(team, n, 1000)).await);
    }
    for stream in streams {
        stream.delete().await?;
    }
    result
}

fn names(count: u64) -> Vec<String> {
    (0..count).map(|n| format!("n{n}")).collect()
}

async fn check(limit: &SizeLimit, [first, second, other]: &[Team<'_>; 3]) -> Result<(), String> {
    let SizeLimit { max, told, call, .. } = *limit;
    for team in [first, second, other] {
        // An earlier row may have left it.
        _ = team.keys.stream(team.user).delete().await;
    }
    call(first, max).await.map_err(|it| format!("at the limit: {it}"))?;
    let refusal: Failure = call(first, max + 1).await.err().ok_or("served beyond the limit")?;
    let is_definite = refusal.happened == Happened::No && refusal.code != Code::DeadlineExceeded;
    if !is_definite || !refusal.message.contains(told) {
        return Err(format!("beyond the limit: {refusal:.300}"));
    }
    call(second, SMALL).await.map_err(|it| format!("the second user: {it}"))?;
    call(other, SMALL).await.map_err(|it| format!("the other keyspace: {it}"))?;
    _ = first.keys.stream(first.user).delete().await;
    call(first, SMALL).await.map_err(|it| format!("the first user can't go on: {it}"))
}

/// Checks the rows on a new node, and returns their faults.
async fn faults_of(limits: &[SizeLimit]) -> Vec<(&'static str, String)> {
    let (mut nodes, root) = start_node(&[], &["own", NATS_KEYSPACE], NATS_KEYSPACE).await;
    let app = log_in(&nodes.cluster, "app", LONG).await.expect("a login");
    let guest = log_in(&nodes.cluster, "guest", LONG).await.expect("a login");
    let team = |(user, client, name): (_, &Client, _)| {
        Team::new(&nodes, &root, user, client.keyspace(name))
    };
    let mut faults = Vec::new();
    for limit in limits {
        let began = std::time::Instant::now();
        let teams = [("app", &app, "own"), ("guest", &guest, "own"), ("guest", &guest, "other")];
        let result = check(limit, &teams.map(team)).await;
        println!("{}: {result:?} in {:.1?}", limit.manual, began.elapsed());
        faults.extend(result.err().map(|fault| (limit.manual, fault)));
    }
    nodes.cluster.check_sound();
    faults
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_at_a_limit_is_served_and_a_larger_one_is_refused() {
    assert_eq!(faults_of(QUICK).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes: `cargo x limits` runs it"]
async fn limits_that_need_much_data_hold() {
    let mut faults = Vec::new();
    for limit in LARGE.chunks(1) {
        faults.extend(faults_of(limit).await);
    }
    assert_eq!(faults, []);
}
