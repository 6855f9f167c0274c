//! The position in a partitioned stream: one offset per partition, with a text form.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use atoll_base::{Code, Failure};

/// The next offset to read in each partition of a stream.
///
/// As text: `PARTITION:OFFSET`, separated by commas and ascending, for example `0:17,1:4`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct StreamPosition(BTreeMap<u32, u64>);

impl StreamPosition {
    /// The next offset of a partition.
    #[must_use]
    pub fn get(&self, partition: u32) -> Option<u64> {
        self.0.get(&partition).copied()
    }

    /// Sets the next offset of one partition.
    #[must_use]
    pub fn with(mut self, partition: u32, next: u64) -> Self {
        self.0.insert(partition, next);
        self
    }

    /// Checks where a reader or consumer of a stream with `count` partitions is to start.
    #[doc(hidden)]
    pub fn check(&self, count: u32, offset: Option<u64>) -> Result<(), Failure> {
        let text = match (self.0.last_key_value(), offset) {
            (Some((last, _)), _) if *last >= count => {
                format!("the position names partition {last}, the stream has {count} partitions")
            }
            (_, Some(offset @ 2..)) if count > 0 => format!(
                "each partition has its own offsets: give a position such as 0:{offset},1:{offset}"
            ),
            _ => return Ok(()),
        };
        Err(Failure::new(Code::InvalidArgument, text))
    }
}

impl FromIterator<(u32, u64)> for StreamPosition {
    fn from_iter<I: IntoIterator<Item = (u32, u64)>>(offsets: I) -> Self {
        Self(offsets.into_iter().collect())
    }
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<_> = self.0.iter().map(|(at, offset)| format!("{at}:{offset}")).collect();
        f.write_str(&all.join(","))
    }
}

impl FromStr for StreamPosition {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let part = |part: &str| {
            let (partition, offset) = part.trim().split_once(':')?;
            Some((partition.parse::<u32>().ok()?, offset.parse::<u64>().ok()?))
        };
        let parsed: Option<Self> = text.split(',').map(part).collect();
        parsed.filter(|it| it.0.len() == text.split(',').count()).ok_or_else(|| {
            let text = format!(
                "\"{text:.64}\" is not a position: expected PARTITION:OFFSET for each partition, \
                 separated by commas, for example 0:17,1:4"
            );
            Failure::new(Code::InvalidArgument, text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_positions_round_trip() {
        let position: StreamPosition = "5:4, 2:17".parse().unwrap();
        assert_eq!(position.to_string(), "2:17,5:4");
        assert!(position.check(6, Some(1)).is_ok() && position.check(5, None).is_err());
        for bad in ["", "17", "2:", "2:17,", "2:17,2:18", "-1:3"] {
            assert!(bad.parse::<StreamPosition>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fuzz_stream_position() {
        atoll_fuzz::check_text(&["0:17,1:4"], str::parse::<StreamPosition>);
    }
}
