//! The balancer's records of format 3: its limits, the copyset of each node, and the last step of
//! each shard that it has moved lately. The format is in `docs/formats/catalog.md`.

use std::time::Duration;

use atoll_base::NodeId;
use atoll_base::codec::{DecodeError, Reader, Writer};

use super::record::Kind;

/// The settings that format 2 lacks; see `BalanceSettings`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limits {
    pub(crate) move_rate: u64,
    pub(crate) rebalance_load: u64,
    pub(crate) rebalance_size: u64,
    pub(crate) rebalance_after: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            move_rate: 0,
            rebalance_load: 500,
            rebalance_size: 16 << 20,
            rebalance_after: Duration::from_secs(20),
        }
    }
}

/// The copyset of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct CopysetId(pub(crate) u64);

/// What nodes are balanced by besides counts. The numbers index arrays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Metric {
    /// Stored bytes.
    Bytes = 0,
    /// A weighted sum of the reads, writes and written bytes per second.
    Load = 1,
}

impl Metric {
    /// In order of priority.
    pub const ALL: [Self; 2] = [Self::Bytes, Self::Load];
}

/// The last move or leader transfer that evened out usage, or began a change of the copyset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    /// `None`: the numbers of replicas.
    pub cause: Option<Metric>,
    /// The usage of the source, in percent of the mean.
    pub percent: u64,
    /// The node that gives the replica or the leadership away.
    pub from: NodeId,
    /// The shard belongs to the copyset of this node.
    pub to: NodeId,
    /// A replica has moved since the record was created.
    pub has_moved: bool,
    /// Leader transfers since the last move; 0 if this step is a move.
    pub transfers: u8,
}

impl Step {
    /// As in `load: 1.8 times the mean`.
    pub fn reason(&self) -> Option<String> {
        let name = if self.cause? == Metric::Load { "load" } else { "bytes" };
        Some(format!("{name}: {:.1} times the mean", self.percent as f64 / 100.0))
    }
}

impl Kind for Limits {
    const KIND: &'static str = "limits";

    fn write(&self, w: &mut Writer) {
        w.varint(self.move_rate).varint(self.rebalance_load).varint(self.rebalance_size);
        w.varint(u64::try_from(self.rebalance_after.as_millis()).unwrap_or(u64::MAX));
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            move_rate: r.varint("move rate")?,
            rebalance_load: r.varint("rebalance load")?,
            rebalance_size: r.varint("rebalance size")?,
            rebalance_after: Duration::from_millis(r.varint("rebalance after")?),
        })
    }
}

impl Kind for CopysetId {
    const KIND: &'static str = "copyset";

    fn write(&self, w: &mut Writer) {
        w.varint(self.0);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        r.varint("copyset").map(Self)
    }
}

impl Kind for Step {
    const KIND: &'static str = "step";

    fn write(&self, w: &mut Writer) {
        w.u8(self.cause.map_or(0, |metric| metric as u8 + 1)).varint(self.percent);
        w.varint(self.from.0).varint(self.to.0).u8(self.has_moved.into()).u8(self.transfers);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            cause: r.one_of("cause", &[None, Some(Metric::Bytes), Some(Metric::Load)])?,
            percent: r.varint("percent")?,
            from: NodeId(r.varint("source node")?),
            to: NodeId(r.varint("target node")?),
            has_moved: r.bool("moved")?,
            transfers: r.u8("transfers")?,
        })
    }
}
