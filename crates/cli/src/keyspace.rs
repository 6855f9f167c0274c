//! `keyspace`.

use atoll_client::json::{placement_json, quota_json};
use atoll_client::{
    Client, Code, KeyspaceInfo, KeyspaceSpec, NodeId, Placement, Protocol, Quota, ReplicaMember,
    Role, ShardId, ShardOptions,
};
use atoll_cluster::Catalog;
use atoll_cluster::plan::{SHARDS_MAX, can_split};
use atoll_controller::balance::SPREAD_KEYS_MIN;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::auth::keyspace::{note_roles, revoke_all};
use super::confirm::confirm_removal;
use super::connect::ConnectArgs;
use super::exit::{Ended, Problem};
use super::output::{Format, note, print_line, table};
use super::place::{PlaceArgs, PolicyArgs};
use super::text::{Encoding, TextArgs};
use crate::history::HistoryArgs;
use crate::quota::{QuotaArgs, UsageArgs, quota_text};
use crate::rewind::RewindArgs;
use crate::set_replicas::SetReplicasArgs;

/// `atoll keyspace`.
#[derive(Args)]
pub struct KeyspaceArgs {
    #[command(subcommand)]
    command: KeyspaceCommand,
}

#[derive(Subcommand)]
enum KeyspaceCommand {
    /// Create a keyspace
    Create(CreateArgs),
    /// List keyspaces
    List(ConnectArgs),
    /// Show a keyspace and its shards
    Describe {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Keyspace name
        name: String,
    },
    /// Change the regions in which a keyspace is stored, and wait until its replicas are there
    ///
    /// The flags replace the whole policy. Repeat the command to wait again.
    Place(PlaceArgs),
    /// Change the number of replicas of a keyspace, and wait until its shards have them
    ///
    /// Repeat the command to wait again.
    SetReplicas(SetReplicasArgs),
    /// Show or change how much history each shard of a keyspace keeps
    ///
    /// The flags replace all limits. The oldest history goes as soon as one limit is exceeded.
    History(HistoryArgs),
    /// Choose what gets and scans of a leaderless keyspace do if a key has concurrent values
    Conflicts {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Keyspace name
        name: String,
        /// What a plain read of differing values does
        #[arg(value_enum)]
        rule: ConflictRule,
    },
    /// Show the live data, history and streams of keyspaces, and the largest prefixes of one
    Usage(UsageArgs),
    /// Show or change the limits on a keyspace's bytes and requests per second
    ///
    /// A limit that is not named stays as it is. History does not count as bytes, but the oldest is
    /// compacted when data and history together exceed twice the limit.
    Quota(QuotaArgs),
    /// Give keys the values that they had at a past time
    ///
    /// Shows what would change, and asks. The old values are written as new changes, so a rewind can
    /// be undone by another one. Repeat the command to continue an interrupted rewind.
    Rewind(RewindArgs),
    /// Split a shard online
    Split {
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        text: TextArgs,
        /// Keyspace name
        name: String,
        /// First key of the new shard [default: the middle of the shard with the most keys]
        #[arg(long, value_name = "KEY")]
        at: Option<String>,
    },
    /// Merge two adjacent shards online
    Merge {
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        text: TextArgs,
        /// Keyspace name
        name: String,
        /// Boundary key between the two shards (see 'atoll keyspace describe')
        #[arg(long, value_name = "KEY")]
        at: String,
    },
    /// Drop a keyspace with all its data
    Drop {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Keyspace name
        name: String,
        /// Skip the confirmation prompt; required without a terminal
        #[arg(long)]
        yes: bool,
        /// Also revoke all permissions in it; otherwise they apply to the next keyspace of this name
        #[arg(long)]
        revoke: bool,
    },
    /// Recover a primary-backup shard from a stale replica after losing all in-sync replicas
    Recover(RecoverArgs),
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ConflictRule {
    /// It fails until a write resolves them (the default)
    Refuse,
    /// It returns the latest value, and the next put erases the others unseen
    LastWriterWins,
}

#[derive(Args)]
struct RecoverArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Keyspace name
    name: String,
    /// Shard to recover
    #[arg(long, value_name = "ID")]
    shard: u64,
    /// Node whose replica becomes the primary
    #[arg(long, value_name = "NODE")]
    from: u64,
    /// Confirm that acknowledged writes missing on that node are lost
    #[arg(long)]
    accept_loss: bool,
}

#[derive(Args)]
struct CreateArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    text: TextArgs,
    /// Keyspace name: 1 to 64 characters from a-z 0-9 . _ -
    name: String,
    /// Replication protocol: raft (strict), primary-backup (strict, can do with fewer replicas) or leaderless
    /// (every replica accepts writes)
    #[arg(long, value_parser = protocol, default_value = "raft", value_name = "PROTOCOL")]
    protocol: Protocol,
    /// Replicas of each shard, an odd number with raft [default: 3, starting with fewer until
    /// the cluster has three nodes]
    #[arg(long)]
    replicas: Option<u32>,
    /// Minimum number of in-sync replicas of a primary-backup shard; with 1, a write may be
    /// acknowledged on a single disk [default: 2]
    #[arg(long, value_name = "N")]
    min_in_sync: Option<u32>,
    /// Number of shards, 1 to 4096; boundaries are derived from the data [default: 1, or 16 for a
    /// leaderless keyspace]
    #[arg(long)]
    shards: Option<u32>,
    /// Comma-separated split keys, in ascending order
    #[arg(long, value_delimiter = ',', value_name = "KEYS")]
    split: Vec<String>,
    /// Pre-split evenly by the first two key bytes; suits random binary keys
    #[arg(long, requires = "shards", conflicts_with = "split")]
    split_evenly: bool,
    /// Serve reads under a leader lease: faster, relies on bounded clock drift
    #[arg(long)]
    lease_reads: bool,
    /// Revisions of history to keep per shard; 0 uses the node setting history_revisions
    #[arg(long, default_value_t = 0)]
    history: u64,
    #[command(flatten)]
    regions: PolicyArgs,
}

fn protocol(name: &str) -> Result<Protocol, String> {
    let offered: Vec<&str> = Protocol::ALL.iter().map(|protocol| protocol.name()).collect();
    Protocol::from_name(name).ok_or_else(|| format!("expected {}", offered.join(" or ")))
}

impl KeyspaceArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            KeyspaceCommand::Create(args) => args.run().await?,
            KeyspaceCommand::Recover(args) => args.run().await?,
            KeyspaceCommand::History(args) => args.run().await?,
            KeyspaceCommand::Usage(args) => args.run().await?,
            KeyspaceCommand::Quota(args) => args.run().await?,
            KeyspaceCommand::Rewind(args) => args.run().await?,
            KeyspaceCommand::List(connect) => list(&connect).await?,
            KeyspaceCommand::Place(args) => {
                let client = args.connect.client().await?;
                args.run(&client).await?;
                print(&client.describe_keyspace(&args.name).await?, &client, args.connect.output)?;
            }
            KeyspaceCommand::SetReplicas(args) => {
                let client = args.connect.client().await?;
                args.run(&client).await?;
                print(&client.describe_keyspace(&args.name).await?, &client, args.connect.output)?;
            }
            KeyspaceCommand::Conflicts { connect, name, rule } => {
                let client = connect.client().await?;
                client.set_last_writer_wins(&name, rule == ConflictRule::LastWriterWins).await?;
                print(&client.describe_keyspace(&name).await?, &client, connect.output)?;
            }
            KeyspaceCommand::Describe { connect, name } => {
                let client = connect.client_for_reads().await?;
                print(&client.describe_keyspace(&name).await?, &client, connect.output)?;
            }
            KeyspaceCommand::Split { connect, text, name, at } => {
                let client = connect.client().await?;
                let key = match at {
                    Some(key) => text.encoding().decode(&key)?,
                    None => client.middle_key(&name).await?,
                };
                client.split(&name, key).await?;
                print(&client.describe_keyspace(&name).await?, &client, connect.output)?;
            }
            KeyspaceCommand::Merge { connect, text, name, at } => {
                let key = text.encoding().decode(&at)?;
                let client = connect.client().await?;
                let shards = client.describe_keyspace(&name).await?.shards;
                client.merge(&name, key.clone()).await?;
                if shards.iter().all(|shard| shard.start != key) {
                    note!("no shard of keyspace {name} begins at {at}: nothing to merge");
                }
                print(&client.describe_keyspace(&name).await?, &client, connect.output)?;
            }
            KeyspaceCommand::Drop { connect, name, yes, revoke } => {
                confirm_removal(&format!("keyspace {name} with all its data"), yes)?;
                let client = connect.client().await?;
                let dropped = client.drop_keyspace(&name).await;
                // Also when an earlier command has dropped it.
                if revoke && dropped.as_ref().err().is_none_or(|it| it.code == Code::NotFound) {
                    revoke_all(&client, &name).await?;
                }
                dropped?;
                note_roles(&client, &name).await;
                let text = format!("keyspace {name} dropped");
                connect.output.print_or_note(json!({ "dropped": name }), text)?;
            }
        }
        Ok(Ended::Success)
    }
}

async fn list(connect: &ConnectArgs) -> Result<(), Problem> {
    let client = connect.client_for_reads().await?;
    let all = client.usable_keyspaces().await?;
    if connect.output == Format::Json {
        return all.iter().try_for_each(|k| print_line(info_json(k, &client)));
    }
    let mut rows = table(["name", "id", "protocol", "shards", "replicas"]);
    for info in &all {
        rows.add_row([
            info.keyspace.name.clone(),
            info.keyspace.id.to_string(),
            info.keyspace.protocol.name().to_owned(),
            info.shards.len().to_string(),
            info.keyspace.replicas.to_string(),
        ]);
    }
    print_line(rows)
}

impl RecoverArgs {
    async fn run(self) -> Result<(), Problem> {
        let Self { connect, name, shard, from, accept_loss } = self;
        if !accept_loss {
            return Err(Problem::usage(format!(
                "recover loses the writes that node {from} lacks: use --accept-loss to confirm"
            )));
        }
        let client = connect.client().await?;
        client.recover_shard(&name, ShardId(shard), NodeId(from)).await?;
        print(&client.describe_keyspace(&name).await?, &client, connect.output)
    }
}

impl CreateArgs {
    async fn run(&self) -> Result<(), Problem> {
        let (mut spec, client) = (self.spec()?, self.connect.client().await?);
        let (catalog, name) = (client.catalog(), &self.name);
        let follows_data =
            self.split.is_empty() && !self.split_evenly && can_split(name, spec.protocol);
        let target =
            spec.shards.take_if(|shards| follows_data && (2..=SHARDS_MAX).contains(shards));
        let policy = self.regions.policy();
        let created = client.create_keyspace_in(&spec, self.min_in_sync, &policy).await?;
        if let Some(target) = target {
            client.balance_keyspace(name, |it| it.target_shards = target).await?;
        }
        print(&created, &client, self.connect.output)?;
        note_roles(&client, name).await;
        if let Some(target) = target.filter(|_| self.connect.output == Format::Table) {
            let (shard, keys) = (created.shards[0].shard, SPREAD_KEYS_MIN * u64::from(target));
            note!("All keys go to shard {shard} until there are {keys}.");
            note!("It then splits into {target} shards with equal numbers of keys.");
            note!("`atoll keyspace describe {name}` shows which keys each shard holds.");
            if !catalog.balance().settings().enabled {
                note!("Balancing is off: the splits wait for `atoll cluster balance on`.");
            }
        }
        Ok(())
    }

    fn spec(&self) -> Result<KeyspaceSpec, Problem> {
        let decode = |key: &String| self.text.encoding().decode(key);
        let mut spec = KeyspaceSpec::new(&self.name);
        spec.protocol = self.protocol;
        spec.replicas = self.replicas;
        spec.shards = self.shards;
        spec.split_keys = self.split.iter().map(decode).collect::<Result<_, _>>()?;
        spec.options =
            ShardOptions { lease_reads: self.lease_reads, history_revisions: self.history };
        Ok(spec)
    }
}

fn members(info: &KeyspaceInfo, shard: usize) -> Vec<u64> {
    info.shards[shard].members.iter().map(|m| m.node.0).collect()
}

/// A node, in a cluster with regions as `4:us` or `7:ap(learner)`.
fn member(member: &ReplicaMember, catalog: &Catalog) -> String {
    let node = member.node;
    match (catalog.balance().region(node), member.role) {
        (None, _) => node.to_string(),
        (Some(region), Role::Voter) => format!("{node}:{region}"),
        (Some(region), Role::Learner) => format!("{node}:{region}(learner)"),
        (Some(region), Role::Witness) => format!("{node}:{region}(witness)"),
    }
}

fn quota_of(info: &KeyspaceInfo, catalog: &Catalog) -> Option<Quota> {
    Some(catalog.balance().quota(info.keyspace.id)).filter(|it| *it != Quota::default())
}

fn print(info: &KeyspaceInfo, client: &Client, format: Format) -> Result<(), Problem> {
    if format == Format::Json {
        return print_line(info_json(info, client));
    }
    let k = &info.keyspace;
    let protocol = match k.protocol {
        Protocol::Raft => String::new(),
        other => format!(", {}", other.name()),
    };
    let (name, id, replicas) = (&k.name, k.id, k.replicas);
    let first = info.shards.first().and_then(|shard| client.in_sync(shard.shard));
    let min =
        first.as_ref().map_or(String::new(), |it| format!(", min in sync {}", it.min_in_sync));
    let catalog = client.catalog();
    let goal = catalog.replicas_wanted(id).filter(|goal| *goal > replicas as usize);
    let goal = goal.map_or(String::new(), |goal| format!(", goal {goal}"));
    print_line(format!(
        "keyspace {name} (id {id}){protocol}, {replicas} replicas per shard{min}{goal}"
    ))?;
    if k.last_writer_wins() {
        print_line("conflicts: last-writer-wins")?;
    }
    if let Some(quota) = quota_of(info, &catalog) {
        print_line(format!("quota: {}", quota_text(quota)))?;
    }
    let placement = Placement::of(&catalog, id);
    if !placement.policy.is_empty() || !placement.holds() {
        let state = if placement.holds() { "holds" } else { "does not hold" };
        print_line(format!("regions: {} ({state})", placement.policy))?;
        placement.problems.iter().try_for_each(|problem| print_line(format!("  {problem}")))?;
    }
    let mut rows = match first {
        None => table(["shard", "from", "to", "epoch", "nodes"]),
        Some(_) => table(["shard", "from", "to", "epoch", "nodes", "primary", "in sync"]),
    };
    for shard in &info.shards {
        let nodes: Vec<String> = shard.members.iter().map(|it| member(it, &catalog)).collect();
        let show = |key: &[u8]| match k.protocol.is_hashed() {
            true => Encoding::Hex.show(key),
            false => Encoding::Plain.show(key),
        };
        let mut row = vec![
            shard.shard.to_string(),
            show(&shard.start),
            shard.end.as_ref().map_or(String::new(), |end| show(end)),
            shard.epoch.to_string(),
            nodes.join(" "),
        ];
        if let Some(record) = client.in_sync(shard.shard) {
            let in_sync: Vec<String> = record.nodes.iter().map(NodeId::to_string).collect();
            row.extend([
                record.primary.map_or(String::new(), |it| it.to_string()),
                in_sync.join(" "),
            ]);
        }
        rows.add_row(row);
    }
    print_line(rows)
}

fn info_json(info: &KeyspaceInfo, client: &Client) -> Value {
    let shard = |(i, d): (usize, &atoll_client::Descriptor)| {
        let mut object = json!({ "id": d.shard.0, "epoch": d.epoch.0, "nodes": members(info, i) });
        Encoding::Plain.put_json(&mut object, "start", &d.start);
        if let Some(end) = &d.end {
            Encoding::Plain.put_json(&mut object, "end", end);
        }
        let learners = d.members.iter().filter(|m| m.role == Role::Learner);
        if learners.clone().next().is_some() {
            object["learners"] = learners.map(|m| m.node.0).collect();
        }
        if let Some(record) = client.in_sync(d.shard) {
            object["primary"] = json!(record.primary.map(|node| node.0));
            object["in_sync"] = record.nodes.iter().map(|node| node.0).collect();
            object["min_in_sync"] = json!(record.min_in_sync);
        }
        object
    };
    let shards: Vec<Value> = info.shards.iter().enumerate().map(shard).collect();
    let k = &info.keyspace;
    let (id, protocol) = (k.id.0, k.protocol.name());
    let mut object = json!({
        "name": k.name, "id": id, "protocol": protocol, "replicas": k.replicas, "shards": shards
    });
    if k.protocol.is_hashed() {
        object["conflicts"] =
            json!(if k.last_writer_wins() { "last-writer-wins" } else { "refuse" });
    }
    let regions = placement_json(&Placement::of(&client.catalog(), k.id));
    if !regions.is_null() {
        object["regions"] = regions;
    }
    if let Some(quota) = quota_of(info, &client.catalog()) {
        object["quota"] = quota_json(quota);
    }
    object
}
