//! The options of a run. The seed decides the rest (`shape`, `faults`).

use std::sync::Arc;
use std::time::Duration;

use atoll_base::Rng;
use atoll_base::injected_bug::InjectedBug;

use crate::extra::Extra;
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
    /// The optional parts of the run. The seed chooses them only in a run without a script that is
    /// not steered towards a bug.
    pub extras: Option<Vec<Extra>>,
    /// The knobs that are tiny, in a run with [`Extra::Knobs`].
    pub knobs: Option<Vec<String>>,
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
            extras: None,
            knobs: None,
            steps_max: 20_000_000,
            duration: None,
            shell_bug: None,
            injected_bug: None,
            script: None,
            lines_max: 0,
        }
    }

    /// The random stream of an optional part, if the run has that part.
    #[must_use]
    pub fn rng_for(&self, extra: Extra) -> Option<Rng> {
        let (is_drawn, rng) = extra.draw(self.seed);
        let has_extra = match &self.extras {
            Some(extras) => extras.contains(&extra),
            None => is_drawn && self.is_ordinary() && self.script.is_none(),
        };
        has_extra.then_some(rng)
    }

    /// The injected bug whose workloads the run must have. Atoll's own past bugs get no such help, nor
    /// do those of [`AUDITED`].
    pub(crate) fn steered_bug(&self) -> Option<InjectedBug> {
        self.injected_bug.filter(|bug| !InjectedBug::PAST.contains(bug) && !AUDITED.contains(bug))
    }

    /// Whether the run is not steered towards a bug. A steered run leaves out what only takes time.
    pub(crate) fn is_ordinary(&self) -> bool {
        self.steered_bug().is_none() && self.shell_bug.is_none()
    }
}

/// The bugs that prove the audits and the rest, which need ordinary runs.
const AUDITED: [InjectedBug; 8] = [
    InjectedBug::FailedReadUnanswered,
    InjectedBug::LongPollOutlivesDeadline,
    InjectedBug::EndedLeaseKeepsTimer,
    InjectedBug::LeftWorkerStaysIndexed,
    InjectedBug::DeletedStreamNotCleaned,
    InjectedBug::RemovedReplicaRemembered,
    InjectedBug::MergedLogKept,
    InjectedBug::QuiesceNotAnnounced,
];
