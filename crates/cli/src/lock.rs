//! `lock`.

use std::time::Duration;

use atoll_client::json::add_owner;
use atoll_client::{
    Busy, Bytes, Code, Keys, Keyspace, LeaseOwner, LockInfo, Mode, TryAcquireResult,
};
use atoll_text::quantity;
use clap::Args;
use serde_json::{Value, json};

use super::cluster_status::age;
use super::connect::{DataArgs, Intent};
use super::exit::{Ended, Problem};
use super::output::{Format, id_json, note, print_line, printable};
use super::supervised_command::{SupervisedCommandArgs, unless_interrupted};
use super::text::TextArgs;

/// `atoll lock`.
#[derive(Args)]
pub struct LockArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    /// Lock name
    name: String,
    /// Acquire the lock in shared mode
    #[arg(long)]
    shared: bool,
    /// Maximum time to wait [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    wait: Option<Duration>,
    /// Do not wait; exit with 3 if the lock is held
    #[arg(long = "try", conflicts_with = "wait")]
    attempt: bool,
    /// Time to keep the lock unavailable after its holder's session expires, for resources that
    /// cannot check fencing tokens
    #[arg(long = "lock-delay", default_value = "0s")]
    #[arg(value_name = "TIME", value_parser = quantity::time)]
    delay: Duration,
    /// Show holders, with their user, host and session age, and waiters; also of etcd's locks
    #[arg(long, conflicts_with_all = ["shared", "wait", "attempt", "command"])]
    show: bool,
    #[command(flatten)]
    supervised: SupervisedCommandArgs,
}

impl LockArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let intent = if self.show { Intent::Read } else { Intent::Change };
        let keyspace = self.data.keyspace_to(intent).await?;
        let client = keyspace.client().clone();
        let name = self.text.encoding().decode(&self.name)?;
        let mut lock = keyspace.lock(name.clone());
        if self.show {
            let found = match lock.info().await? {
                Some(info) => Some((info, name)),
                None => etcd_lock(&keyspace, &name).await?,
            };
            return show(&keyspace, found, self.data.format()).await;
        }
        lock = lock.ttl(self.supervised.ttl()).lock_delay(self.delay);
        if self.shared {
            lock = lock.shared();
        }
        if let Some(wait) = self.wait {
            lock = lock.wait(wait);
        }
        let acquire = async {
            match self.attempt {
                true => lock.try_acquire().await,
                false => lock.acquire().await.map(TryAcquireResult::Held),
            }
        };
        let ended = match unless_interrupted(&client, "waiting for the lock", acquire).await? {
            TryAcquireResult::Held(held) => {
                self.supervised.run(&self.name, held, &client, &self.data).await
            }
            TryAcquireResult::Busy(busy) => {
                let (held, waiting) = (busy.held, busy.waiting);
                note!("lock {} is taken: {held} holding, {waiting} waiting", self.name);
                Ok(Ended::ConditionsFailed)
            }
        };
        client.close().await;
        ended
    }
}

/// The lock of this name that etcd's clients hold, with its holder's key.
async fn etcd_lock(keyspace: &Keyspace, name: &[u8]) -> Result<Option<(LockInfo, Bytes)>, Problem> {
    let locks = match keyspace.etcd_locks(Keys::prefix([name, b"/"].concat())).await {
        // The user may read the name, and no keys below it.
        Err(failure) if failure.code == Code::PermissionDenied => return Ok(None),
        found => found?.locks,
    };
    Ok(locks.into_iter().find(|it| it.lock.name == name).map(|it| (it.lock.info, it.key)))
}

fn mode(mode: Mode) -> Value {
    match mode {
        Mode::Exclusive => json!("exclusive"),
        Mode::Shared => json!("shared"),
        Mode::Permits(permits) => json!(permits),
    }
}

fn busy_json(busy: &Busy, owners: &[LeaseOwner]) -> Value {
    let holder = |holder: &atoll_client::LockHolder| {
        let mut object = json!({
            "session": id_json(holder.session.0),
            "token": holder.token.0,
            "mode": mode(holder.mode),
        });
        if let Some(owner) = owners.iter().find(|it| it.lease == holder.session) {
            add_owner(&mut object, owner);
        }
        object
    };
    let holders: Vec<Value> = busy.holders.iter().map(holder).collect();
    json!({ "held": busy.held, "waiting": busy.waiting, "holders": holders })
}

/// Prints the state of a lock or semaphore, which comes with the name to find its owners by.
pub(super) async fn show(
    keyspace: &Keyspace,
    found: Option<(LockInfo, Bytes)>,
    format: Format,
) -> Result<Ended, Problem> {
    let Some((info, name)) = found else {
        format.print_or_note(json!({ "held": 0, "waiting": 0, "holders": [] }), "free")?;
        return Ok(Ended::Success);
    };
    let owners = keyspace.lease_owners(&name).await?;
    if format == Format::Json {
        let mut object = busy_json(&info.busy, &owners);
        object["limit"] = json!(info.limit);
        object["delay_ms"] = json!(info.delay_ms);
        print_line(object)?;
        return Ok(Ended::Success);
    }
    if let Some(limit) = info.limit {
        print_line(format!("limit {limit}"))?;
    }
    if let Some(delay) = info.delay_ms {
        print_line(format!(
            "closed, for at most {delay} ms: its holder was not heard of any more"
        ))?;
    }
    for holder in &info.busy.holders {
        let how = match holder.mode {
            Mode::Exclusive => "alone".to_owned(),
            Mode::Shared => "shared".to_owned(),
            Mode::Permits(permits) => format!("{permits} permits"),
        };
        print_line(format!("session {} with token {}, {how}", holder.session, holder.token))?;
        if let Some(owner) = owners.iter().find(|it| it.lease == holder.session) {
            let user = if owner.user.is_empty() { "anonymous" } else { &owner.user };
            let text = format!("  {user} at {}, session age {}", owner.host, age(owner.age));
            print_line(printable(&text))?;
        }
    }
    print_line(format!("{} hold it, {} wait", info.busy.held, info.busy.waiting))?;
    Ok(Ended::Success)
}
