//! A cluster that begins at the format of the previous release, and its upgrade under faults.
//!
//! All nodes run this build, as after the first step of `docs/versions.md`.

use std::time::Duration;

use atoll_base::{ClusterFormat, Rng, Time};

/// The upgrade of one run.
#[derive(Clone, Debug)]
pub(crate) struct Upgrade {
    /// When the operator asks for it, unless that is after the faults.
    at: Option<Time>,
}

impl Upgrade {
    /// One upgrade in five is left until the faults are over.
    pub(crate) fn random(rng: &mut Rng, duration: Duration) -> Self {
        let at = Time::ZERO.after(duration * rng.range(10, 70) as u32 / 100);
        Self { at: (!rng.chance(1, 5)).then_some(at) }
    }

    /// The format that the operator wants at `now`.
    pub(crate) fn wanted(&self, now: Time) -> ClusterFormat {
        match self.at.is_some_and(|at| at <= now) {
            true => ClusterFormat::NEWEST,
            false => ClusterFormat::OLDEST,
        }
    }
}
