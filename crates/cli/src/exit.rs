//! Exit codes. They are a stable interface, listed in `docs/cli.md`.

use std::fmt;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use atoll_client::backup::BackupError;
use atoll_client::{Code, Failure, Happened};
use atoll_text::TextError;

/// The outcome of a command that ran without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ended {
    /// 0: success.
    Success,
    /// 1: the key does not exist.
    NotFound,
    /// 3: the transaction's conditions did not hold.
    ConditionsFailed,
    /// 7: a simulation found a bug.
    BugFound,
    /// 8: a lock, permits or leadership were lost before the child process exited.
    Lost,
    /// The exit code of the child process that ran under a lock.
    Command(u8),
}

impl Ended {
    pub(crate) fn code(self) -> ExitCode {
        ExitCode::from(match self {
            Self::Success => 0,
            Self::NotFound => 1,
            Self::ConditionsFailed => 3,
            Self::BugFound => 7,
            Self::Lost => 8,
            Self::Command(code) => code,
        })
    }
}

/// The error of a failed command.
#[derive(Debug)]
pub(crate) enum Problem {
    /// The cluster rejected the request or is unreachable.
    Failure(Failure),
    /// Invalid arguments or input.
    Usage(String),
    /// A local IO error or an interruption.
    Local(String),
    /// Standard output was closed, for example by `head`. Exits silently with 0.
    BrokenPipe,
}

impl Problem {
    pub(crate) fn local(what: impl fmt::Display, error: &dyn std::error::Error) -> Self {
        Self::Local(format!("{what} failed: {error}"))
    }

    /// Converts the error of `what`, such as "read of", for a file.
    pub(crate) fn file(what: &str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::local(format!("{what} {}", path.display()), &error)
    }

    /// Converts an error from writing to standard output.
    pub(crate) fn output(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::BrokenPipe,
            _ => Self::local("write to standard output", error),
        }
    }

    /// Appends `more` to the message.
    #[must_use]
    pub(crate) fn with(mut self, more: &str) -> Self {
        match &mut self {
            Self::Failure(failure) => failure.message += more,
            Self::Usage(text) | Self::Local(text) => text.push_str(more),
            Self::BrokenPipe => {}
        }
        self
    }

    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self::Usage(what.into())
    }

    /// 0 broken pipe, 1 not found, 2 usage, 3 rejected, 4 unavailable, 5 outcome unknown, 6 local
    /// error, 7 internal error.
    fn number(&self) -> u8 {
        match self {
            Self::BrokenPipe => 0,
            Self::Usage(_) => 2,
            Self::Local(_) => 6,
            Self::Failure(f) if f.code == Code::Internal => 7,
            Self::Failure(f) if f.happened == Happened::Maybe => 5,
            Self::Failure(f) => match f.code {
                Code::NotFound => 1,
                Code::InvalidArgument => 2,
                Code::TooLarge
                | Code::AlreadyExists
                | Code::PreconditionFailed
                | Code::Compacted
                | Code::FutureRevision
                | Code::SessionExpired
                | Code::Unauthenticated
                | Code::PermissionDenied
                | Code::Unsupported => 3,
                Code::ReplyForgotten => 5,
                _ => 4,
            },
        }
    }

    pub(crate) fn code(&self) -> ExitCode {
        ExitCode::from(self.number())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failure(failure) => write!(f, "{failure}"),
            Self::Usage(text) | Self::Local(text) => f.write_str(text),
            Self::BrokenPipe => f.write_str("standard output is closed"),
        }
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

impl From<BackupError> for Problem {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster(failure) => Self::Failure(failure),
            BackupError::Refused(why) => Self::Usage(why),
            other => Self::Local(other.to_string()),
        }
    }
}

impl From<TextError> for Problem {
    fn from(error: TextError) -> Self {
        match error {
            TextError::Invalid(why) => Self::Usage(why),
            other => Self::Local(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_match_the_manual() {
        let number = |code| Problem::Failure(Failure::new(code, "x")).number();
        assert_eq!(number(Code::NotFound), 1);
        assert_eq!(number(Code::InvalidArgument), 2);
        assert_eq!(number(Code::PreconditionFailed), 3);
        assert_eq!(number(Code::NoLeader), 4);
        assert_eq!(number(Code::Unreachable), 4);
        assert_eq!(number(Code::DeadlineExceeded), 5);
        assert_eq!(number(Code::Internal), 7);
        let late = Failure::new(Code::DeadlineExceeded, "x").with_happened(Happened::No);
        assert_eq!(Problem::Failure(late).number(), 4);
    }
}
