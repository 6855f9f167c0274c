//! Changing the region policy of a keyspace, and measuring the round trips between regions.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, ShardId};
use atoll_client_connection::link::Connector as _;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::region::{Region, RegionPolicy};
use atoll_cluster::placement::Placement;
use atoll_cluster::plan::region::place;
use atoll_controller::balance::MoveStatus;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1 as pb;
use futures_util::future::{join_all, select_ok};
use tokio::time::{Instant, timeout};

use crate::client::Client;

/// The nodes of a region that are asked at once. The first response counts.
const ASKED_MAX: usize = 3;
/// Longer than a node waits for the regions that do not respond.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

/// The time of a request from a node of the first region to one of the second, and back.
pub type RoundTrips = BTreeMap<(Region, Region), Duration>;

/// A change of the region policy of one keyspace.
#[must_use]
pub struct Place<'a> {
    client: &'a Client,
    keyspace: String,
    policy: RegionPolicy,
    wait: Duration,
    on_progress: Box<dyn FnMut(MoveStatus) + Send + Sync + 'a>,
}

impl Client {
    /// Prepares to replace the region policy of a keyspace. The default policy clears it.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, RegionPolicy};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut policy = RegionPolicy::default();
    /// (policy.home, policy.survives_region) = (Some("us".parse()?), true);
    /// client.place_keyspace("orders", policy).run().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn place_keyspace(&self, keyspace: &str, policy: RegionPolicy) -> Place<'_> {
        let (keyspace, on_progress) = (keyspace.to_owned(), Box::new(drop));
        Place { client: self, keyspace, policy, wait: Duration::MAX, on_progress }
    }

    /// The region policy of a keyspace, and whether it holds.
    ///
    /// # Errors
    /// `NotFound`, and when the catalog cannot be read.
    pub async fn keyspace_placement(&self, keyspace: &str) -> Result<Placement, Failure> {
        let catalog = self.newest_catalog().await?;
        Ok(Placement::of(&catalog, catalog.require_keyspace(keyspace)?.record.id))
    }

    /// Has a node of each region measure its round trips to the others. Regions that do not respond
    /// within three seconds are left out.
    ///
    /// # Errors
    /// When the catalog has not been loaded.
    pub async fn round_trips(&self) -> Result<RoundTrips, Failure> {
        self.ready().await?;
        let regions = nodes_to_ask(&self.catalog());
        let asked = regions.values().filter(|_| regions.len() > 1).map(|nodes| {
            let calls = nodes.iter().map(|node| Box::pin(self.round_trips_of(*node)));
            timeout(MEASURE_TIMEOUT, select_ok(calls))
        });
        Ok(join_all(asked).await.into_iter().flatten().flatten().flat_map(|(all, _)| all).collect())
    }

    async fn round_trips_of(&self, node: NodeId) -> Result<RoundTrips, Failure> {
        let (links, address) =
            (&self.inner().links, self.inner().map.load().node(node)?.address.clone());
        let (channel, credentials) =
            (links.channel(&address).await?, self.credentials_at(&address));
        let call = credentials.call(&channel, |token| async {
            let request = token.request(pb::RoundTripsRequest { all: false });
            AdminClient::new(channel.clone()).round_trips(request).await
        });
        let all = call.await?.into_inner().round_trips.into_iter();
        all.map(|it| Ok(((it.from.parse()?, it.to.parse()?), Duration::from_micros(it.micros))))
            .collect()
    }

    /// For nodes: measures the round trips from this client, which is in `from`, to other regions.
    #[doc(hidden)]
    pub async fn measure_round_trips(&self, from: &Region) -> RoundTrips {
        let others = nodes_to_ask(&self.catalog()).into_iter().filter(|(to, _)| to != from);
        let measured = others.map(|(to, nodes)| async move {
            let probes = nodes.into_iter().map(|node| Box::pin(self.round_trip_to(node)));
            let time = select_ok(probes).await.ok()?.0;
            Some(((from.clone(), to), time))
        });
        join_all(measured).await.into_iter().flatten().collect()
    }

    /// The faster of two requests: the first may have to connect.
    async fn round_trip_to(&self, node: NodeId) -> Result<Duration, Failure> {
        let mut fastest = Duration::MAX;
        for _ in 0..2 {
            let sent = Instant::now();
            // Requests for shard 1 may be forwarded. A node without shard 2 responds too.
            match self.replica_status(ShardId(2), node).await {
                Err(it) if !matches!(it.code, Code::NotLeader | Code::NotFound) => return Err(it),
                _ => fastest = fastest.min(sent.elapsed()),
            }
        }
        Ok(fastest)
    }
}

/// A few nodes of each region, and at least one.
fn nodes_to_ask(catalog: &Catalog) -> BTreeMap<Region, Vec<NodeId>> {
    let (records, mut regions) = (catalog.balance(), BTreeMap::<Region, Vec<NodeId>>::new());
    for (node, region) in records.regions().filter(|(node, _)| !records.node(*node).is_lost) {
        let nodes = regions.entry(region.clone()).or_default();
        nodes.extend((nodes.len() < ASKED_MAX).then_some(node));
    }
    regions
}

impl<'a> Place<'a> {
    /// How long [`Place::run`] waits; no limit by default. The replicas go on moving afterwards.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Calls `on_progress` whenever the state of a move of the keyspace changes.
    pub fn on_progress(mut self, on_progress: impl FnMut(MoveStatus) + Send + Sync + 'a) -> Self {
        self.on_progress = Box::new(on_progress);
        self
    }

    /// Records the policy unless it is recorded, unpins the shards, and returns what remains to do.
    ///
    /// # Errors
    /// `NotFound`; otherwise as [`Client::create_keyspace_in`].
    pub async fn start(&self) -> Result<Placement, Failure> {
        let plan = |catalog: &Catalog| place(catalog, &self.keyspace, &self.policy);
        self.client.change_if_needed(plan, self.client.default_deadline()).await?;
        self.client.keyspace_placement(&self.keyspace).await
    }

    /// Records the policy and waits until it holds. Cancel safe: yes; repeat it to wait again.
    ///
    /// # Errors
    /// As [`Place::start`]; `DeadlineExceeded` naming what remains, `PreconditionFailed` when
    /// another caller has changed the policy.
    pub async fn run(mut self) -> Result<(), Failure> {
        let (started, mut feed) = (Instant::now(), self.client.follow_moves());
        let (mut placement, name) = (self.start().await?, &self.keyspace);
        while let Some(problem) = placement.problems.first() {
            if started.elapsed() >= self.wait {
                let text =
                    format!("keyspace {name} is not placed yet: {problem}; the moves continue");
                return Err(Failure::new(Code::DeadlineExceeded, text));
            }
            let (changes, catalog) = (feed.poll().await, self.client.catalog());
            let id = catalog.require_keyspace(name)?.record.id;
            let policy = catalog.region_policy(id).unwrap_or(RegionPolicy::NONE);
            if *policy != self.policy {
                let text = format!("the policy of keyspace {name} was changed to: {policy}");
                return Err(Failure::new(Code::PreconditionFailed, text));
            }
            let is_own = |it: &MoveStatus| {
                catalog
                    .live_shard(it.shard)
                    .is_some_and(|shard| catalog.owner(shard.keyspace) == id)
            };
            changes.into_iter().filter(is_own).for_each(&mut self.on_progress);
            placement = Placement::of(&catalog, id);
        }
        Ok(())
    }
}
