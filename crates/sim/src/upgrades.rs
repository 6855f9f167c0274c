//! A cluster that begins at a released format, and the upgrades that its operator makes.
//!
//! All nodes run this build, as after the first step of `docs/versions.md`. The operator raises the
//! format under faults: straight to the newest one, or through others, as a cluster does that has
//! run several releases.

use std::time::Duration;

use atoll_base::{ClusterFormat, Rng, Time};

/// The formats of one run.
#[derive(Clone, Debug)]
pub(crate) struct Upgrades {
    /// The format with which the cluster is founded.
    pub(crate) first: ClusterFormat,
    /// When the operator asks for each later format.
    steps: Vec<(Time, ClusterFormat)>,
}

impl Upgrades {
    /// Draws a first format from `oldest` on. One upgrade in five is left until the faults are over.
    pub(crate) fn random(rng: &mut Rng, oldest: ClusterFormat, duration: Duration) -> Self {
        let first = ClusterFormat(rng.range(oldest.0, ClusterFormat::NEWEST.0));
        let mut steps = Vec::new();
        let (mut at, mut format) = (Time::ZERO, first);
        while format < ClusterFormat::NEWEST && !rng.chance(1, 5) {
            let left = Time::ZERO.after(duration).since(at);
            at = at.after(left * rng.range(10, 70) as u32 / 100);
            format = match rng.chance(1, 2) {
                true => ClusterFormat::NEWEST,
                false => ClusterFormat(format.0 + 1),
            };
            steps.push((at, format));
        }
        Self { first, steps }
    }

    /// The format that the operator wants at `now`.
    pub(crate) fn wanted(&self, now: Time) -> ClusterFormat {
        let due = self.steps.iter().rfind(|(at, _)| *at <= now);
        due.map_or(self.first, |(_, format)| *format)
    }
}
