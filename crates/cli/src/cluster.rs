//! `cluster`.

mod check;

use std::time::Duration;

use atoll_client::{
    Client, Descriptor, Failure, MemberChange, NodeId, OperationInfo, ReplicaMember, Role, ShardId,
};
use atoll_text::quantity;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::connect::ConnectArgs;
use super::exit::{Ended, Problem};
use super::output::{Format, note, print_line, table};
use crate::balance::{BalanceArgs, DrainArgs, HotArgs, MovesArgs};
use crate::cluster_status::{self, Width};
use crate::diagnostics::{EventsArgs, RecentArgs};

/// `atoll cluster`.
#[derive(Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Show the nodes and their replicas
    Status {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Also show peer addresses and commit indexes
        #[arg(long)]
        wide: bool,
    },
    /// Verify the files of all nodes, compare all replicas, and repair what is damaged
    ///
    /// A node with a damaged file restarts. The exit code is 3 if damage is left or something
    /// could not be checked.
    Check(check::CheckArgs),
    /// Show or change how shards move, split and merge automatically
    Balance(BalanceArgs),
    /// Move all replicas off a node, whether it is up or not
    Drain(DrainArgs),
    /// Show the moves, splits and merges in progress
    Moves(MovesArgs),
    /// Show the busiest shards, and why each stays where it is; or the busiest keys
    Hot(HotArgs),
    /// List the latest slow requests, their callers, and where their time went
    Slow(RecentArgs),
    /// List what has happened: restarts, elections, moves, drops, restores and large deletions
    Events(EventsArgs),
    /// List the changes of members, splits and merges that run or have run, or cancel one
    Operations {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Cancel this operation; shards that it has finished stay as they are
        #[arg(long, value_name = "ID")]
        cancel: Option<u64>,
    },
    /// Finalize an upgrade once all nodes run the new version; this cannot be undone
    Upgrade(ConnectArgs),
    /// Transfer a shard's leadership to another voter and make it the preferred leader
    TransferLeader {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Shard id
        #[arg(long)]
        shard: u64,
        /// Node id of the new leader
        #[arg(long, value_name = "NODE")]
        to: u64,
    },
    /// Let a node without a certificate join a cluster that enforces users
    Admit {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Id of the new node
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        node: u64,
        /// Take the admission back
        #[arg(long)]
        cancel: bool,
    },
    /// Add a joined node as a member of all shards, or of one
    Add {
        #[command(flatten)]
        change: ChangeArgs,
        /// Add the node as a learner, which receives data but does not vote
        #[arg(long, conflicts_with = "witness")]
        learner: bool,
        /// Add the node as a witness, which votes but stores no data
        #[arg(long)]
        witness: bool,
    },
    /// Promote a learner to voter
    Promote(ChangeArgs),
    /// Remove a node from the cluster, or from one shard
    ///
    /// Before a running node leaves the cluster, its replicas move to the nodes that have room.
    Remove(ChangeArgs),
}

/// Arguments of a membership change.
#[derive(Args)]
struct ChangeArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Node id
    node: u64,
    /// Change only this shard
    #[arg(long)]
    shard: Option<u64>,
    /// Time to wait for each shard; the change continues afterwards, except a removal that still
    /// drains its node
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = quantity::time)]
    wait: Duration,
}

impl ClusterArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            ClusterCommand::Status { connect, wide } => {
                let client = connect.client_for_reads().await?;
                let (status, usage, trips, usable) = tokio::join!(
                    client.cluster_status(),
                    client.usage(),
                    client.round_trips(),
                    client.usable_names()
                );
                let (status, usage, catalog) =
                    (status?, (usage.unwrap_or_default(), trips?), client.catalog());
                let width = if wide { Width::Wide } else { Width::Narrow };
                match connect.output {
                    Format::Json => print_line(cluster_status::json(&status, &usage, &catalog))?,
                    Format::Table => {
                        cluster_status::print(&status, &usage, &catalog, &usable, width)?;
                    }
                }
            }
            ClusterCommand::Check(args) => return args.run().await,
            ClusterCommand::Balance(args) => args.run().await?,
            ClusterCommand::Drain(args) => args.run().await?,
            ClusterCommand::Moves(args) => args.run().await?,
            ClusterCommand::Hot(args) => args.run().await?,
            ClusterCommand::Slow(args) => args.slow().await?,
            ClusterCommand::Events(args) => args.run().await?,
            ClusterCommand::Operations { connect, cancel } => operations(connect, cancel).await?,
            ClusterCommand::Upgrade(connect) => {
                let client = connect.client().await?;
                let (format, catalog) = (client.upgrade_cluster().await?, client.catalog());
                if catalog.nodes().count() >= 6 && catalog.balance().settings().move_rate == 0 {
                    note!("replicas may now move: atoll cluster balance --move-rate limits that");
                }
                let text = format!("the cluster has format {format}");
                connect.output.print_or_note(json!({ "format": format.0 }), text)?;
            }
            ClusterCommand::TransferLeader { connect, shard, to } => {
                let client = connect.client().await?;
                client.transfer_leader(ShardId(shard), NodeId(to)).await?;
                let text = format!("shard {shard} is led by node {to}");
                connect.output.print_or_note(json!({ "shard": shard, "to": to }), text)?;
            }
            ClusterCommand::Admit { connect, node, cancel } => {
                connect.client().await?.admit_node(NodeId(node), !cancel).await?;
                let text = format!("node {node} may {}join", if cancel { "not " } else { "" });
                connect.output.print_or_note(json!({ "node": node, "admitted": !cancel }), text)?;
            }
            ClusterCommand::Add { change, learner, witness } => {
                let joining = match (learner, witness) {
                    (true, _) => Role::Learner,
                    (_, true) => Role::Witness,
                    _ => Role::Voter,
                };
                change.run(Change::Add(joining)).await?;
            }
            ClusterCommand::Promote(change) => change.run(Change::Promote).await?,
            ClusterCommand::Remove(change) => change.run(Change::Remove).await?,
        }
        Ok(Ended::Success)
    }
}

/// After a cancellation, prints only that operation.
async fn operations(connect: ConnectArgs, cancel: Option<u64>) -> Result<(), Problem> {
    let client = connect.client_for_reads().await?;
    if let Some(id) = cancel {
        crate::guard::confirm(&client).await?;
        client.cancel_operation(id).await?;
    }
    let all = usable_operations(&client).await?;
    let all = all.into_iter().filter(|it| cancel.is_none_or(|id| id == it.id));
    if connect.output == Format::Json {
        return print_line(Value::from_iter(all.map(
            |it| json!({ "id": it.id, "goal": it.goal, "state": it.state, "detail": it.detail }),
        )));
    }
    let mut rows = table(["id", "goal", "state", "detail"]);
    for it in all {
        rows.add_row([it.id.to_string(), it.goal, it.state.to_owned(), it.detail]);
    }
    print_line(rows)
}

/// The operations without the splits and merges of keyspaces that the user may not use.
pub(crate) async fn usable_operations(client: &Client) -> Result<Vec<OperationInfo>, Failure> {
    let mut all = client.operations().await?;
    let usable = client.usable_names().await;
    all.retain(|it| usable.shows(it.keyspace.as_deref()));
    Ok(all)
}

enum Change {
    Add(Role),
    Promote,
    Remove,
}

impl ChangeArgs {
    /// Prints each step to standard error and the resulting members to standard output.
    async fn run(self, change: Change) -> Result<(), Problem> {
        let client = self.connect.client().await?;
        let mut last_printed = None;
        let mut changing =
            client.change_members(NodeId(self.node)).wait(self.wait).tell(move |progress| {
                if last_printed.as_ref() != Some(&progress) {
                    note!("shard {}: {}", progress.shard, progress.text);
                    last_printed = Some(progress);
                }
            });
        if let Some(shard) = self.shard {
            changing = changing.shard(ShardId(shard));
        }
        let shards = match change {
            Change::Add(joining) => changing.add(joining).await?,
            Change::Promote => changing.promote().await?,
            Change::Remove if self.shard.is_some() => changing.remove().await?,
            Change::Remove => remove_node(changing, self.node).await?,
        };
        if matches!(change, Change::Add(Role::Learner)) {
            let node = NodeId(self.node);
            for shard in shards.iter().filter(|it| it.role_of(node) == Some(Role::Voter)) {
                note!("shard {}: node {node} was a voter already, and stays one", shard.shard);
            }
        }
        match self.connect.output {
            Format::Json => print_line(Value::from_iter(shards.iter().map(members_json))),
            Format::Table => {
                let mut rows = table(["shard", "epoch", "members"]);
                for shard in &shards {
                    let members: Vec<String> = shard.members.iter().map(member_text).collect();
                    let (id, epoch) = (shard.shard.to_string(), shard.epoch.to_string());
                    rows.add_row([id, epoch, members.join(", ")]);
                }
                print_line(rows)
            }
        }
    }
}

/// Removes a node from the cluster, and says what to do with its data folder.
async fn remove_node(change: MemberChange<'_>, node: u64) -> Result<Vec<Descriptor>, Failure> {
    let removal = change.remove_with_report().await.inspect_err(|failure| {
        if failure.code != atoll_client::Code::NotFound {
            note!("keep the data folder of node {node} until its removal has succeeded");
        }
    })?;
    let count = removal.at_risk.len();
    match removal.at_risk.first() {
        None => note!("node {node} has left the cluster; you can delete its data folder"),
        Some(first) if removal.was_down => note!(
            "node {node} has left the cluster, but keep its data folder for now: {count} of its \
             shards, such as shard {first}, have too few copies or may lack its last writes; see \
             atoll doctor"
        ),
        Some(first) => note!(
            "node {node} has left the cluster; you can delete its data folder\n{count} of its \
             shards, such as shard {first}, now have too few copies: add a node to restore them"
        ),
    }
    Ok(removal.shards)
}

fn role(member: &ReplicaMember) -> &'static str {
    match member.role {
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Witness => "witness",
    }
}

fn member_text(member: &ReplicaMember) -> String {
    match member.role {
        Role::Voter => member.node.to_string(),
        _ => format!("{} ({})", member.node, role(member)),
    }
}

fn members_json(shard: &Descriptor) -> Value {
    let member = |m: &ReplicaMember| json!({ "node": m.node.0, "role": role(m) });
    let members: Vec<Value> = shard.members.iter().map(member).collect();
    json!({ "shard": shard.shard.0, "epoch": shard.epoch.0, "members": members })
}
