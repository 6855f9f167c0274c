//! Why input was not read.

use std::io;

/// Why input was not read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The input is malformed or ambiguous. The text names the place and the remedy.
    #[error("{0}")]
    Invalid(String),
    /// The operating system reported an error.
    #[error("read of the input failed: {0}")]
    Io(io::Error),
}

impl TextError {
    pub(crate) fn invalid(why: impl Into<String>) -> Self {
        Self::Invalid(why.into())
    }
}

impl From<io::Error> for TextError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Invalid(error.to_string()),
            _ => Self::Io(error),
        }
    }
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        match error {
            TextError::Invalid(why) => invalid_data(why),
            TextError::Io(error) => error,
        }
    }
}

pub(crate) fn invalid_data(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}
