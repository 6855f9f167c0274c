//! Partners: the peers whose failure a node must notice within `silence_max`.
//!
//! The receiver of a link decides how often the sender sends keepalives, and applies the short
//! timeout from the moment it asks for them. So a sender that ignores the request is reported down,
//! and a partner's failure is never missed (SCALE-3).

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::NodeId;

use super::LinkSettings;

/// The keepalives that a node sends to all its partners together in one `silence_max`, unless that
/// gives each fewer than `KEEPALIVES_MIN` or more than `KEEPALIVES_MAX`.
const KEEPALIVES_OF_NODE: usize = 24;
const KEEPALIVES_MIN: usize = 4;
const KEEPALIVES_MAX: usize = 8;

/// The partners of a node; all peers until they are named.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Partners(pub(super) Option<BTreeSet<NodeId>>);

impl Partners {
    /// How often this node needs keepalives from `peer`.
    pub(super) fn rate_from(&self, peer: NodeId) -> KeepaliveRate {
        match self.0.as_ref().is_none_or(|nodes| nodes.contains(&peer)) {
            true => KeepaliveRate::Fast,
            false => KeepaliveRate::Slow,
        }
    }

    /// Idle time after which a link of this node sends an empty frame.
    pub(super) fn keepalive_after(&self, rate: KeepaliveRate, settings: &LinkSettings) -> Duration {
        let slow = settings.wire.keepalive_interval;
        let share = KEEPALIVES_OF_NODE / self.0.as_ref().map_or(1, |nodes| nodes.len().max(1));
        let fast = settings.silence_max / share.clamp(KEEPALIVES_MIN, KEEPALIVES_MAX) as u32;
        match rate {
            KeepaliveRate::Fast => fast.min(slow),
            KeepaliveRate::Slow => slow,
        }
    }
}

/// How often a receiver needs keepalives. Its own keepalives are these bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeepaliveRate {
    /// Several in each `silence_max`.
    Fast = 0,
    /// One in each `keepalive_interval`.
    Slow = 1,
}

impl KeepaliveRate {
    /// `None` for a byte of a refusal.
    pub(super) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Fast, Self::Slow].into_iter().find(|rate| *rate as u8 == byte)
    }

    /// The silence after which the sender is reported down.
    pub(super) fn silence_max(self, settings: &LinkSettings) -> Duration {
        match self {
            Self::Fast => settings.silence_max,
            Self::Slow => settings.silence_max + settings.wire.keepalive_interval,
        }
    }
}
