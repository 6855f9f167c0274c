//! Clusters of `atoll serve` processes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_client::{Client, Keyspace, KeyspaceInfo, KeyspaceSpec, Options, ReplicaStatus, ShardId};
use tempfile::TempDir;

use super::ports::Ports;
use super::process::{Process, Signal, http_get};
use super::wait::eventually;

/// Settings that keep several nodes on one small machine quick; a test adds its own.
const SETTINGS: &[&str] = &[
    "--lanes=2",
    "--election-timeout=500ms",
    "--heartbeat-interval=60ms",
    "--wal-segment-bytes=32MiB",
    "--engine-cache-bytes=16MiB",
    "--engine-write-buffer-bytes=8MiB",
    "--disk-reserve-bytes=0",
];

/// Timeout for cluster state changes, generous for a busy host.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Nodes 1 to n, each with a folder and three ports of its own that it keeps over restarts.
pub(crate) struct Cluster {
    nodes: Vec<Option<Process>>,
    addresses: Vec<Addresses>,
    /// The number of initial members.
    initial_members: usize,
    settings: Vec<String>,
    folder: TempDir,
    ports: Ports,
}

#[derive(Clone, Debug)]
struct Addresses {
    client: u16,
    peer: u16,
    http: u16,
    /// The advertised peer port, if it differs from the listen port.
    advertised_peer: Option<u16>,
    /// Likewise for the client port.
    advertised_client: Option<u16>,
    /// Environment variables.
    variables: Vec<(String, String)>,
}

impl Addresses {
    fn reserve(ports: &mut Ports) -> Self {
        let (client, peer, http) = (ports.reserve(), ports.reserve(), ports.reserve());
        Self {
            client,
            peer,
            http,
            advertised_peer: None,
            advertised_client: None,
            variables: Vec::new(),
        }
    }
}

impl Cluster {
    /// Starts `nodes` nodes and waits until they are ready.
    pub(crate) async fn start(nodes: usize, settings: &[&str]) -> Self {
        let mut this = Self::prepare(nodes, settings);
        this.start_all();
        this.ready().await;
        this
    }

    /// Creates a cluster without starting its nodes.
    pub(crate) fn prepare(nodes: usize, settings: &[&str]) -> Self {
        Self::prepare_in(&std::env::temp_dir(), nodes, settings)
    }

    /// The same for a test that needs a real disk. `cargo x` puts the temporary folder in memory.
    pub(crate) fn prepare_on_disk(nodes: usize, settings: &[&str]) -> Self {
        Self::prepare_in(Path::new(env!("CARGO_TARGET_TMPDIR")), nodes, settings)
    }

    fn prepare_in(parent: &Path, nodes: usize, settings: &[&str]) -> Self {
        let mut ports = Ports::new();
        let addresses = (0..nodes).map(|_| Addresses::reserve(&mut ports)).collect();
        let name = |flag: &str| flag.split('=').next().unwrap_or_default().to_owned();
        let is_given = |flag: &str| settings.iter().any(|s| name(s) == name(flag));
        let common = SETTINGS.iter().filter(|s| !is_given(s));
        let settings = common.chain(settings).map(|&s| s.to_owned()).collect();
        Self {
            nodes: (0..nodes).map(|_| None).collect(),
            addresses,
            settings,
            folder: tempfile::tempdir_in(parent).expect("a temporary folder"),
            initial_members: nodes,
            ports,
        }
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Where `node` keeps its data.
    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node-{node}"))
    }

    /// Where clients reach `node`.
    pub(crate) fn client_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.addresses[node - 1].client)
    }

    pub(crate) fn peer_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.addresses[node - 1].peer)
    }

    pub(crate) fn http_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.addresses[node - 1].http)
    }

    /// Advertises a proxy's port as the peer port of `node`. Call it before starting any node.
    pub(crate) fn tell_peer_port(&mut self, node: usize, port: u16) {
        self.addresses[node - 1].advertised_peer = Some(port);
    }

    /// Advertises another port than the one on which `node` serves clients. Call it before starting
    /// any node.
    pub(crate) fn tell_client_port(&mut self, node: usize, port: u16) {
        self.addresses[node - 1].advertised_client = Some(port);
    }

    /// Gives `node` other ports for its later starts.
    pub(crate) fn change_ports(&mut self, node: usize) {
        self.addresses[node - 1] = Addresses::reserve(&mut self.ports);
    }

    /// Sets the environment for later starts of `node`.
    pub(crate) fn set_variables(&mut self, node: usize, variables: Vec<(String, String)>) {
        self.addresses[node - 1].variables = variables;
    }

    /// All client addresses, formatted for `--endpoints`.
    pub(crate) fn endpoints(&self) -> String {
        let all: Vec<String> = self.all().map(|node| self.client_address(node)).collect();
        all.join(",")
    }

    /// The ids of all nodes.
    pub(crate) fn all(&self) -> impl Iterator<Item = usize> + use<> {
        1..=self.nodes.len()
    }

    /// The flags that `node` is started with.
    pub(crate) fn args(&self, node: usize) -> Vec<String> {
        let member = |id: usize| {
            let at = &self.addresses[id - 1];
            let peer = at.advertised_peer.unwrap_or(at.peer);
            let client = at.advertised_client.unwrap_or(at.client);
            format!("{id}=127.0.0.1:{client}/{peer}/{}", at.http)
        };
        let list: Vec<String> = (1..=self.initial_members).map(member).collect();
        let mut args = vec![
            "serve".to_owned(),
            format!("--node-id={node}"),
            format!("--data={}", self.data(node).display()),
            format!("--listen={}", self.client_address(node)),
            format!("--peer-listen={}", self.peer_address(node)),
            format!("--http-listen={}", self.http_address(node)),
        ];
        args.push(match node <= self.initial_members {
            true => format!("--bootstrap={}", list.join(",")),
            false => format!("--join={}", self.endpoints()),
        });
        if node > self.initial_members && self.addresses[node - 1].advertised_peer.is_some() {
            args.push(format!("--bootstrap={}", member(node)));
        }
        args.extend(self.settings.iter().cloned());
        args
    }

    /// Adds a node that joins the cluster when it is started.
    pub(crate) fn prepare_node(&mut self) -> usize {
        self.addresses.push(Addresses::reserve(&mut self.ports));
        self.nodes.push(None);
        self.nodes.len()
    }

    /// Starts a node that joins the cluster, and waits until the cluster knows it.
    pub(crate) async fn join_node(&mut self, client: &Client) -> usize {
        let node = self.prepare_node();
        if atoll_cluster::plan::members::needs_admission(&client.catalog()) {
            client.admit_node(atoll_client::NodeId(node as u64), true).await.expect("root may");
        }
        self.start_node(node);
        self.node_ready(node).await;
        eventually(&format!("node {node} is known"), WAIT_TIMEOUT, async || {
            let catalog = client.newest_catalog().await.map_err(|f| f.to_string())?;
            let known = catalog.node(atoll_client::NodeId(node as u64));
            known.map(|_| ()).ok_or_else(|| "it is not in the catalog".to_owned())
        })
        .await;
        node
    }

    /// Starts a new node that joins with the addresses of one that is down.
    pub(crate) fn start_in_place_of(&mut self, old: usize) {
        self.addresses.push(self.addresses[old - 1].clone());
        self.nodes.push(None);
        self.start_node(self.nodes.len());
    }

    /// Runs a client command against this cluster and returns its exit code and output.
    pub(crate) async fn run(&self, args: &[&str]) -> (i32, String) {
        let name = format!("command-{}", args.join("-").replace('/', "_"));
        let _ = std::fs::remove_file(self.folder().join(format!("{name}.log")));
        let mut all: Vec<String> = args.iter().map(|&a| a.to_owned()).collect();
        let flags_end = args.iter().position(|arg| *arg == "--").unwrap_or(args.len());
        all.insert(flags_end, format!("--endpoints={}", self.endpoints()));
        let mut process = Process::start(self.folder(), &name, &all);
        let code = process.exit_code(WAIT_TIMEOUT * 2).await;
        (code, process.said())
    }

    /// Starts a node that does not run.
    pub(crate) fn start_node(&mut self, node: usize) {
        assert!(self.nodes[node - 1].is_none(), "node {node} runs already");
        self.start_node_with(node, Path::new(env!("CARGO_BIN_EXE_atoll")), &self.args(node));
    }

    /// Starts a node with the build of a release.
    pub(crate) fn start_old_node(&mut self, node: usize, binary: &Path) {
        self.start_node_with(node, binary, &self.args(node));
    }

    /// Starts a node with another program and these arguments.
    pub(crate) fn start_node_with(&mut self, node: usize, binary: &Path, args: &[String]) {
        let variables = &self.addresses[node - 1].variables;
        let variables: Vec<_> = variables.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        let name = format!("node-{node}");
        let process = Process::start_binary(binary, self.folder(), &name, args, &variables);
        self.nodes[node - 1] = Some(process);
    }

    pub(crate) fn start_all(&mut self) {
        for node in self.all() {
            if self.nodes[node - 1].is_none() {
                self.start_node(node);
            }
        }
    }

    /// `kill -9`.
    pub(crate) fn kill_node(&mut self, node: usize) {
        self.nodes[node - 1].take().expect("it runs").kill();
    }

    /// Sends SIGTERM, and waits until the node has ended without an error.
    pub(crate) async fn stop_node(&mut self, node: usize) {
        let mut process = self.nodes[node - 1].take().expect("it runs");
        process.send(Signal::Terminate);
        assert_eq!(process.exit_code(WAIT_TIMEOUT).await, 0, "{}", process.said());
    }

    /// The process of a node that runs.
    pub(crate) fn node(&mut self, node: usize) -> &mut Process {
        self.nodes[node - 1].as_mut().expect("it runs")
    }

    pub(crate) fn send(&mut self, node: usize, signal: Signal) {
        self.node(node).send(signal);
    }

    /// Waits until every running node is ready.
    pub(crate) async fn ready(&mut self) {
        for node in self.all() {
            if self.nodes[node - 1].is_some() {
                self.node_ready(node).await;
            }
        }
    }

    /// Waits until a node's `/ready` succeeds.
    pub(crate) async fn node_ready(&mut self, node: usize) {
        let address = self.http_address(node);
        eventually(&format!("node {node} is ready"), WAIT_TIMEOUT, async || {
            if let Some(status) = self.node(node).ended() {
                panic!("node {node} ended with {status}");
            }
            match http_get(&address, "/ready")? {
                (200, _) => Ok(()),
                (code, body) => Err(format!("{code}: {body}")),
            }
        })
        .await;
    }

    /// Panics if a started node has exited, panicked or quarantined a replica.
    pub(crate) fn check_sound(&mut self) {
        self.nodes.iter_mut().flatten().for_each(Process::check_sound);
    }

    /// A client that knows all nodes; its calls take at most `timeout`.
    pub(crate) async fn client(&self, timeout: Duration) -> Client {
        let addresses = self.all().map(|node| self.client_address(node));
        let options = Options { timeout, ..Options::default() };
        let client = Client::builder().addresses(addresses).options(options).connect().await;
        client.expect("the cluster is there")
    }

    /// Makes a keyspace whose shards begin at `splits`, and waits until each has a leader.
    pub(crate) async fn keyspace(
        &self,
        client: &Client,
        name: &str,
        splits: &[&str],
    ) -> (Keyspace, KeyspaceInfo) {
        let mut spec = KeyspaceSpec::new(name);
        spec.split_keys = splits.iter().map(|s| s.as_bytes().to_vec().into()).collect();
        let info = client.create_keyspace(&spec).await.expect("the keyspace is made");
        for shard in &info.shards {
            leader(client, shard.shard).await;
        }
        (client.keyspace(name), info)
    }
}

/// The status of a shard's replicas on all responding nodes.
pub(crate) async fn replicas(client: &Client, shard: ShardId) -> Vec<ReplicaStatus> {
    let Ok(status) = client.cluster_status().await else { return Vec::new() };
    let answered = status.nodes.into_iter().filter_map(|n| n.replicas.ok());
    answered.flatten().filter(|r| r.shard == shard).collect()
}

/// The node that leads a shard; waits until there is one.
pub(crate) async fn leader(client: &Client, shard: ShardId) -> usize {
    eventually(&format!("shard {shard} has a leader"), WAIT_TIMEOUT, async || {
        let replicas = replicas(client, shard).await;
        let leads = replicas.iter().filter(|r| r.state == "leader").max_by_key(|r| r.term);
        let found = leads.map(|r| r.node.0 as usize);
        found.ok_or_else(|| format!("replicas: {replicas:?}"))
    })
    .await
}

impl Cluster {
    /// The status of a shard's replica on `node`.
    pub(crate) async fn replica(
        &self,
        client: &Client,
        node: usize,
        shard: ShardId,
    ) -> Option<ReplicaStatus> {
        replicas(client, shard).await.into_iter().find(|r| r.node.0 as usize == node)
    }

    /// Makes `node` the leader of a shard.
    pub(crate) async fn lead(&self, client: &Client, node: usize, shard: ShardId) {
        eventually(&format!("node {node} leads shard {shard}"), WAIT_TIMEOUT, async || {
            if leader(client, shard).await == node {
                return Ok(());
            }
            let to = atoll_client::NodeId(node as u64);
            let asked = client.transfer_leader(shard, to).await;
            Err(format!("asked: {asked:?}"))
        })
        .await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // SIGKILL also ends paused processes.
        self.nodes.iter_mut().for_each(|node| drop(node.take()));
    }
}

/// Runs a command that must succeed and returns its output.
pub(crate) async fn done(cluster: &Cluster, args: &[&str]) -> String {
    let (code, said) = cluster.run(args).await;
    assert_eq!(code, 0, "{args:?}: {said}");
    said
}
