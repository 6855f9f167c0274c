//! `increment`: adds to a number in a strict keyspace.

use std::ffi::OsString;
use std::time::Duration;

use atoll_client::Increment;
use clap::Args;
use serde_json::json;

use super::connect::DataArgs;
use super::data::parse_ttl;
use super::exit::{Ended, Problem};
use super::guard::GuardArgs;
use super::text::TextArgs;

/// `atoll increment`.
#[derive(Args)]
#[command(allow_negative_numbers = true)]
pub struct IncrementArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    guards: GuardArgs,
    /// Key whose value is a whole number; a missing key counts as 0
    key: OsString,
    /// Number to add; may be negative
    #[arg(default_value_t = 1)]
    amount: i64,
    /// Refuse to lower the number below this
    #[arg(long, value_name = "NUMBER")]
    min: Option<i64>,
    /// Refuse to raise the number above this
    #[arg(long, value_name = "NUMBER")]
    max: Option<i64>,
    /// Delete the key after this time, unless it expires already; for example 60 (seconds) or 12h
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
}

impl IncrementArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let mut increment = Increment::new(self.text.encoding().decode(&self.key)?, self.amount);
        (increment.min, increment.max) = (self.min, self.max);
        let increment = self.ttl.into_iter().fold(increment, Increment::ttl);
        let keyspace = self.guards.over(self.data.keyspace().await?).await?;
        let number = keyspace.increment_with(increment).await?;
        self.data.format().print(json!({ "value": number }), number.to_string())?;
        Ok(Ended::Success)
    }
}
