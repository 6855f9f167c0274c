//! The settings of automatic compaction, which take the values of etcd's flags.

use std::str::FromStr;
use std::time::Duration;

use atoll_text::quantity;

use super::value::{self, Bad};

const HOURS_MAX: u64 = 365 * 24;

/// The unit of a [`Retention`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CompactionMode {
    #[default]
    Periodic,
    Revision,
}

/// The history that automatic compaction retains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retention {
    /// The revisions of this much time.
    Age(Duration),
    /// This many revisions.
    Revisions(u64),
}

impl FromStr for CompactionMode {
    type Err = Bad;

    fn from_str(text: &str) -> Result<Self, Bad> {
        match text.trim().to_ascii_lowercase().as_str() {
            "periodic" => Ok(Self::Periodic),
            "revision" => Ok(Self::Revision),
            _ => Err("it is neither periodic nor revision".to_owned()),
        }
    }
}

impl CompactionMode {
    /// Parses a retention; zero is none.
    pub(super) fn retention(self, text: &str) -> Result<Option<Retention>, Bad> {
        if self == Self::Revision {
            let count = value::number(text, 0, u64::MAX)?;
            return Ok((count > 0).then_some(Retention::Revisions(count)));
        }
        let age = match value::number(text, 0, u64::MAX) {
            Ok(hours) => Duration::from_secs(hours.saturating_mul(3600)),
            Err(_) => quantity::duration(text)?,
        };
        if age.is_zero() {
            return Ok(None);
        }
        let age = value::within(age, Duration::from_secs(1), Duration::from_hours(HOURS_MAX));
        age.map(|age| Some(Retention::Age(age))).map_err(|()| "it is out of bounds".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::CompactionMode::{Periodic, Revision};
    use super::*;

    #[test]
    fn number_is_hours_or_revisions() {
        let age = |seconds| Ok(Some(Retention::Age(Duration::from_secs(seconds))));
        assert_eq!((Periodic.retention("2"), Periodic.retention("5m")), (age(7200), age(300)));
        assert_eq!(Revision.retention("2"), Ok(Some(Retention::Revisions(2))));
        assert_eq!((Periodic.retention("0s"), Revision.retention("0")), (Ok(None), Ok(None)));
        assert!(Revision.retention("5m").is_err() && Periodic.retention("9000").is_err());
    }
}
