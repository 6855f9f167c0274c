//! The resume position of a watch: one revision per shard, with a text form.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use atoll_base::{Code, Failure, Revision, ShardId};

/// The next revision to deliver for each shard. Revisions are per shard, so a single one cannot
/// describe a watch over several shards.
///
/// As text: `SHARD:REVISION`, separated by commas and ascending, for example `2:17,5:4`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct WatchPosition(BTreeMap<ShardId, Revision>);

impl WatchPosition {
    /// The next revision of a shard.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<Revision> {
        self.0.get(&shard).copied()
    }

    /// Sets the next revision of one shard.
    #[must_use]
    pub fn with(mut self, shard: ShardId, next: Revision) -> Self {
        self.0.insert(shard, next);
        self
    }

    pub(crate) fn revisions(&self) -> &BTreeMap<ShardId, Revision> {
        &self.0
    }

    pub(crate) fn advance(&mut self, shard: ShardId, next: Revision) {
        let known = self.0.entry(shard).or_default();
        *known = next.max(*known);
    }
}

impl FromIterator<(ShardId, Revision)> for WatchPosition {
    fn from_iter<I: IntoIterator<Item = (ShardId, Revision)>>(revisions: I) -> Self {
        Self(revisions.into_iter().collect())
    }
}

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (shard, revision)) in self.0.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            write!(f, "{comma}{}:{}", shard.0, revision.0)?;
        }
        Ok(())
    }
}

impl FromStr for WatchPosition {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let part = |part: &str| {
            let (shard, revision) = part.trim().split_once(':')?;
            Some((ShardId(shard.parse().ok()?), Revision(revision.parse().ok()?)))
        };
        let mut all = BTreeMap::new();
        for one in text.split(',') {
            let known = part(one).and_then(|(shard, revision)| all.insert(shard, revision));
            if part(one).is_none() || known.is_some() {
                let text = format!(
                    "\"{text}\" is not a watch position: expected SHARD:REVISION for each shard, \
                     separated by commas, for example 2:17,5:4"
                );
                return Err(Failure::new(Code::InvalidArgument, text));
            }
        }
        Ok(Self(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_round_trip() {
        let position: WatchPosition = "5:4, 2:17".parse().unwrap();
        assert_eq!(position.to_string(), "2:17,5:4");
        assert_eq!(position.get(ShardId(5)), Some(Revision(4)));
        assert_eq!(position.with(ShardId(5), Revision(9)).to_string(), "2:17,5:9");
        for bad in ["", "17", "2:", ":4", "2:17,", "2:17,2:18", "a:b", "2:17:3"] {
            assert!(bad.parse::<WatchPosition>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fuzz_watch_position() {
        atoll_fuzz::check_text(&["2:17,5:4"], str::parse::<WatchPosition>);
    }
}
