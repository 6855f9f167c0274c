//! The open connections of clients, their rates, and each user's share of a port.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use atoll_base::{Code, Failure, LeaseId, NodeId};
use atoll_transport::budget::share_of;
use atoll_wire::v1 as pb;
use tokio::sync::Notify;

use super::sampler::Sampler;
use crate::mutex::lock;

/// Rates cover one to two of these intervals.
const RATE_INTERVAL: Duration = Duration::from_secs(5);
const NAME_BYTES_MAX: usize = 128;
/// Further leases of a connection are not counted.
const LEASES_MAX: usize = 10_000;
/// The time in which a connection that is to be closed can send its last responses.
const CLOSE_GRACE: Duration = Duration::from_millis(200);

/// The user of a caller with the credentials of a node.
pub(super) const NODE: &str = "(node)";
/// The user of a connection that several users have called on, such as that of a proxy.
const SEVERAL: &str = "(several)";

/// The protocol of a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Api {
    /// The sessions of the Rust and Python libraries and of the CLI.
    Library,
    /// The other services of `atoll.v1`.
    Grpc,
    /// etcd's API.
    Etcd,
    /// The NATS protocol, with JetStream.
    Nats,
    /// The console.
    Console,
}

impl Api {
    const ALL: [Self; 5] = [Self::Library, Self::Grpc, Self::Etcd, Self::Nats, Self::Console];

    pub(super) fn name(self) -> &'static str {
        ["library", "grpc", "etcd", "nats", "console"][self as usize]
    }
}

/// A port with its own limit of connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Port {
    /// The port for gRPC.
    Client,
    /// The port for NATS.
    Nats,
}

/// One connection.
pub struct Connection {
    /// Unique on this node.
    pub number: u64,
    /// The client's address.
    pub address: String,
    since: Instant,
    name: OnceLock<String>,
    /// Its calls claim to come from a member of the cluster.
    pub claims_membership: AtomicBool,
    /// Watches and subscriptions.
    pub watches: AtomicU64,
    closing: Notify,
    activity: Mutex<Activity>,
}

/// Shows a watch in the list of clients until it is dropped.
pub struct ListedWatch(Arc<Connection>);

struct Activity {
    /// One bit for each [`Api`].
    apis: u8,
    interval_end: Instant,
    /// Requests and bytes of the current interval, and of the one before.
    counts: [[u64; 2]; 2],
    sampler: Sampler,
    /// The leases that it has granted or renewed, and when they end unless it renews them.
    leases: BTreeMap<LeaseId, Instant>,
    /// The number of leases at which the ended ones are next removed.
    sweep_at: usize,
}

impl Activity {
    fn advance(&mut self, now: Instant) {
        if now >= self.interval_end {
            let is_adjacent = now < self.interval_end + RATE_INTERVAL;
            self.counts = [[0; 2], if is_adjacent { self.counts[0] } else { [0; 2] }];
            self.interval_end = if is_adjacent { self.interval_end } else { now } + RATE_INTERVAL;
        }
    }
}

impl Connection {
    /// The first name that a client states counts.
    pub fn set_name<'a>(&self, name: impl FnOnce() -> &'a [u8]) {
        self.name.get_or_init(|| {
            let name = String::from_utf8_lossy(name());
            name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
        });
    }

    pub(super) fn describe(&self, node: NodeId, user: &str) -> pb::Requester {
        let (address, name) = (self.address.clone(), self.name.get().cloned().unwrap_or_default());
        pb::Requester { node: node.0, connection: self.number, address, name, user: user.into() }
    }

    /// Adds a watch to those that the list of clients shows.
    #[must_use]
    pub fn list_watch(self: &Arc<Self>) -> ListedWatch {
        self.watches.fetch_add(1, Relaxed);
        ListedWatch(self.clone())
    }

    /// Adds to the rates.
    pub fn count(&self, api: Api, (requests, bytes): (u64, u64), now: Instant) {
        let mut activity = lock(&self.activity);
        activity.apis |= 1 << api as u8;
        activity.advance(now);
        activity.counts[0][0] += requests;
        activity.counts[0][1] += bytes;
    }

    /// Takes a request, and returns its weight if it is a sample for the hot keys.
    pub(super) fn sample(&self, now: Instant) -> Option<u64> {
        lock(&self.activity).sampler.next(now)
    }

    /// Returns a sampler for one of its sessions, with a seed of its own.
    pub(super) fn new_sampler(&self, now: Instant) -> Sampler {
        lock(&self.activity).sampler.fork(now)
    }

    /// Notes that a lease lives for `ttl` from now on, or has ended.
    pub(super) fn on_lease(&self, id: LeaseId, ttl: Option<Duration>) {
        let (mut activity, now) = (lock(&self.activity), Instant::now());
        if activity.leases.len() >= activity.sweep_at {
            activity.leases.retain(|_, end| *end > now);
            activity.sweep_at = 2 * activity.leases.len() + 16;
        }
        activity.leases.remove(&id);
        if let Some(end) = ttl.and_then(|ttl| now.checked_add(ttl))
            && activity.leases.len() < LEASES_MAX
        {
            activity.leases.insert(id, end);
        }
    }

    /// Completes when the connection is to be closed.
    pub async fn closed(&self) {
        self.closing.notified().await;
        tokio::time::sleep(CLOSE_GRACE).await;
    }

    fn report(&self, node: NodeId, user: &str, now: Instant) -> pb::ClientConnection {
        let mut activity = lock(&self.activity);
        activity.advance(now);
        activity.leases.retain(|_, end| *end > now);
        let (age, left) = (now - self.since, activity.interval_end - now);
        let seconds = (2 * RATE_INTERVAL).saturating_sub(left).min(age).as_secs_f64().max(1.0);
        let rate = |at: usize| (activity.counts[0][at] + activity.counts[1][at]) as f64 / seconds;
        let apis = Api::ALL.into_iter().filter(|api| activity.apis & 1 << *api as u8 != 0);
        pb::ClientConnection {
            requester: Some(self.describe(node, user)),
            apis: apis.map(|api| api.name().to_owned()).collect(),
            age_ms: age.as_millis() as u64,
            requests_per_second: rate(0),
            bytes_per_second: rate(1),
            watches: self.watches.load(Relaxed),
            leases: activity.leases.len() as u64,
        }
    }
}

impl Drop for ListedWatch {
    fn drop(&mut self) {
        self.0.watches.fetch_sub(1, Relaxed);
    }
}

/// The connections of the client port and of the NATS port.
pub struct Clients {
    /// The limit of each port.
    connections_max: usize,
    next: AtomicU64,
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    open: BTreeMap<u64, Entry>,
    /// Connections without a user have the empty name.
    by_user: BTreeMap<(Port, String), BTreeSet<u64>>,
    by_port: [usize; 2],
}

struct Entry {
    connection: Arc<Connection>,
    port: Port,
    user: String,
}

/// Keeps a connection in the list until it is dropped.
pub struct Listed {
    table: Arc<Mutex<Table>>,
    number: u64,
}

impl Table {
    fn insert(&mut self, entry: Entry) {
        let number = entry.connection.number;
        self.by_user.entry((entry.port, entry.user.clone())).or_default().insert(number);
        self.by_port[entry.port as usize] += 1;
        self.open.insert(number, entry);
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        let entry = self.open.remove(&number)?;
        let group = (entry.port, entry.user.clone());
        if self.by_user.get_mut(&group).is_some_and(|all| all.remove(&number) && all.is_empty()) {
            self.by_user.remove(&group);
        }
        self.by_port[entry.port as usize] -= 1;
        Some(entry)
    }

    /// Returns the share of a user who has used it up.
    fn used_up_share(&self, port: Port, user: &str, connections_max: usize) -> Option<usize> {
        let own = self.by_user.get(&(port, user.to_owned())).map_or(0, BTreeSet::len);
        let others = self.by_port[port as usize] - own;
        let share = share_of(connections_max.saturating_sub(others));
        (own >= share).then_some(share)
    }
}

impl Clients {
    pub(super) fn new(connections_max: usize) -> Self {
        Self { connections_max, next: AtomicU64::new(1), table: Arc::default() }
    }

    /// Returns a connection that is not listed.
    pub fn connection(&self, address: String) -> Arc<Connection> {
        let (number, since) = (self.next.fetch_add(1, Relaxed), Instant::now());
        let activity = Activity {
            apis: 0,
            interval_end: since + RATE_INTERVAL,
            counts: Default::default(),
            sampler: Sampler::new(number, since),
            leases: BTreeMap::new(),
            sweep_at: 0,
        };
        Arc::new(Connection {
            number,
            address,
            since,
            name: OnceLock::new(),
            claims_membership: AtomicBool::new(false),
            watches: AtomicU64::new(0),
            closing: Notify::new(),
            activity: Mutex::new(activity),
        })
    }

    /// Lists a new connection, which has no user yet.
    pub fn list(&self, connection: &Arc<Connection>, port: Port) -> Listed {
        let entry = Entry { connection: connection.clone(), port, user: String::new() };
        lock(&self.table).insert(entry);
        Listed { table: self.table.clone(), number: connection.number }
    }

    /// Closes the oldest connection that has not logged in, if such connections fill the port.
    pub fn limit_anonymous(&self, port: Port) {
        let mut table = lock(&self.table);
        let group = table.by_user.get(&(port, String::new())).filter(|all| all.len() > 1);
        if let Some(&oldest) = group.and_then(BTreeSet::first)
            && table.used_up_share(port, "", self.connections_max).is_some()
            && let Some(entry) = table.remove(oldest)
        {
            entry.connection.closing.notify_one();
        }
    }

    /// The user of a listed connection.
    pub fn user_of(&self, connection: &Connection) -> String {
        lock(&self.table).open.get(&connection.number).map(|it| it.user.clone()).unwrap_or_default()
    }

    /// Notes the user of a connection. Closes the connection if it exceeds the share of a user
    /// who `is_limited`.
    pub(super) fn set_user(
        &self,
        connection: &Connection,
        user: &str,
        is_limited: bool,
    ) -> Result<(), Failure> {
        let mut table = lock(&self.table);
        let Some(mut entry) = table.remove(connection.number) else { return Ok(()) };
        let is_shared = !user.is_empty() && !entry.user.is_empty() && entry.user != user;
        let user = if is_shared { SEVERAL } else { user };
        let used_up = table.used_up_share(entry.port, user, self.connections_max);
        let used_up = used_up.filter(|_| is_limited && entry.user != user);
        if used_up.is_none() {
            entry.user = user.to_owned();
        }
        table.insert(entry);
        let Some(share) = used_up else { return Ok(()) };
        connection.closing.notify_one();
        let text = format!(
            "connection refused: user {user} has {share} connections to this node, which is its \
             share of connections_max ({})",
            self.connections_max
        );
        Err(Failure::new(Code::Overloaded, text))
    }

    /// Closes a connection if `may_close` its user. Returns whether it did.
    pub fn close(&self, number: u64, may_close: impl Fn(&str) -> bool) -> bool {
        let table = lock(&self.table);
        let entry = table.open.get(&number).filter(|entry| may_close(&entry.user));
        entry.inspect(|entry| entry.connection.closing.notify_one()).is_some()
    }

    /// The connections of clients, without those of other nodes.
    pub fn report(&self, node: NodeId) -> Vec<pb::ClientConnection> {
        let all: Vec<_> = (lock(&self.table).open.values())
            .filter(|entry| entry.user != NODE || !entry.connection.claims_membership.load(Relaxed))
            .map(|entry| (entry.connection.clone(), entry.user.clone()))
            .collect();
        let now = Instant::now();
        all.iter().map(|(connection, user)| connection.report(node, user, now)).collect()
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        lock(&self.table).remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_leaves_connections_to_the_next() {
        let clients = Clients::new(100);
        let fill = |user| {
            let open = std::iter::from_fn(|| {
                let connection = clients.connection(String::new());
                let listed = clients.list(&connection, Port::Client);
                clients.set_user(&connection, user, true).ok()?;
                Some(listed)
            });
            open.collect::<Vec<_>>()
        };
        let (first, second) = (fill("a"), fill("b"));
        assert_eq!((first.len(), second.len()), (90, 9));
        drop((first, second));
        let table = lock(&clients.table);
        assert!(table.open.is_empty() && table.by_user.is_empty() && table.by_port == [0, 0]);
    }

    #[test]
    fn rates_cover_the_last_seconds() {
        let connection = Clients::new(1).connection(String::new());
        let at = |ms| connection.since + Duration::from_millis(ms);
        (0..32_000).for_each(|ms| connection.count(Api::Etcd, (1, 10), at(ms)));
        let report = connection.report(NodeId(1), "", at(32_000));
        assert_eq!((report.requests_per_second, report.bytes_per_second), (1000.0, 10_000.0));
        assert_eq!(connection.report(NodeId(1), "", at(45_000)).requests_per_second, 0.0);
    }
}
