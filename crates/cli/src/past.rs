//! Past times in flags, and `atoll history`.

use std::ffi::OsString;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::refusal::Refusal;
use atoll_client::{Keys, Keyspace, Retry, Revision, Snapshot};
use atoll_text::quantity;
use clap::Args;
use serde_json::json;

use crate::connect::{DataArgs, Intent};
use crate::exit::{Ended, Problem};
use crate::expiry::show;
use crate::message::rfc3339;
use crate::output::{Format, LongTable, cell, kv_json, note, print_line};
use crate::text::TextArgs;

/// The nodes tolerate the same difference between their clocks.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);

/// The value of `--as-of` or `--to`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PastTime {
    Ago(Duration),
    At(SystemTime),
}

impl FromStr for PastTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let age = quantity::duration(text.trim_suffix("ago").trim_start_matches('-'));
        age.map(Self::Ago).or_else(|_| rfc3339(text).map(Self::At)).map_err(|_| {
            "expected an age with its unit, like 10m, or a date and time with its zone, like \
             2030-01-31T09:00:00Z or 2030-01-31T10:00:00+01:00"
                .to_owned()
        })
    }
}

impl PastTime {
    /// An age counts from now, by this machine's clock.
    pub(crate) fn time(self) -> SystemTime {
        match self {
            Self::Ago(age) => SystemTime::now().checked_sub(age).unwrap_or(UNIX_EPOCH),
            Self::At(time) => time,
        }
    }

    /// As [`Self::time`], but by the cluster's clocks if this machine's is far from them.
    pub(crate) async fn time_in(
        self,
        keyspace: &Keyspace,
        keys: &Keys,
    ) -> Result<SystemTime, Problem> {
        let (Self::Ago(age), asked) = (self, SystemTime::now()) else { return Ok(self.time()) };
        let near = |answered: SystemTime| asked - CLOCK_TOLERANCE..answered + CLOCK_TOLERANCE;
        let now = match keyspace.shard_time(keys).await {
            Ok(now) if !near(SystemTime::now()).contains(&now) => now,
            Err(failure) if failure.retry != Retry::Never => return Err(failure.into()),
            // The read that follows explains a refusal better.
            _ => asked,
        };
        Ok(now.checked_sub(age).unwrap_or(UNIX_EPOCH))
    }

    /// A snapshot of only these keys.
    pub(crate) async fn snapshot(
        self,
        keyspace: &Keyspace,
        keys: &Keys,
    ) -> Result<Snapshot, Problem> {
        let names = [keyspace.name().to_owned()].into();
        let time = self.time_in(keyspace, keys).await?;
        Ok(keyspace.client().keys_as_of(names, keys, time).await?.0)
    }
}

/// `atoll history`.
#[derive(Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    /// Key whose versions are listed
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// Maximum number of versions
    #[arg(long, short = 'n', value_name = "VERSIONS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

impl HistoryArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let encoding = self.text.encoding();
        let (key, keyspace) =
            (encoding.decode(&self.key)?, self.data.keyspace_to(Intent::Read).await?);
        let mut rows = LongTable::new(["time", "revision", "change", "value"]);
        let (mut left, mut before) = (self.limit.unwrap_or(u64::MAX), None);
        let mut last_damage = None;
        while left > 0 {
            let page = match keyspace.key_history(key.clone(), before).await {
                Ok(page) => page,
                Err(failure) => {
                    let Some(Refusal::DamagedVersion { revision, .. }) = Refusal::of(&failure)
                    else {
                        return Err(failure.into());
                    };
                    left -= 1;
                    before = Some(Revision(revision));
                    // The last one is printed as the command's error.
                    if let Some(earlier) = last_damage.replace(failure) {
                        note!("{}", earlier.message);
                    }
                    continue;
                }
            };
            if page.is_empty() {
                break;
            }
            for version in page.into_iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
                (left, before) = (left - 1, Some(version.revision));
                let (time, kv) = (version.time.map(show), version.kv.as_ref());
                let change = if kv.is_some() { "put" } else { "delete" };
                if self.data.format() == Format::Json {
                    let mut object = kv.map_or_else(
                        || encoding.object(&[("key", &key)]),
                        |kv| kv_json(kv, encoding),
                    );
                    (object["time"], object["change"]) = (json!(time), json!(change));
                    object["mod_revision"] = json!(version.revision.0);
                    print_line(object)?;
                } else {
                    let value = kv.map(|kv| cell(&kv.value, encoding).0).unwrap_or_default();
                    let time = time.unwrap_or_else(|| "before the history".to_owned());
                    rows.add([time, version.revision.to_string(), change.to_owned(), value])?;
                }
            }
        }
        rows.finish()?;
        if let Some(failure) = last_damage {
            return Err(failure.into());
        }
        if before.is_none() {
            note!("not found");
            return Ok(Ended::NotFound);
        }
        Ok(Ended::Success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_and_times_are_accepted_as_people_type_them() {
        for text in ["10m", "10 minutes ago", " -10m", "600s"] {
            assert!(
                matches!(text.parse(), Ok(PastTime::Ago(age)) if age.as_secs() == 600),
                "{text}"
            );
        }
        for text in ["1970-01-01T00:10:00Z", "1970-01-01 01:10:00.000+01:00"] {
            assert_eq!(
                text.parse::<PastTime>().unwrap().time(),
                UNIX_EPOCH + Duration::from_secs(600)
            );
        }
        // A number could be an age, a revision or a Unix time, and a time needs its zone.
        for text in ["600", "2030-01-31T09:00:00", "2030-01-31", "09:00", ""] {
            assert!(text.parse::<PastTime>().is_err(), "{text}");
        }
    }
}
