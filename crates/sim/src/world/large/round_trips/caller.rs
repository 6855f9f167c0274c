//! A client that makes one call at a time and runs the world until it ends. Its decisions are the
//! client library's: [`Proximity`], [`LeaderSearch`], [`Call`] and [`Coordinator`].

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{CommandId, PartKey};
use atoll_base::{Code, Epoch, Failure, Happened, NodeId, Rng, ShardId, Time};
use atoll_cluster::call::{Call, CommandIds, IdPool, Retries};
use atoll_cluster::catalog::region::Region;
use atoll_cluster::retry::{RetryPolicy, Target};
use atoll_cluster::routing::{self, Avoided, LeaderSearch, Location, Proximity};
use atoll_cluster::txn::{Coordinator, Division, Outcome, Plan, Step};
use atoll_cluster::{Descriptor, RequestBody, ResponseBody, ShardRequest};

use super::super::LargeCluster;
use super::{ROUND_TRIP, nodes, region, region_of};
use crate::client::inbox::Inbox;
use crate::fabric::{Event, Packet, Token};
use crate::network::Place;

const TIMEOUT: Duration = Duration::from_secs(5);
/// How often the timeouts of a call are checked.
const POLL: Duration = Duration::from_millis(1);

type Response = Result<ResponseBody, Failure>;

pub(super) struct Caller {
    pub(super) cluster: LargeCluster,
    number: u32,
    inbox: Inbox,
    location: Location,
    leaders: BTreeMap<ShardId, NodeId>,
    retries: Retries,
    rng: Rng,
    last_request: u64,
}

impl Caller {
    pub(super) fn new(mut cluster: LargeCluster, region: Region) -> Self {
        let inbox = Inbox::default();
        let mut this = Self {
            number: cluster.world.agents.add(Box::new(inbox.clone())),
            cluster,
            inbox,
            location: Location::new(region.clone(), None),
            leaders: BTreeMap::new(),
            retries: Retries::new(RetryPolicy::default(), Rng::new(1)),
            rng: Rng::new(2),
            last_request: 0,
        };
        this.move_to(region);
        this
    }

    pub(super) fn move_to(&mut self, region: Region) {
        let network = &mut self.cluster.world.fabric.network;
        let mut distances = network.distances().clone();
        distances.locate(Place::Client(self.number), region.clone());
        network.use_distances(distances);
        self.location = Location::new(region, None);
    }

    /// Replaces all cuts by one around a region, with the caller if it is there.
    pub(super) fn cut_off(&mut self, name: &str) {
        let network = &mut self.cluster.world.fabric.network;
        let places = nodes().map(Place::Node).chain([Place::Client(self.number)]);
        let (inside, outside): (Vec<_>, Vec<_>) =
            places.partition(|it| network.distances().region(*it) == Some(&region(name)));
        network.heal();
        network.part(&inside, &outside);
    }

    fn now(&self) -> Time {
        self.cluster.world.fabric.now()
    }

    pub(super) fn wait(&mut self, time: Duration) {
        let (client, token) = (self.number, Token { slot: 0, number: 0 });
        self.cluster.world.fabric.queue.after(time, Event::Client { client, token });
        self.cluster.run_for(time).unwrap();
    }

    pub(super) fn time(&mut self, work: impl FnOnce(&mut Self)) -> Duration {
        let began = self.now();
        work(self);
        self.now().since(began)
    }

    /// How often `work` waits for another region, after a pause. All else must take little time.
    pub(super) fn round_trips(&mut self, work: impl FnOnce(&mut Self)) -> u32 {
        self.wait(Duration::from_secs(1));
        let took = self.time(work);
        let count = (took.as_millis() / ROUND_TRIP.as_millis()) as u32;
        assert!(took - ROUND_TRIP * count < ROUND_TRIP / 4, "{took:?}");
        count
    }

    fn proximity(&self) -> Proximity<'_, impl Fn(NodeId) -> Option<Duration>> {
        let (distances, from) =
            (self.cluster.world.fabric.network.distances(), Place::Client(self.number));
        let distance = move |node| Some(distances.round_trip(from, Place::Node(node)));
        Proximity::new(self.cluster.catalog(), &self.location, distance)
    }

    fn shard(&self, shard: ShardId) -> &Descriptor {
        self.cluster.catalog().live_shard(shard).unwrap()
    }

    fn shard_of(&self, key: &PartKey) -> ShardId {
        self.cluster.catalog().shard_of(key.keyspace, &key.key).unwrap().shard
    }

    fn target(&self, shard: ShardId) -> NodeId {
        match self.shard(shard) {
            shard if shard.protocol.is_hashed() => self.proximity().voters(shard, None)[0],
            it => routing::route(it, self.leaders.get(&shard).copied()).unwrap().node,
        }
    }

    pub(super) fn local_voters(&self, shard: &Descriptor) -> Vec<NodeId> {
        self.proximity().local_voters(shard).unwrap()
    }

    pub(super) fn near_replica(
        &self,
        shard: ShardId,
        body: &RequestBody,
    ) -> Option<(NodeId, RequestBody)> {
        let (to, avoided) = ((self.shard(shard), self.target(shard)), Avoided::default());
        self.proximity().replica_for_read(to, body, (&avoided, self.now()))
    }

    fn new_id(&mut self) -> CommandId {
        CommandIds::default().take(IdPool::Writes, None, || self.rng.next_u64()).unwrap()
    }

    pub(super) fn send(
        &mut self,
        node: NodeId,
        shard: ShardId,
        body: RequestBody,
        within: Duration,
    ) -> u64 {
        self.last_request += 1;
        let (id, fabric) = (self.last_request, &mut self.cluster.world.fabric);
        let (origin, epoch, deadline) = (fabric.connect(), Epoch::ZERO, Time::ZERO);
        let request = Box::new(ShardRequest { origin, id, shard, epoch, deadline, body });
        let (from, to) = (Place::Client(self.number), Place::Node(node));
        fabric.stream(from, to, origin, Packet::Request { request, within });
        id
    }

    fn take(&self, id: u64) -> Option<Response> {
        self.inbox.take(id)
    }

    /// One attempt, which ends early if another node turns out to lead.
    fn attempt(
        &mut self,
        node: NodeId,
        shard: ShardId,
        body: RequestBody,
        deadline: Time,
    ) -> Response {
        let id = self.send(node, shard, body, deadline.since(self.now()));
        let slow_at = self.now().after(LeaderSearch::SLOW_AFTER);
        let mut search =
            LeaderSearch::new(self.cluster.catalog(), self.shard(shard), node, slow_at);
        let mut asked = Vec::new();
        while self.now() < deadline {
            if let Some(response) = self.take(id) {
                return response;
            }
            for node in search.take_due(self.now()) {
                asked.push((
                    node,
                    self.send(node, shard, RequestBody::Status, LeaderSearch::TIMEOUT),
                ));
            }
            for (other, status) in asked.iter().filter_map(|(it, id)| Some((*it, self.take(*id)?)))
            {
                let leader = search.on_response(other, &status, self.now());
                if leader.is_some_and(|leader| leader != node) {
                    let failure = Failure::new(Code::NotLeader, "another node leads");
                    return Err(failure.with_happened(Happened::Maybe).with_leader(leader));
                }
            }
            self.wait(POLL);
        }
        Err(Failure::new(Code::DeadlineExceeded, "no response came in time"))
    }

    pub(super) fn call(&mut self, shard: ShardId, body: RequestBody) -> Response {
        let call = match &body {
            RequestBody::Command(command) => Call::command(command),
            body => Call::of(body),
        };
        self.run(call, shard, body)
    }

    fn run(&mut self, mut call: Call, shard: ShardId, mut body: RequestBody) -> Response {
        let deadline = self.now().after(TIMEOUT);
        if let Some((node, body)) = self.near_replica(shard, &body)
            && let Ok(response) = self.attempt(node, shard, body, deadline)
        {
            return Ok(response);
        }
        loop {
            let (node, id) = (self.target(shard), self.new_id());
            call.on_route((shard, self.shard(shard).protocol), &mut body, |_| Ok(id))?;
            let failure = match self.attempt(node, shard, body.clone(), deadline) {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let next = call.on_failure(failure, deadline.since(self.now()), &mut self.retries);
            let leader = match next.target {
                Target::Node(leader) => Some(leader),
                Target::Another => {
                    routing::next_member(self.cluster.catalog(), self.shard(shard), node)
                }
                Target::Same | Target::Refreshed => None,
            };
            self.leaders.extend(leader.map(|leader| (shard, leader)));
            next.end.map_or(Ok(()), Err)?;
            self.wait(next.wait);
        }
    }

    /// Commits a transaction over two shards. The locks of its other shard are released later, by
    /// the same coordinator.
    pub(super) fn transact(&mut self, plan: &Plan) {
        let anchor = plan.anchor().unwrap();
        let leaders = plan.keys().map(|key| self.target(self.shard_of(&key)));
        if !self.proximity().delegates(leaders) {
            return self.coordinate(plan, None);
        }
        // The simulator has no gateways, so the caller travels to the node and back.
        let (own, request) = (self.location.region.clone(), self.new_id());
        self.move_to(region(region_of(self.target(self.shard_of(&anchor)))));
        self.wait(ROUND_TRIP / 2);
        self.coordinate(plan, Some((request, anchor)));
        self.move_to(own);
        self.wait(ROUND_TRIP / 2);
    }

    fn coordinate(&mut self, plan: &Plan, once: Option<(CommandId, PartKey)>) {
        let (id, catalog) = (self.new_id(), self.cluster.catalog());
        let find = |keyspace, key: &[u8]| Ok(catalog.shard_of(keyspace, key).unwrap());
        let division =
            once.as_ref().map_or_else(|| plan.divide(find), |(_, at)| plan.divide_at(at, find));
        let Ok(Division::Several(parts)) = division else { panic!("{division:?}") };
        let mut coordinator = Coordinator::commit(id, parts);
        if let Some((request, _)) = once {
            coordinator = coordinator.once(request, true);
        }
        loop {
            match coordinator.next_step() {
                Step::Send(requests) => {
                    let [it] = <[_; 1]>::try_from(requests).expect("one request at a time");
                    coordinator
                        .on_response(it.number, self.run(it.call, self.shard_of(&it.to), it.body));
                }
                Step::Report(Outcome::Done { succeeded: true, .. }) => break,
                other => panic!("{other:?}"),
            }
        }
        let Step::Release(requests) = coordinator.next_step() else { panic!("nothing is locked") };
        for it in requests {
            let shard = self.shard_of(&it.to);
            self.send(self.target(shard), shard, it.body, TIMEOUT);
        }
    }
}
