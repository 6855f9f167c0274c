//! The errors with which a handler ends.

use std::error::Error;
use std::fmt;
use std::time::{Duration, SystemTime};

use atoll_api::refusal::Refusal;
use atoll_base::Failure;

/// The most errors of a chain that are written, so that a circular one ends.
const CAUSES_MAX: usize = 32;
/// The most characters of an error that has a cause, so that the cause fits into a last error.
const OUTER_CHARACTERS_MAX: usize = 300;

/// Any error of a handler. It fails the job, unless it is a [`NeverRetry`] or a [`RetryLater`]. A
/// [`Failure`] that can never pass counts as the first, and one of an outage as the second.
pub type HandlerError = Box<dyn Error + Send + Sync>;

/// The error with which a handler makes its job a dead letter at once.
#[derive(Debug)]
pub struct NeverRetry {
    reason: String,
    cause: Option<HandlerError>,
}

/// The error with which a handler has its job come again, without using a try.
#[derive(Clone, Copy, Debug)]
pub struct RetryLater(pub(super) Due);

#[derive(Clone, Copy, Debug)]
pub(super) enum Due {
    After(Duration),
    At(SystemTime),
}

/// The error of a handler whose transaction could not confirm its reads. Inconsistent reads may have
/// led to it, so it is an ordinary failure whatever its type.
#[derive(Debug)]
pub(super) struct Unconfirmed {
    pub(super) failure: Failure,
    pub(super) cause: HandlerError,
}

/// The failure of a runner's own transaction, and not of a call that its handler has made.
#[derive(Debug)]
pub(super) struct CommitFailed(pub(super) Failure);

impl NeverRetry {
    /// `reason` becomes the job's last error.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), cause: None }
    }

    /// Adds the error that has led to it.
    #[must_use]
    pub fn caused_by(self, cause: impl Into<HandlerError>) -> Self {
        Self { cause: Some(cause.into()), ..self }
    }
}

impl RetryLater {
    /// The job comes again after `delay`, which may be as long as that of a message.
    #[must_use]
    pub fn after(delay: Duration) -> Self {
        Self(Due::After(delay))
    }

    /// The job comes again at `time`.
    #[must_use]
    pub fn at(time: SystemTime) -> Self {
        Self(Due::At(time))
    }
}

impl fmt::Display for NeverRetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl Error for NeverRetry {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.as_deref().map(|it| it as _)
    }
}

impl fmt::Display for RetryLater {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the handler has asked for the job to come again later")
    }
}

impl Error for RetryLater {}

impl fmt::Display for CommitFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for CommitFailed {}

impl fmt::Display for Unconfirmed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.failure.fmt(f)
    }
}

impl Error for Unconfirmed {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.cause)
    }
}

/// Whether the end of a delivery was refused because its worker no longer has it.
pub(super) fn is_lost(failure: &Failure) -> bool {
    matches!(Refusal::of(failure), Some(Refusal::MessageLost { .. }))
}

/// The text of an error and its causes.
pub(super) fn text_with_causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |&it| it.source()).take(CAUSES_MAX);
    let text = |it: &(dyn Error + 'static)| match it.source() {
        Some(_) => it.to_string().chars().take(OUTER_CHARACTERS_MAX).collect(),
        None => it.to_string(),
    };
    chain.map(text).collect::<Vec<_>>().join("; caused by: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Circular;

    impl fmt::Display for Circular {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("again")
        }
    }

    impl Error for Circular {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(self)
        }
    }

    #[test]
    fn long_error_leaves_room_for_its_cause() {
        let error = NeverRetry::new("x".repeat(5000)).caused_by("refused");
        assert_eq!(text_with_causes(&error), "x".repeat(300) + "; caused by: refused");
    }

    #[test]
    fn circular_chain_ends() {
        assert_eq!(text_with_causes(&Circular).matches("again").count(), CAUSES_MAX);
    }
}
