//! A position in a stream: the next offset of each partition, and the id of the stream.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use atoll_api::stream_id::StreamId;
use atoll_base::{Code, Failure};

/// The next offset to read in a stream, or in each of its partitions.
///
/// As text: the offset, or `PARTITION:OFFSET`, separated by commas and ascending, for example
/// `0:17,1:4`. From cluster format 8 on, a reader's position ends with `@` and the id of its stream.
/// It is refused with `Compacted` after the stream was restored, or deleted and created again.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct StreamPosition {
    /// By partition. Without partitions, the only key is `None`.
    offsets: BTreeMap<Option<u32>, u64>,
    stream_id: Option<StreamId>,
}

impl StreamPosition {
    /// The next offset of a partition.
    #[must_use]
    pub fn get(&self, partition: u32) -> Option<u64> {
        self.next_in(Some(partition))
    }

    /// Sets the next offset of one partition.
    #[must_use]
    pub fn with(self, partition: u32, next: u64) -> Self {
        self.with_next(Some(partition), next)
    }

    /// As [`Self::get`]; `None` stands for a stream without partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn next_in(&self, partition: Option<u32>) -> Option<u64> {
        self.offsets.get(&partition).copied()
    }

    /// As [`Self::with`]; `None` stands for a stream without partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn with_next(mut self, partition: Option<u32>, next: u64) -> Self {
        self.offsets.insert(partition, next);
        self
    }

    /// Checks where a reader or consumer of a stream with `count` partitions is to start.
    #[doc(hidden)]
    pub fn check(&self, count: u32, offset: Option<u64>) -> Result<(), Failure> {
        let for_all = self.next_in(None).or(offset.filter(|it| *it > 1));
        let text = match (self.offsets.last_key_value(), for_all) {
            (Some((Some(last), _)), _) if *last >= count => {
                format!("the position names partition {last}, the stream has {count} partitions")
            }
            (_, Some(offset)) if count > 0 => format!(
                "each partition has its own offsets: give a position such as 0:{offset},1:{offset}"
            ),
            _ => return Ok(()),
        };
        Err(Failure::new(Code::InvalidArgument, text))
    }

    /// For gateways: the id of its stream.
    #[doc(hidden)]
    #[must_use]
    pub fn stream_id(&self) -> Option<StreamId> {
        self.stream_id
    }

    pub(super) fn in_stream(self, stream_id: Option<StreamId>) -> Self {
        Self { stream_id, ..self }
    }

    /// Refuses this position if it is of another stream than the one with this name and id.
    pub(super) fn check_stream(&self, name: &[u8], id: Option<StreamId>) -> Result<(), Failure> {
        if self.stream_id.is_none() || self.stream_id == id {
            return Ok(());
        }
        let name = name.escape_ascii();
        let text = format!(
            "the position is of another stream: {name} may have been restored, or deleted and \
             created again"
        );
        Err(Failure::new(Code::Compacted, text))
    }
}

impl FromIterator<(u32, u64)> for StreamPosition {
    fn from_iter<I: IntoIterator<Item = (u32, u64)>>(offsets: I) -> Self {
        offsets.into_iter().fold(Self::default(), |all, (at, next)| all.with(at, next))
    }
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |(partition, offset): (&Option<u32>, &u64)| match partition {
            Some(partition) => format!("{partition}:{offset}"),
            None => offset.to_string(),
        };
        f.write_str(&Vec::from_iter(self.offsets.iter().map(part)).join(","))?;
        self.stream_id.map_or(Ok(()), |id| write!(f, "@{id}"))
    }
}

impl FromStr for StreamPosition {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        parse(text).ok_or_else(|| {
            let text = format!(
                "\"{text:.64}\" is not a position: expected an offset, or PARTITION:OFFSET for \
                 each partition, separated by commas, for example 0:17,1:4"
            );
            Failure::new(Code::InvalidArgument, text)
        })
    }
}

fn parse(text: &str) -> Option<StreamPosition> {
    let (offsets, stream_id) = StreamId::split_from(text.trim())?;
    if let Ok(offset) = offsets.parse() {
        return Some(StreamPosition::default().with_next(None, offset).in_stream(stream_id));
    }
    let part = |part: &str| {
        let (partition, offset) = part.trim().split_once(':')?;
        Some((partition.parse::<u32>().ok()?, offset.parse::<u64>().ok()?))
    };
    let position: StreamPosition = offsets.split(',').map(part).collect::<Option<_>>()?;
    let has_repeats = position.offsets.len() < offsets.split(',').count();
    (!has_repeats).then(|| position.in_stream(stream_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_positions_round_trip() {
        let position: StreamPosition = "5:4, 2:17".parse().unwrap();
        assert_eq!(position.to_string(), "2:17,5:4");
        assert!(position.check(6, Some(1)).is_ok() && position.check(5, None).is_err());
        for text in ["17", "17@0123456789abcdef", "0:17,1:4@0123456789abcdef"] {
            assert_eq!(text.parse::<StreamPosition>().unwrap().to_string(), text);
        }
        for bad in ["", "17,0:1", "17@", "2:", "2:17,", "2:17,2:18", "-1:3"] {
            assert!(bad.parse::<StreamPosition>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fuzz_stream_position() {
        atoll_fuzz::check_text(&["0:17,1:4", "17@0123456789abcdef"], str::parse::<StreamPosition>);
    }
}
