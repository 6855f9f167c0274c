//! How a command or a query ends early: with a refusal, or because this replica is broken.

use atoll_base::{Code, Failure, Feature, Retry};

use crate::counters::FormatRules;
use crate::error::{MachineError, damaged};
use crate::keys::Scope;

/// Why an operation ends early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// A deterministic refusal, the same on every replica.
    Refused(Failure),
    /// This replica can't continue.
    Broken(MachineError),
}

impl Stop {
    /// The failure that a query returns.
    pub(crate) fn into_failure(self) -> Failure {
        match self {
            Self::Refused(failure) => failure,
            Self::Broken(error) => damaged(&error),
        }
    }

    /// The error of a step that was checked before, and so must not be refused.
    pub(crate) fn after_check(self, scope: &Scope) -> MachineError {
        match self {
            Self::Refused(failure) => scope.inconsistent(format!("late refusal: {failure}")),
            Self::Broken(error) => error,
        }
    }

    /// Makes the need for a lost value a refusal. Only for a command that has changed nothing yet.
    pub(crate) fn refuse_if_lost(self) -> Self {
        match self {
            Self::Broken(error @ MachineError::DamagedValue { .. }) => {
                Self::Refused(damaged(&error))
            }
            other => other,
        }
    }
}

impl From<MachineError> for Stop {
    fn from(error: MachineError) -> Self {
        Self::Broken(error)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Refused(failure)
    }
}

pub(crate) fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Stop> {
    Err(Stop::Refused(Failure::new(code, message)))
}

/// The refusal at a limit of what a shard stores. It is stored with its command, so a retry can't
/// succeed. Earlier rules have the default advice in these bytes.
pub(crate) fn at_limit(text: String, rules: FormatRules) -> Failure {
    let failure = Failure::new(Code::Overloaded, text);
    if rules.has(Feature::FinalLimitRefusals) { failure.with_retry(Retry::Never) } else { failure }
}

/// Refuses a `what` of over `limit` bytes.
pub(crate) fn check_size(what: &str, bytes: u64, limit: u64) -> Result<(), Failure> {
    if bytes <= limit {
        return Ok(());
    }
    Err(Failure::new(Code::TooLarge, format!("{what} has {bytes} bytes, limit is {limit}")))
}

/// Refuses a command with more than `max` items of one kind.
pub(crate) fn check_count(what: &str, count: usize, max: usize) -> Result<(), Stop> {
    match count <= max {
        true => Ok(()),
        false => refuse(Code::InvalidArgument, format!("{count} {what}, limit is {max}")),
    }
}
