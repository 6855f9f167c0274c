//! One team runs into each limit while another team uses a keyspace of its own.
//!
//! At every limit the first team is told or slowed, the other team is served, and the first team
//! can go on once it has freed something. The node has 1 GiB of memory for all of that.

use std::any::Any;
use std::cell::RefCell;
use std::time::Duration;

use atoll_client::{
    Action, AuthChange, Client, Code, Failure, KeyEnd, Keys, Keyspace, KeyspaceSpec, LeaseId,
    NewMessage, Options, Permission, Previous, Schedule, Secret, StreamOptions,
};
use futures_util::future::{LocalBoxFuture, join_all};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use crate::auth::{PASSWORD, enable};
use crate::harness::{Cluster, done, eventually};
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
    /// Frees item `n`, if dropping what the team holds does not.
    free: Step,
}

macro_rules! step {
    (|$team:pat_param, $n:pat_param| $body:expr) => {
        |$team, $n| Box::pin(async move { $body.map(drop) })
    };
}

const NOTHING: Step = step!(|_, _| Ok::<(), Failure>(()));
const REMOVE_QUOTA: Step = step!(|team, _| team.set_quota((None, None)).await);
const ADD_SEMAPHORE: Step = step!(|team, n| team.keys.semaphore(long_name(n)).set_limit(1).await);
const END_SEMAPHORE: Step = step!(|team, n| team.keys.semaphore(long_name(n)).set_limit(0).await);
const FULL: &str = "is over its byte quota: it has";

/// The limits of which the team gets a share, each with a part of the error when the shard is full.
const SHARED: [(&str, &str); 4] = [
    ("bytes-of-watches", "the watches of long keys"),
    ("bytes-of-locks", "the names and values of the locks"),
    ("streams", "1000 streams, which is the limit"),
    ("schedules", "all streams in the shard"),
];

const LIMITS: [Limit; 13] = [
    Limit {
        name: "keys",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.keys.put(n.to_string(), vec![0; 50_000]).await),
        at_once: 1,
        told: FULL,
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
        // A hold lasts for another minute.
        free: REMOVE_QUOTA,
    },
    Limit {
        name: "rate",
        quota: (None, Some(1)),
        take: step!(|team, _| team.keys.clone().with_timeout(SHORT).put("k", "").await),
        at_once: 4,
        told: "is over its rate quota",
        free: REMOVE_QUOTA,
    },
    Limit {
        name: "semaphores-under-quota",
        quota: (Some(1 << 20), None),
        take: ADD_SEMAPHORE,
        at_once: 4,
        told: FULL,
        free: END_SEMAPHORE,
    },
    Limit {
        name: "bytes-of-locks",
        quota: (None, None),
        take: ADD_SEMAPHORE,
        at_once: 32,
        told: "bytes of locks in shard",
        free: step!(|team, n| if n < 640 { END_SEMAPHORE(team, n).await } else { Ok(()) }),
    },
    Limit {
        name: "leases-under-quota",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.keys.leases().grant_only(Some(LeaseId(n + 1)), LONG * 9).await),
        at_once: 128,
        told: FULL,
        free: step!(|team, n| team.keys.leases().revoke(LeaseId(n + 1)).await),
    },
    Limit {
        name: "message-ids-under-quota",
        quota: (Some(1 << 20), None),
        take: step!(|team, n| team.publish_with_id(long_name(n)).await),
        at_once: 1,
        told: FULL,
        free: step!(|team, _| team.keys.stream("s").delete().await),
    },
    Limit {
        name: "streams",
        quota: (None, None),
        take: step!(|team, n| team.keys.stream(n.to_string()).create(Default::default()).await),
        at_once: 64,
        told: "user app would have 901 streams",
        free: step!(|team, n| team.keys.stream(n.to_string()).delete().await),
    },
    Limit {
        name: "schedules",
        quota: (None, None),
        take: step!(|team, n| team.add_schedule(n).await),
        at_once: 32,
        told: "bytes of schedules in shard",
        free: step!(|team, n| team.keys.stream((n / 100).to_string()).delete().await),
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
        free: NOTHING,
    },
    Limit {
        name: "request-memory",
        quota: (None, Some(1)),
        take: step!(|team, _| team.publish_large_message().await),
        at_once: 8,
        told: "slowed",
        free: REMOVE_QUOTA,
    },
    Limit {
        name: "connections",
        quota: (None, None),
        take: step!(|team, _| {
            log_in(&team.nodes.cluster, "app", SHORT).await.map(|it| team.hold(it))
        }),
        at_once: 2,
        told: "connections",
        free: NOTHING,
    },
];

/// The user `app` in the keyspace of one limit.
struct Team<'a> {
    nodes: &'a Nodes,
    root: &'a Client,
    keys: Keyspace,
    held: RefCell<Vec<Box<dyn Any>>>,
}

impl Team<'_> {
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

    async fn add_schedule(&self, n: u64) -> Result<(), Failure> {
        let stream = self.keys.stream((n / 100).to_string());
        stream.create(StreamOptions::default()).await?;
        let message = NewMessage { body: long_name(n).into(), ..Default::default() };
        stream.set_schedule(n.to_string(), Schedule::every(LONG * 60, message)).await.map(drop)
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

async fn prepare_teams(nodes: &Nodes, root: &Client) {
    std::fs::write(nodes.cluster.folder().join("pw"), PASSWORD).expect("a file");
    // Together, because each waits for an election.
    let create = async |name| root.create_keyspace(&KeyspaceSpec::new(name)).await.expect(name);
    join_all(LIMITS.iter().map(|it| it.name).chain(["other"]).map(create)).await;
    for limit in &LIMITS {
        let permission = Permission {
            keyspace: limit.name.into(),
            start: "".into(),
            end: KeyEnd::ToEnd,
            action: Action::ReadWrite,
        };
        let grant = AuthChange::Grant { role: "app".into(), permission };
        root.change_auth(&grant).await.expect("a permission");
    }
    for line in [
        "role grant app readwrite --subjects A.>",
        "user jetstream app request-memory",
        "role grant guest readwrite --all -k other",
        "role grant guest readwrite --all -k bytes-of-locks",
        "role grant guest readwrite --all -k bytes-of-watches",
        "role grant guest readwrite --all -k streams",
        "role grant guest readwrite --all -k schedules",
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn team_at_a_limit_is_told_can_go_on_and_hurts_no_other_team() {
    let settings = ["--request-memory-bytes=4MiB", "--connections-max=24"];
    let mut nodes = Nodes::start_prepared(Cluster::prepare(1, &settings)).await;
    let memory = Rlimit { current: Some(1 << 30), maximum: None };
    prlimit(Pid::from_raw(nodes.cluster.node(1).id() as i32), Resource::Data, memory).unwrap();
    let root = enable(&nodes.cluster).await;
    prepare_teams(&nodes, &root).await;
    let app = log_in(&nodes.cluster, "app", LONG).await.unwrap();
    for limit in &LIMITS {
        let (name, keys) = (limit.name, app.keyspace(limit.name));
        let began = std::time::Instant::now();
        let team = Team { nodes: &nodes, root: &root, keys, held: RefCell::default() };
        team.set_quota(limit.quota).await.unwrap();
        let asked = reach(limit, &team, 0).await;
        if let Some((_, told)) = SHARED.into_iter().find(|it| it.0 == name) {
            let beside =
                |it: &Client| Team { keys: it.keyspace(name), held: RefCell::default(), ..team };
            let guest = log_in(&nodes.cluster, "guest", LONG).await.unwrap();
            (limit.take)(&beside(&guest), 100_000).await.expect("a second user has a share");
            reach(&Limit { told, ..*limit }, &beside(&root), 200_000).await;
        }
        use_other_keyspace(&nodes).await.unwrap_or_else(|failure| panic!("{name}: {failure}"));
        team.held.take();
        for some in Vec::from_iter(0..asked).chunks(limit.at_once.max(32) as usize) {
            // The last items were refused, so freeing them may fail.
            join_all(some.iter().map(|n| (limit.free)(&team, *n))).await;
        }
        let go_on = async || (limit.take)(&team, 0).await.map_err(|it| it.to_string());
        eventually(&format!("{name}: the team can go on"), LONG, go_on).await;
        println!("{name}: {asked} items in {:.1?}", began.elapsed());
    }
    nodes.cluster.check_sound();
}
