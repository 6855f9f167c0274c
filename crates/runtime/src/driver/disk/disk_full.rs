//! The disk-full state, combined from two observers.

use std::sync::Mutex;

use atoll_base::Failure;
use atoll_node::Input;

use crate::driver::queues::lanes::Lanes;
use crate::mutex::lock;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Observer {
    /// A log write failed for lack of space.
    Log,
    /// The free-space check released the reserve.
    Maintenance,
}

/// The last report of each observer.
#[derive(Debug, Default)]
pub struct DiskFullState {
    failures: Mutex<[Option<Failure>; 2]>,
}

impl DiskFullState {
    /// Whether new data is refused.
    pub fn is_full(&self) -> bool {
        let failures = lock(&self.failures);
        failures.iter().any(Option::is_some)
    }

    /// Records an observer's report and notifies all lanes if the combined state changes.
    pub(crate) fn set(&self, observer: Observer, failure: Option<Failure>, lanes: &Lanes) {
        let mut failures = lock(&self.failures);
        let before = failures.iter().flatten().next().cloned();
        failures[observer as usize] = failure;
        let now = failures.iter().flatten().next().cloned();
        if before != now {
            lanes.broadcast(|| Input::DiskFull(now.clone()));
        }
    }
}
