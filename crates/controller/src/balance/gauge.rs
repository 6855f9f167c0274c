//! The usage of a node or a copyset, compared with its share of the cluster's.

/// Usage above this multiple of the mean is corrected.
pub(super) const BAND: f64 = 1.15;
/// Steps for counts add usage up to this multiple. The gap to [`BAND`] absorbs noise.
pub(super) const ROOM: f64 = 1.10;

/// Bytes and load, indexed by `Metric`.
pub(super) type Amounts = [i64; 2];

/// The usage of a shard.
#[derive(Clone, Copy, Default)]
pub(super) struct Cost {
    /// On each voter.
    pub(super) replica: Amounts,
    /// On the leader in addition.
    pub(super) leader: Amounts,
}

/// One metric of a node or a copyset.
#[derive(Clone, Copy, Default)]
pub(super) struct Gauge {
    pub(super) used: i64,
    /// What it would use if the cluster were even, by its lanes or its disk.
    pub(super) fair: f64,
    /// Usage up to here is never corrected.
    pub(super) floor: f64,
    /// The balancer is relieving it.
    pub(super) is_hot: bool,
    /// Some of its shards are not counted yet.
    pub(super) is_partial: bool,
}

impl Gauge {
    /// Its usage as a multiple of the mean.
    pub(super) fn ratio(&self) -> f64 {
        if self.fair > 0.0 { self.used as f64 / self.fair } else { 0.0 }
    }

    pub(super) fn percent(&self) -> u64 {
        (100.0 * self.ratio()).round() as u64
    }

    pub(super) fn plus(&self, amount: i64) -> Self {
        Self { used: self.used + amount, ..*self }
    }

    pub(super) fn is_above(&self, ratio: f64) -> bool {
        self.ratio() > ratio && self.used as f64 > self.floor
    }

    /// Whether a step for counts may bring this amount from `source`.
    pub(super) fn has_room(&self, amount: i64, source: &Self) -> bool {
        let overfills = self.plus(amount).is_above(ROOM.max(source.ratio()));
        amount == 0 || !(self.is_hot || self.is_partial || overfills)
    }
}
