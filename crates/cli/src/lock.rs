//! `lock`.

use std::time::Duration;

use atoll_client::{Busy, LockInfo, Mode, TryAcquireResult};
use atoll_text::quantity;
use clap::Args;
use serde_json::{Value, json};

use super::connect::DataArgs;
use super::exit::{Ended, Problem};
use super::output::{Format, id_json, note, print_line};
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
    #[arg(long = "lock-delay", alias = "delay", default_value = "0s")]
    #[arg(value_name = "TIME", value_parser = quantity::time)]
    delay: Duration,
    /// Show holders and waiters
    #[arg(long, conflicts_with_all = ["shared", "wait", "attempt", "command"])]
    show: bool,
    #[command(flatten)]
    supervised: SupervisedCommandArgs,
}

impl LockArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let keyspace = self.data.keyspace().await?;
        let client = keyspace.client().clone();
        let mut lock = keyspace.lock(self.text.encoding().decode(&self.name)?);
        if self.show {
            return show(lock.info().await?, self.data.format());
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
            TryAcquireResult::Held(held) => self.supervised.run(&self.name, held, &self.data).await,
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

fn mode(mode: Mode) -> Value {
    match mode {
        Mode::Exclusive => json!("exclusive"),
        Mode::Shared => json!("shared"),
        Mode::Permits(permits) => json!(permits),
    }
}

fn busy_json(busy: &Busy) -> Value {
    let holder = |holder: &atoll_client::LockHolder| {
        json!({
            "session": id_json(holder.session.0),
            "token": holder.token.0,
            "mode": mode(holder.mode),
        })
    };
    let holders: Vec<Value> = busy.holders.iter().map(holder).collect();
    json!({ "held": busy.held, "waiting": busy.waiting, "holders": holders })
}

/// Prints the state of a lock or semaphore.
pub(super) fn show(info: Option<LockInfo>, format: Format) -> Result<Ended, Problem> {
    let Some(info) = info else {
        format.print_or_note(json!({ "held": 0, "waiting": 0, "holders": [] }), "free")?;
        return Ok(Ended::Success);
    };
    if format == Format::Json {
        let mut object = busy_json(&info.busy);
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
    }
    print_line(format!("{} hold it, {} wait", info.busy.held, info.busy.waiting))?;
    Ok(Ended::Success)
}
