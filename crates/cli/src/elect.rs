//! `elect`.

use std::time::Duration;

use atoll_client::{Election, Leadership};
use atoll_text::quantity;
use clap::Args;
use serde_json::{Value, json};

use super::connect::{DataArgs, Intent};
use super::exit::{Ended, Problem};
use super::output::id_json;
use super::supervised_command::{SupervisedCommandArgs, interrupted, unless_interrupted};
use super::text::{Encoding, TextArgs};

/// `atoll elect`.
#[derive(Args)]
pub struct ElectArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    /// Election name
    name: String,
    /// Value to announce as leader; leadership is held until interrupted or until COMMAND exits
    #[arg(
        required_unless_present_any = ["leader", "observe"],
        conflicts_with_all = ["leader", "observe"],
        allow_negative_numbers = true
    )]
    value: Option<String>,
    /// Show the current leader
    #[arg(long, conflicts_with_all = ["observe", "wait", "command"])]
    leader: bool,
    /// Watch for leader changes
    #[arg(long, conflicts_with_all = ["wait", "command"])]
    observe: bool,
    /// With --observe: exit after this many updates
    #[arg(long, requires = "observe")]
    count: Option<u64>,
    /// Maximum time to campaign [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    wait: Option<Duration>,
    #[command(flatten)]
    supervised: SupervisedCommandArgs,
}

impl ElectArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let intent = if self.value.is_none() { Intent::Read } else { Intent::Change };
        let keyspace = self.data.keyspace_to(intent).await?;
        let client = keyspace.client().clone();
        let mut election = keyspace.election(self.text.encoding().decode(&self.name)?);
        let Some(value) = &self.value else {
            return match self.observe {
                true => self.observe(&election).await,
                false => self.show_leader(&election).await,
            };
        };
        election = election.ttl(self.supervised.ttl());
        if let Some(wait) = self.wait {
            election = election.wait(wait);
        }
        let value = self.text.encoding().decode(value)?;
        let leader = unless_interrupted(&client, "campaigning", election.campaign(value)).await?;
        let ended =
            self.supervised.run(&self.name, leader.into_holding(), &client, &self.data).await;
        client.close().await;
        ended
    }

    async fn show_leader(&self, election: &Election) -> Result<Ended, Problem> {
        let leadership = election.leader().await?;
        let ended = if leadership.is_some() { Ended::Success } else { Ended::NotFound };
        self.print(leadership.as_ref())?;
        Ok(ended)
    }

    async fn observe(&self, election: &Election) -> Result<Ended, Problem> {
        let mut observation = election.observe();
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let leadership = tokio::select! {
                leadership = observation.next() => leadership?,
                () = interrupted() => return Ok(Ended::Success),
            };
            self.print(leadership.as_ref())?;
            left -= 1;
        }
        Ok(Ended::Success)
    }

    fn print(&self, leadership: Option<&Leadership>) -> Result<(), Problem> {
        let encoding = self.text.encoding();
        let (format, object) = (self.data.format(), leadership_json(leadership, encoding));
        let Some(leadership) = leadership else { return format.print_or_note(object, "no leader") };
        let value = encoding.show(&leadership.value);
        format.print(object, format!("{value}  (token {})", leadership.token))
    }
}

fn leadership_json(leadership: Option<&Leadership>, encoding: Encoding) -> Value {
    let Some(leadership) = leadership else { return json!({ "leader": null }) };
    let mut object =
        json!({ "token": leadership.token.0, "session": id_json(leadership.session.0) });
    encoding.put_json(&mut object, "value", &leadership.value);
    json!({ "leader": object })
}
