//! `keyspace place`, and the flags of a region policy.

use std::time::{Duration, Instant};

use atoll_client::{Client, Region, RegionPolicy};
use atoll_text::quantity;
use clap::{ArgGroup, Args, ValueEnum};

use crate::balance::ProgressLines;
use crate::connect::ConnectArgs;
use crate::exit::Problem;
use crate::output::note;

#[derive(Clone, Copy, ValueEnum)]
enum Survive {
    Region,
}

#[derive(Args)]
pub(crate) struct PolicyArgs {
    /// Region of the leaders and, without --survive, of all voters
    #[arg(long, value_parser = region, value_name = "REGION")]
    home: Option<Region>,
    /// Store the keyspace nowhere but in these regions
    #[arg(long, value_parser = region, value_delimiter = ',', value_name = "REGIONS")]
    only: Vec<Region>,
    /// Stay available when any one region is lost; needs three regions
    #[arg(long, value_enum, value_name = "LOSS")]
    survive: Option<Survive>,
    /// Keep a replica for reads in each of these regions
    #[arg(long, value_parser = region, value_delimiter = ',', value_name = "REGIONS")]
    read_in: Vec<Region>,
}

#[derive(Args)]
#[command(group(
    ArgGroup::new("policy")
        .args(["home", "only", "survive", "read_in", "anywhere"])
        .required(true)
        .multiple(true)
))]
pub(crate) struct PlaceArgs {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// Keyspace name
    pub(crate) name: String,
    #[command(flatten)]
    regions: PolicyArgs,
    /// Clear the policy
    #[arg(long, conflicts_with_all = ["home", "only", "survive", "read_in"])]
    anywhere: bool,
    /// Time to wait; the moves continue afterwards. 0 only starts them [default: until done]
    #[arg(long, value_name = "TIME", value_parser = quantity::time)]
    wait: Option<Duration>,
}

fn region(name: &str) -> Result<Region, String> {
    name.parse().map_err(|failure: atoll_client::Failure| failure.message)
}

impl PolicyArgs {
    pub(crate) fn policy(&self) -> RegionPolicy {
        let mut policy = RegionPolicy::default();
        (policy.home, policy.survives_region) = (self.home.clone(), self.survive.is_some());
        policy.only.extend(self.only.iter().cloned());
        policy.read_in.extend(self.read_in.iter().cloned());
        policy
    }
}

impl PlaceArgs {
    pub(crate) async fn run(&self, client: &Client) -> Result<(), Problem> {
        let (name, policy) = (&self.name, self.regions.policy());
        let before = client.keyspace_placement(name).await?.policy;
        let lifts_only = !self.anywhere && policy.only.is_empty() && !before.only.is_empty();
        if lifts_only {
            return Err(Problem::usage(format!(
                "keyspace {name} is \"{before}\", and the flags replace the whole policy: repeat \
                 --only, or lift it first with --anywhere"
            )));
        }
        let place = client.place_keyspace(name, policy);
        if self.wait == Some(Duration::ZERO) {
            place.start().await?;
            return Ok(());
        }
        let mut lines = ProgressLines::default();
        let place = place.on_progress(move |it| note!("{}", lines.line(&it, Instant::now())));
        Ok(place.wait(self.wait.unwrap_or(Duration::MAX)).run().await?)
    }
}
