//! Membership changes interrupted by killing the leader. Rerunning a command completes it, and no
//! acknowledged write is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_client::{Client, Role, ShardId};

use crate::harness::{Cluster, Load, Process, eventually, leader, sized};

const HISTORY: &str = "--history-revisions=100000000";
const LONG: Duration = Duration::from_secs(120);
const CLIENTS: u32 = 8;

/// When the leader is killed.
#[derive(Clone, Copy, Debug)]
enum Moment {
    /// Right after the command starts.
    Started,
    /// After the catalog records a change.
    Recorded,
    /// After the command has printed this many steps.
    Printed(usize),
}

/// A cluster under load, one of whose shards changes its members.
struct Scene {
    cluster: Cluster,
    client: Client,
    load: Load,
    shard: ShardId,
    /// The initial voters.
    initial_members: Vec<u64>,
    /// The node that is added and removed.
    new_member: usize,
    /// Commands run so far.
    commands: usize,
    /// Kills that interrupted a running command.
    cut_off: usize,
}

impl Scene {
    async fn new(nodes: usize) -> Self {
        let mut cluster = Cluster::start(nodes, &[HISTORY]).await;
        let client = cluster.client(Duration::from_secs(20)).await;
        let load = Load::start(&cluster, CLIENTS).await;
        let new_member = cluster.join_node(&client).await;
        let shard = load.shards()[0];
        let initial_members = members(&client, shard).await.into_keys().collect();
        let (commands, cut_off) = (0, 0);
        Self { cluster, client, load, shard, initial_members, new_member, commands, cut_off }
    }

    /// Starts `cluster ARGS` for the shard.
    fn begin(&mut self, args: &[&str]) -> Process {
        self.commands += 1;
        let given = args.iter().map(|&a| a.to_owned());
        let shard = format!("--shard={}", self.shard);
        let endpoints = format!("--endpoints={}", self.cluster.endpoints());
        let all: Vec<String> =
            ["cluster".to_owned()].into_iter().chain(given).chain([shard, endpoints]).collect();
        let name = format!("command-{}-{}", self.commands, args[0]);
        Process::start(self.cluster.folder(), &name, &all)
    }

    /// Starts a command, kills the shard's leader at `moment`, and reruns the command until it
    /// succeeds. Then restarts the node.
    async fn interrupt(&mut self, args: &[&str], moment: Moment) {
        let victim = leader(&self.client, self.shard).await;
        let before = self.client.newest_catalog().await.expect("the catalog is there").revision();
        let mut first = self.begin(args);
        eventually(&format!("{args:?} gets to {moment:?}"), LONG, async || {
            if first.ended().is_some() {
                return Ok(());
            }
            let is_there = match moment {
                Moment::Started => true,
                Moment::Recorded => {
                    let catalog = self.client.newest_catalog().await;
                    catalog.map_err(|f| f.to_string())?.revision() > before
                }
                Moment::Printed(steps) => first.said().lines().count() >= steps,
            };
            if is_there { Ok(()) } else { Err(first.said()) }
        })
        .await;
        self.cut_off += usize::from(first.ended().is_none());
        self.cluster.kill_node(victim);
        let code = first.exit_code(LONG).await;
        println!("{args:?}, node {victim} killed at {moment:?}: ended with {code}");
        self.repeat(args).await;
        self.cluster.start_node(victim);
        self.cluster.node_ready(victim).await;
        // A further run must succeed as a no-op.
        self.repeat(args).await;
        self.load.advances(sized(100, 2_000)).await;
    }

    /// Runs a command until it succeeds and returns its output.
    async fn repeat(&mut self, args: &[&str]) -> String {
        // Each attempt has its own timeout, so this loop is bounded in time.
        let mut said = String::new();
        for _ in 0..10 {
            let mut command = self.begin(args);
            let code = command.exit_code(LONG).await;
            said = command.said();
            if code == 0 {
                return said;
            }
            println!("{args:?} again: ended with {code}: {said}");
        }
        panic!("{args:?} does not succeed: {said}");
    }

    /// Checks that the catalog and the leader both list the initial members and `new_member`.
    async fn has_members(&self, new_member: Option<Role>) {
        let mut wanted: BTreeMap<u64, Role> =
            self.initial_members.iter().map(|node| (*node, Role::Voter)).collect();
        if let Some(role) = new_member {
            wanted.insert(self.new_member as u64, role);
        }
        assert_eq!(members(&self.client, self.shard).await, wanted);
        eventually("the members are those of the catalog", LONG, async || {
            let mut found = BTreeMap::new();
            for node in self.cluster.all() {
                let replica = self.cluster.replica(&self.client, node, self.shard).await;
                if let Some(replica) = replica {
                    found.insert(node as u64, replica.state);
                }
            }
            let leaders = found.values().filter(|s| **s == "leader").count();
            let right = found.keys().eq(wanted.keys()) && leaders == 1;
            if right { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }

    /// Adds, promotes, transfers leadership to and removes the new member, with a kill in each
    /// step.
    async fn round(&mut self, moments: [Moment; 4]) {
        let node = self.new_member.to_string();
        self.interrupt(&["add", &node, "--learner"], moments[0]).await;
        self.has_members(Some(Role::Learner)).await;
        self.interrupt(&["promote", &node], moments[1]).await;
        self.has_members(Some(Role::Voter)).await;
        // The killed leader must be an initial member, since the transfer target has to be up.
        let initial_member = *self.initial_members.first().expect("an initial member");
        self.cluster.lead(&self.client, initial_member as usize, self.shard).await;
        let to = format!("--to={node}");
        self.interrupt(&["transfer-leader", &to], moments[2]).await;
        // No node was killed after the last transfer.
        let new_member = self.new_member;
        eventually("the newcomer leads", LONG, async || {
            let leads = leader(&self.client, self.shard).await;
            if leads == new_member { Ok(()) } else { Err(format!("node {leads} does")) }
        })
        .await;
        // This kills the node that is being removed.
        self.interrupt(&["remove", &node], moments[3]).await;
        eventually("its replica is deleted", LONG, async || {
            let said = self.repeat(&["remove", &node]).await;
            if said.contains("keeps its replica") { Err(said) } else { Ok(()) }
        })
        .await;
        self.has_members(None).await;
    }

    async fn finish(mut self) {
        assert!(self.cut_off > 0, "no kill interrupted a command");
        println!("{} commands, {} cut off", self.commands, self.cut_off);
        self.cluster.check_sound();
        self.load.finish(&self.client).await;
        self.cluster.check_sound();
    }
}

/// The members of a shard as the catalog has them.
async fn members(client: &Client, shard: ShardId) -> BTreeMap<u64, Role> {
    let catalog = client.newest_catalog().await.expect("the catalog is there");
    let members = &catalog.shard(shard).expect("the shard is there").record.descriptor.members;
    members.iter().map(|m| (m.node.0, m.role)).collect()
}

const ROUNDS: [[Moment; 4]; 4] = [
    [Moment::Printed(1), Moment::Recorded, Moment::Recorded, Moment::Printed(1)],
    [Moment::Started, Moment::Started, Moment::Started, Moment::Started],
    [Moment::Recorded, Moment::Printed(1), Moment::Recorded, Moment::Recorded],
    [Moment::Printed(2), Moment::Printed(2), Moment::Started, Moment::Printed(2)],
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_survives_leader_kill_with_three_nodes() {
    let mut scene = Scene::new(3).await;
    for moments in &ROUNDS[..sized(1, ROUNDS.len())] {
        scene.round(*moments).await;
    }
    scene.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_survives_leader_kill_with_five_nodes() {
    let mut scene = Scene::new(5).await;
    for moments in &ROUNDS[sized(2, 0)..sized(3, ROUNDS.len())] {
        scene.round(*moments).await;
    }
    scene.finish().await;
}
