//! `lease`.

use std::time::Duration;

use atoll_client::{Bytes, Include, LeaseId, Leases};
use atoll_cluster::lease_walk::grants_in_all_shards;
use atoll_text::quantity;
use clap::{Args, Subcommand};
use serde_json::json;

use super::connect::{DataArgs, Intent};
use super::exit::{Ended, Problem};
use super::output::{Format, id_json, note, print_line, print_lines};
use super::supervised_command::interrupted;
use super::text::{Encoding, TextArgs};

/// `atoll lease`.
#[derive(Args)]
pub struct LeaseArgs {
    #[command(subcommand)]
    command: LeaseCommand,
}

#[derive(Subcommand)]
enum LeaseCommand {
    /// Create a lease
    Grant {
        #[command(flatten)]
        at: ShardArgs,
        /// Time to live, for example 30s; at least 2s
        #[arg(value_parser = quantity::time)]
        ttl: Duration,
        /// Lease id [default: generated]
        #[arg(long)]
        id: Option<u64>,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        #[command(flatten)]
        at: ShardArgs,
        /// Lease id
        id: u64,
    },
    /// Renew a lease until interrupted
    KeepAlive {
        #[command(flatten)]
        at: ShardArgs,
        /// Lease id
        id: u64,
        /// Renew once and exit
        #[arg(long)]
        once: bool,
    },
    /// List leases
    List(ShardArgs),
    /// Show a lease's remaining time
    Show {
        #[command(flatten)]
        at: ShardArgs,
        #[command(flatten)]
        text: TextArgs,
        /// Lease id
        id: u64,
        /// Also list the attached keys
        #[arg(long)]
        keys: bool,
    },
}

/// The shard of a lease.
#[derive(Args)]
struct ShardArgs {
    #[command(flatten)]
    data: DataArgs,
    /// Limit the lease to the shard of this key, given as plain text
    #[arg(long)]
    key: Option<String>,
}

impl ShardArgs {
    async fn leases(&self, intent: Intent) -> Result<Leases, Problem> {
        Ok(self.leases_in(&self.data.keyspace_to(intent).await?))
    }

    fn leases_in(&self, keyspace: &atoll_client::Keyspace) -> Leases {
        match &self.key {
            Some(key) => keyspace.leases_for(Bytes::from(key.clone())),
            None => keyspace.leases(),
        }
    }
}

impl LeaseArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            LeaseCommand::Grant { at, ttl, id } => grant(&at, ttl, id).await,
            LeaseCommand::Revoke { at, id } => {
                // It deletes keys, but a lease's commands carry no guard.
                let keyspace = at.data.connect.client().await?.keyspace(&at.data.keyspace);
                let deleted = at.leases_in(&keyspace).revoke(LeaseId(id)).await?;
                let object = json!({ "lease": id_json(id), "deleted": deleted });
                let text = format!("lease {id} ended, {deleted} keys deleted");
                at.data.format().print(object, text)?;
                Ok(Ended::Success)
            }
            LeaseCommand::KeepAlive { at, id, once } => match once {
                true => renew(&at, id).await,
                false => keep(&at, id).await,
            },
            LeaseCommand::List(at) => list(&at).await,
            LeaseCommand::Show { at, text, id, keys } => {
                let keys = if keys { Include::Yes } else { Include::No };
                show(&at, text.encoding(), LeaseId(id), keys).await
            }
        }
    }
}

async fn grant(at: &ShardArgs, ttl: Duration, id: Option<u64>) -> Result<Ended, Problem> {
    let keyspace = at.data.keyspace().await?;
    let chosen = id.map(LeaseId);
    let (id, ttl) = at.leases_in(&keyspace).grant_only(chosen, ttl).await?;
    let object = json!({ "lease": id_json(id.0), "ttl_ms": ttl.as_millis() as u64 });
    match at.data.format() {
        Format::Json => print_line(object)?,
        Format::Table => {
            note!("lease granted with a TTL of {} s", ttl.as_secs_f64());
            let (catalog, keyspace) = (keyspace.client().catalog(), keyspace.id().await?);
            let end = catalog.shard_of(keyspace, b"").and_then(|it| it.end.as_ref());
            if let (None, Some(end)) = (&at.key, end)
                && !grants_in_all_shards(&catalog, keyspace, chosen)
            {
                note!(
                    "it holds only keys before {}; --key selects another shard",
                    end.escape_ascii()
                );
            }
            print_line(id.0)?;
        }
    }
    Ok(Ended::Success)
}

async fn renew(at: &ShardArgs, id: u64) -> Result<Ended, Problem> {
    let Some(ttl) = at.leases(Intent::Change).await?.renew(LeaseId(id)).await? else {
        note!("not found");
        return Ok(Ended::NotFound);
    };
    let object = json!({ "lease": id_json(id), "ttl_ms": ttl.as_millis() as u64 });
    let text = format!("lease {id} lives for {} s from now", ttl.as_secs_f64());
    at.data.format().print(object, text)?;
    Ok(Ended::Success)
}

async fn keep(at: &ShardArgs, id: u64) -> Result<Ended, Problem> {
    let lease = at.leases(Intent::Change).await?.keep(LeaseId(id)).await?;
    note!("keeping lease {id} alive; press Ctrl-C to stop");
    tokio::select! {
        () = lease.lost() => {
            note!("atoll: lease {id} ended");
            Ok(Ended::Lost)
        }
        () = interrupted() => Ok(Ended::Success),
    }
}

async fn list(at: &ShardArgs) -> Result<Ended, Problem> {
    print_lines(at.leases(Intent::Read).await?.list().await?.iter().map(
        |id| match at.data.format() {
            Format::Json => json!({ "lease": id_json(id.0) }).to_string(),
            Format::Table => id.0.to_string(),
        },
    ))?;
    Ok(Ended::Success)
}

async fn show(
    at: &ShardArgs,
    encoding: Encoding,
    id: LeaseId,
    keys: Include,
) -> Result<Ended, Problem> {
    let status = at.leases(Intent::Read).await?.status(id, keys).await?;
    let keys: Vec<String> = status.keys.iter().map(|key| encoding.show(key)).collect();
    let (ttl, left) = (status.ttl.as_millis() as u64, status.left.as_millis() as u64);
    let object = json!({
        "lease": id_json(id.0),
        "ttl_ms": ttl,
        "remaining_ms": left,
        "attached": status.attached,
        "keys": keys,
    });
    let text = format!("{left} of {ttl} ms left, {} keys attached", status.attached);
    at.data.format().print(object, text)?;
    if at.data.format() == Format::Table {
        keys.iter().try_for_each(print_line)?;
    }
    Ok(Ended::Success)
}
