//! The options of a run. The seed decides the rest (`shape`, `faults`).

use std::sync::Arc;
use std::time::Duration;

use atoll_base::injected_bug::InjectedBug;

use crate::faults::FaultKind;
use crate::script::Script;
use crate::shell_bug::ShellBug;

/// What the caller of a run fixes. What is `None` the seed decides.
#[derive(Clone, Debug)]
pub struct Options {
    /// Decides everything else.
    pub seed: u64,
    /// Number of nodes, 1 to 7.
    pub nodes: Option<usize>,
    /// The enabled kinds of faults.
    pub faults: Vec<FaultKind>,
    /// The number of events after which the run stops as unfinished.
    pub steps_max: u64,
    /// The length of the fault phase.
    pub duration: Option<Duration>,
    /// A bug to inject.
    pub shell_bug: Option<ShellBug>,
    /// A bug to inject in the crates under test. Needs the feature `injected-bugs`.
    pub injected_bug: Option<InjectedBug>,
    /// A script that overrides settings and replaces the random faults.
    pub script: Option<Arc<Script>>,
    /// Trace lines to keep for a failure's report.
    pub lines_max: usize,
}

impl Options {
    /// A run of `seed` with all faults.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: None,
            faults: FaultKind::ALL.to_vec(),
            steps_max: 20_000_000,
            duration: None,
            shell_bug: None,
            injected_bug: None,
            script: None,
            lines_max: 0,
        }
    }
}
