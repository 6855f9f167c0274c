//! One team runs into each limit while another team uses a keyspace of its own.
//!
//! At every limit the first team is told or slowed, a second user of its keyspace fares as the row
//! says, the other team is served, and the first team can go on once it has freed something. The
//! node has 1 GiB of memory for all of that.

use std::any::Any;
use std::cell::RefCell;
use std::time::Duration;

use atoll_client::{
    Action, AuthChange, Client, Code, Failure, KeyEnd, Keys, Keyspace, KeyspaceSpec, LeaseId,
    NewMessage, NodeId, Options, Permission, Previous, Schedule, Secret, Stream, StreamOptions,
};
use atoll_cluster::{MessagesQuery, ReadFrom, RequestBody, StreamQuery};
use atoll_transport::status::from_status;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;
use futures_util::StreamExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use serde_json::json;

use crate::auth::grpc::Caller;
use crate::auth::{PASSWORD, enable};
use crate::harness::{Cluster, done, eventually, within};
use crate::jetstream::{Nats, Nodes};

const LONG: Duration = Duration::from_secs(60);
/// The timeout of calls that a limit makes wait.
const SHORT: Duration = Duration::from_secs(1);

type Step = for<'a> fn(&'a Team<'a>, u64) -> LocalBoxFuture<'a, Result<(), Failure>>;

struct Limit {
    /// Also the name of the team's keyspace.
    name: &'static str,
    /// The keyspace's byte quota and rate quota.
    quota: (Option<u64>, Option<u64>),
    /// Takes item `n` of the resource.
    take: Step,
    /// So many items are taken concurrently.
    at_once: u64,
    /// A part of the error at the limit.
    told: &'static str,
    second_user: SecondUser,
    /// Frees item `n`, if dropping what the team holds does not.
    free: Step,
}

/// What becomes of a second user of the keyspace while the first one is at the limit.
#[derive(Clone, Copy)]
enum SecondUser {
    /// It has a share of its own.
    Served,
    /// Likewise. `root` can then take the rest, and is told this.
    ServedUntil(&'static str),
    /// It is told the same, because a quota is that of the whole keyspace.
    Refused,
    /// Its writes are refused, because the first user's writes use up the rate quota.
    OverRate,
}

macro_rules! step {
    (|$team:pat_param, $n:pat_param| $body:expr) => {
        |$team, $n| Box::pin(async move { $body.map(drop) })
    };
}

mod calls;
mod manual;
mod sizes;

const NOTHING: Step = step!(|_, _| Ok::<(), Failure>(()));
const REMOVE_QUOTA: Step = step!(|team, _| team.set_quota((None, None)).await);
const ADD_SEMAPHORE: Step = step!(|team, n| team.keys.semaphore(long_name(n)).set_limit(1).await);
const END_SEMAPHORE: Step = step!(|team, n| team.keys.semaphore(long_name(n)).set_limit(0).await);
const PUT_BRIEFLY: Step = step!(|team, _| team.keys.clone().with_timeout(SHORT).put("k", "").await);
const DELETE_STREAM: Step = step!(|team, n| match n % 100 {
    0 => team.keys.stream((n / 100).to_string()).delete().await,
    _ => Ok(()),
});
const FULL: &str = "is over its byte quota: it has";
const OVER_RATE: &str = "is over its rate quota";

const LARGE_LIMITS: [Limit; 1] = [Limit {
    name: "schedules",
    quota: (None, None),
    take: step!(|team, n| team.add_schedule(n).await),
    at_once: 32,
    told: "bytes of schedules in shard",
    second_user: SecondUser::ServedUntil("all streams in the shard"),
    free: DELETE_STREAM,
}];

const LIMITS: [Limit; 15] = [
    Limit {
        name: "keys",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.keys.put(n.to_string(), vec![0; 50_000]).await),
        at_once: 1,
        told: FULL,
        second_user: SecondUser::Refused,
        free: step!(|team, n| team
            .keys
            .delete_range(Keys::one(n.to_string()), Previous::Drop)
            .await),
    },
    Limit {
        name: "held-history",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.overwrite_under_snapshot(n).await),
        at_once: 1,
        told: "snapshot or backup still reads",
        second_user: SecondUser::Refused,
        // A hold lasts for another minute.
        free: REMOVE_QUOTA,
    },
    Limit {
        name: "rate",
        quota: (None, Some(1)),
        take: PUT_BRIEFLY,
        at_once: 4,
        told: OVER_RATE,
        second_user: SecondUser::Refused,
        free: REMOVE_QUOTA,
    },
    Limit {
        name: "semaphores-under-quota",
        quota: (Some(1 << 20), None),
        take: ADD_SEMAPHORE,
        at_once: 4,
        told: FULL,
        second_user: SecondUser::Refused,
        free: END_SEMAPHORE,
    },
    Limit {
        name: "bytes-of-locks",
        quota: (None, None),
        take: ADD_SEMAPHORE,
        at_once: 32,
        told: "bytes of locks in shard",
        second_user: SecondUser::ServedUntil("the names and values of the locks"),
        free: step!(|team, n| if n < 640 { END_SEMAPHORE(team, n).await } else { Ok(()) }),
    },
    Limit {
        name: "leases-under-quota",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.keys.leases().grant_only(Some(LeaseId(n + 1)), LONG * 9).await),
        at_once: 128,
        told: FULL,
        second_user: SecondUser::Refused,
        free: step!(|team, n| team.keys.leases().revoke(LeaseId(n + 1)).await),
    },
    Limit {
        name: "message-ids-under-quota",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.publish_with_id(long_name(n)).await),
        at_once: 1,
        told: FULL,
        second_user: SecondUser::Refused,
        free: step!(|team, _| team.keys.stream("s").delete().await),
    },
    Limit {
        name: "streams",
        quota: (None, None),
        take: step!(|team, n| team.keys.stream(n.to_string()).create(Default::default()).await),
        at_once: 64,
        told: "user app would have 10801 streams",
        second_user: SecondUser::ServedUntil("12000 streams, which is the limit"),
        free: step!(|team, n| team.keys.stream(n.to_string()).delete().await),
    },
    Limit {
        name: "bytes-of-consumers",
        quota: (None, None),
        take: step!(|team, n| {
            let filters = vec!["x".repeat(1024).into(); 16];
            team.stream_of_root(n).await?.pull_command(calls::put_consumer(n, filters)).await
        }),
        at_once: 50,
        told: "bytes of consumers in shard",
        second_user: SecondUser::ServedUntil("the consumers and workers of shard"),
        free: DELETE_STREAM,
    },
    Limit {
        name: "watches",
        quota: (None, None),
        take: step!(|team, _| {
            let keys = team.keys.clone().with_timeout(SHORT);
            keys.watch(Keys::one("k")).start().await.map(|it| team.hold(it))
        }),
        at_once: 256,
        told: "watches",
        second_user: SecondUser::Served,
        free: NOTHING,
    },
    Limit {
        name: "bytes-of-watches",
        quota: (None, None),
        take: step!(|team, n| {
            let keys = team.keys.clone().with_timeout(SHORT);
            keys.watch(Keys::one(long_name(n))).start().await.map(|it| team.hold(it))
        }),
        at_once: 32,
        told: "this watch of long keys counts as 39",
        second_user: SecondUser::ServedUntil("the watches of long keys"),
        free: NOTHING,
    },
    Limit {
        name: "grpc-watches",
        quota: (None, None),
        take: step!(|team, n| team.watch_over_grpc(long_name(n)).await),
        at_once: 1,
        told: "user app has 9984 watches of shard",
        second_user: SecondUser::Served,
        free: NOTHING,
    },
    Limit {
        name: "waiting-calls",
        quota: (None, None),
        take: step!(|team, n| team.wait_for_messages(n).await),
        at_once: 1,
        told: "user app has 16384 waiting calls",
        second_user: SecondUser::Served,
        free: step!(|team, _| team.keys.stream(team.user).publish(NewMessage::default()).await),
    },
    Limit {
        name: "request-memory",
        quota: (None, Some(1)),
        take: step!(|team, _| team.publish_large_message().await),
        at_once: 8,
        told: "slowed",
        second_user: SecondUser::OverRate,
        free: REMOVE_QUOTA,
    },
    Limit {
        name: "connections",
        quota: (None, None),
        take: step!(|team, _| {
            log_in(&team.nodes.cluster, team.user, SHORT).await.map(|it| team.hold(it))
        }),
        at_once: 2,
        told: "connections",
        second_user: SecondUser::Served,
        free: NOTHING,
    },
];

/// A user in the keyspace of one limit.
struct Team<'a> {
    nodes: &'a Nodes,
    root: &'a Client,
    user: &'static str,
    keys: Keyspace,
    held: RefCell<Vec<Box<dyn Any>>>,
}

impl<'a> Team<'a> {
    fn new(nodes: &'a Nodes, root: &'a Client, user: &'static str, keys: Keyspace) -> Self {
        Self { nodes, root, user, keys, held: RefCell::default() }
    }

    fn hold(&self, item: impl Any) {
        self.held.borrow_mut().push(Box::new(item));
    }

    async fn set_quota(&self, limits: (Option<u64>, Option<u64>)) -> Result<(), Failure> {
        self.root.change_quota(self.keys.name(), |it| (it.bytes, it.rate) = limits).await
    }

    async fn overwrite_under_snapshot(&self, n: u64) -> Result<(), Failure> {
        if n == 0 {
            let snapshot = self.keys.client().snapshot([self.keys.name()]).await?;
            snapshot.renew().await?;
            self.hold(snapshot);
        }
        self.keys.put("k", vec![0; 20_000]).await.map(drop)
    }

    /// The stream keeps one message, so only the ids add up.
    async fn publish_with_id(&self, id: String) -> Result<(), Failure> {
        let stream = self.keys.stream("s");
        stream.create(StreamOptions { max_messages: Some(1), ..Default::default() }).await?;
        stream.publish(NewMessage { id: Some(id.into()), ..Default::default() }).await.map(drop)
    }

    /// Returns the stream for item `n`. It has no owner, so the item must have its own.
    async fn stream_of_root(&self, n: u64) -> Result<Stream, Failure> {
        let name = (n / 100).to_string();
        let stream = self.root.keyspace(self.keys.name()).stream(name.clone());
        stream.create(StreamOptions::default()).await.map(|()| self.keys.stream(name))
    }

    async fn add_schedule(&self, n: u64) -> Result<(), Failure> {
        let stream = self.stream_of_root(n).await?;
        let message = NewMessage { body: long_name(n).into(), ..Default::default() };
        stream.set_schedule(n.to_string(), Schedule::every(LONG * 60, message)).await.map(drop)
    }

    /// Starts an eighth of a share of watches on a new connection.
    async fn watch_over_grpc(&self, key: String) -> Result<(), Failure> {
        let caller = Caller::log_in(&self.nodes.cluster.client_address(1), self.user).await;
        let mut kv = KvClient::new(caller.channel.clone());
        let keyspace = self.keys.name().to_owned();
        let watch = pb::WatchRequest { keyspace, start: key.into(), ..Default::default() };
        let mut watches = Vec::new();
        for _ in 0..32 {
            let started = kv.watch(caller.request(watch.clone())).await;
            watches.push(started.map_err(|status| from_status(&status))?);
        }
        self.hold((caller, watches));
        Ok(())
    }

    /// Starts 512 calls that wait for the next message of the user's stream.
    async fn wait_for_messages(&self, step: u64) -> Result<(), Failure> {
        // One connection has room for a share, and for no call beyond it.
        let client = match step {
            0 => log_in(&self.nodes.cluster, self.user, LONG).await?,
            _ => self.keys.client().clone(),
        };
        self.keys.stream(self.user).create(StreamOptions::default()).await?;
        let shard = self.root.describe_keyspace(self.keys.name()).await?.shards[0].shard;
        let read = |waits: bool| {
            let (stream, from) = (self.user.into(), ReadFrom::End);
            let query = MessagesQuery { stream, birth: None, from, limit: 1, waits };
            let body = RequestBody::Stream(StreamQuery::Messages(query));
            let client = client.clone();
            async move { client.ask_node(NodeId(1), shard, body, LONG).await.map(drop) }
        };
        let mut waiting: FuturesUnordered<_> = (0..512).map(|_| read(true)).collect();
        // A refusal comes at once, so usually before the response to a later call.
        let result = tokio::select! {
            biased;
            Some(ended) = waiting.next() => ended,
            later = read(false) => later,
        };
        // A call that is refused too late must still end, or it keeps its room in the connection.
        let mut task = tokio::task::JoinSet::new();
        task.spawn(waiting.count());
        self.hold(task);
        result
    }

    async fn publish_large_message(&self) -> Result<(), Failure> {
        let mut nats = Nats::connect(&self.nodes.addresses[0], "app").await;
        let body = "x".repeat(900_000);
        let stored = tokio::time::timeout(SHORT * 2, nats.store("A.large", "", &body)).await;
        match stored {
            Ok(ack) if ack["error"].is_null() => return Ok(()),
            Ok(ack) => return Err(Failure::new(Code::Overloaded, ack.to_string())),
            Err(_) => {}
        }
        // A node that only waits for the quota still reads the connection.
        let is_read = tokio::time::timeout(SHORT, nats.subscribe("A.none", "none")).await.is_ok();
        self.hold(nats);
        Err(Failure::new(Code::DeadlineExceeded, if is_read { "late" } else { "slowed" }))
    }
}

fn long_name(n: u64) -> String {
    n.to_string() + &"x".repeat(16_000)
}

async fn log_in(cluster: &Cluster, user: &str, timeout: Duration) -> Result<Client, Failure> {
    let builder = Client::builder().addresses(cluster.endpoints().split(','));
    let builder = builder.options(Options { timeout, ..Options::default() });
    builder.login(user, Secret::new(PASSWORD)).connect().await
}

/// The user `guest` connects, and uses what the first team may have used up.
async fn use_other_keyspace(nodes: &Nodes) -> Result<(), Failure> {
    let keys = log_in(&nodes.cluster, "guest", LONG).await?.keyspace("other");
    let mut watch = keys.watch(Keys::one("k")).start().await?;
    let lock = keys.lock("l").acquire().await?;
    keys.put("k", vec![0; 100_000]).await?;
    watch.next().await.expect("an event")?;
    lock.release().await?;
    let mut nats = Nats::connect(&nodes.addresses[0], "guest").await;
    let ack = nats.store("B.large", "Nats-Msg-Id: same", &"x".repeat(200_000)).await;
    assert_eq!(ack["seq"], 1, "{ack}");
    Ok(())
}

/// Starts a node on which both users may use the keyspaces. Returns it with a client of `root`.
async fn start_node(settings: &[&str], keyspaces: &[&str], for_nats: &str) -> (Nodes, Client) {
    let mut nodes = Nodes::start_prepared(Cluster::prepare(1, settings)).await;
    nodes.cluster.node(1).limit_memory(1 << 30);
    let root = enable(&nodes.cluster).await;
    std::fs::write(nodes.cluster.folder().join("pw"), PASSWORD).expect("a file");
    // Together, because each waits for an election.
    let create = async |name| root.create_keyspace(&KeyspaceSpec::new(name)).await.expect(name);
    join_all(keyspaces.iter().copied().chain(["other"]).map(create)).await;
    root.change_auth(&AuthChange::AddRole { role: "guest".into() }).await.expect("a role");
    for keyspace in keyspaces {
        for role in ["app", "guest"] {
            let permission = Permission {
                keyspace: (*keyspace).into(),
                start: "".into(),
                end: KeyEnd::ToEnd,
                action: Action::ReadWrite,
            };
            let grant = AuthChange::Grant { role: role.into(), permission };
            root.change_auth(&grant).await.expect("a permission");
        }
    }
    for line in [
        "role grant app readwrite --subjects A.>",
        "role grant app readwrite --subjects app.>",
        &format!("user jetstream app {for_nats}"),
        "role grant guest readwrite --subjects guest.>",
        "role grant guest readwrite --all -k other",
        "role grant guest readwrite --subjects B.>",
        "user grant guest guest",
        "user jetstream guest other",
    ] {
        let line = format!("{line} --user=root --password-file=pw --timeout=60");
        done(&nodes.cluster, &Vec::from_iter(line.split(' '))).await;
    }
    for (user, stream) in [("app", "A"), ("guest", "B")] {
        let config = json!({ "max_msgs": 1, "duplicate_window": 3_600_000_000_000_u64 });
        Nats::connect(&nodes.addresses[0], user).await.add_stream(stream, config).await;
    }
    (nodes, root)
}

/// Takes items from `first` on until the team is told of the limit. Returns the next number.
async fn reach(limit: &Limit, team: &Team<'_>, first: u64) -> u64 {
    let (mut asked, mut last_failure) = (first, None);
    let deadline = tokio::time::Instant::now() + LONG;
    while tokio::time::Instant::now() < deadline {
        let results = join_all((asked..asked + limit.at_once).map(|n| (limit.take)(team, n))).await;
        asked += limit.at_once;
        for failure in results.into_iter().filter_map(Result::err) {
            if failure.message.contains(limit.told) {
                return asked;
            }
            last_failure = Some(failure);
        }
    }
    panic!("{}: no limit after {asked} items, last failure: {last_failure:?}", limit.name);
}

/// Checks what becomes of `guest` in the keyspace in which `first` is at the limit.
async fn check_second_user(limit: &Limit, first: &Team<'_>, guest: &Client) {
    let beside = |user: &'static str, client: &Client| {
        Team::new(first.nodes, first.root, user, client.keyspace(limit.name))
    };
    let second = beside("guest", guest);
    match limit.second_user {
        SecondUser::Served | SecondUser::ServedUntil(_) => {
            // Some steps have a short timeout. The first user frees nothing meanwhile.
            let take = async || (limit.take)(&second, 100_000).await.map_err(|it| it.to_string());
            eventually(&format!("{}: a second user has a share", limit.name), LONG, take).await;
        }
        SecondUser::Refused => _ = reach(limit, &second, 100_000).await,
        SecondUser::OverRate => {
            reach(&Limit { take: PUT_BRIEFLY, told: OVER_RATE, ..*limit }, &second, 0).await;
        }
    }
    if let SecondUser::ServedUntil(told) = limit.second_user {
        reach(&Limit { told, ..*limit }, &beside("root", first.root), 200_000).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn team_at_a_limit_is_told_can_go_on_and_hurts_no_other_team() {
    check_limits(&LIMITS, "request-memory").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 256 MiB: `cargo x limits` runs it"]
async fn team_at_a_limit_that_needs_much_data_hurts_no_other_team() {
    check_limits(&LARGE_LIMITS, "schedules").await;
}

async fn check_limits(limits: &[Limit], for_nats: &str) {
    let settings = ["--request-memory-bytes=4MiB", "--connections-max=24"];
    let keyspaces = Vec::from_iter(limits.iter().map(|it| it.name));
    let (mut nodes, root) = start_node(&settings, &keyspaces, for_nats).await;
    let app = log_in(&nodes.cluster, "app", LONG).await.expect("a login");
    let guest = log_in(&nodes.cluster, "guest", LONG).await.expect("a login");
    for limit in limits {
        let (name, keys) = (limit.name, app.keyspace(limit.name));
        let began = std::time::Instant::now();
        let team = Team::new(&nodes, &root, "app", keys);
        team.set_quota(limit.quota).await.expect("a quota");
        let asked = reach(limit, &team, 0).await;
        check_second_user(limit, &team, &guest).await;
        use_other_keyspace(&nodes).await.unwrap_or_else(|failure| panic!("{name}: {failure}"));
        team.held.take();
        let free = async {
            for some in Vec::from_iter(0..asked).chunks(limit.at_once.max(32) as usize) {
                // The last items were refused, so freeing them may fail.
                join_all(some.iter().map(|n| (limit.free)(&team, *n))).await;
            }
        };
        // One call that times out takes longer than this.
        within(&format!("{name}: the team frees its items"), LONG - SHORT, free).await;
        let go_on = async || (limit.take)(&team, 0).await.map_err(|it| it.to_string());
        eventually(&format!("{name}: the team can go on"), LONG, go_on).await;
        println!("{name}: {asked} items in {:.1?}", began.elapsed());
    }
    nodes.cluster.check_sound();
}
