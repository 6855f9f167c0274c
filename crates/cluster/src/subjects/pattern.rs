//! Subjects, and the patterns that match them.

use std::fmt;
use std::sync::Arc;

/// The longest subject or pattern, bytes.
pub const SUBJECT_BYTES_MAX: usize = 1 << 10;
/// How the subjects of JetStream's advisories begin. `<kind>.<stream>.<consumer>` follows.
pub const ADVISORY_PREFIX: &str = "$JS.EVENT.ADVISORY.CONSUMER.";

/// Why a subject or pattern is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SubjectError {
    /// Nothing between two dots, before the first or after the last one.
    #[error("subject {0:?} has an empty token")]
    EmptyToken(String),
    /// ASCII whitespace and NUL would break the line protocol.
    #[error("subject {0:?} has whitespace or a NUL character in it")]
    Whitespace(String),
    /// A message goes to one subject, not to a pattern.
    #[error("subject {0:?} has a wildcard: only subscriptions take `*` and `>`")]
    Wildcard(String),
    /// `>` must be the last token.
    #[error("pattern {0:?} continues after `>`")]
    AfterRest(String),
    /// Too long.
    #[error("subject has {0} bytes, limit {SUBJECT_BYTES_MAX}")]
    TooLong(usize),
}

/// A subscription's filter: tokens separated by dots, where `*` matches one token and a final `>`
/// one or more. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern(Arc<str>);

impl Pattern {
    /// Checks a pattern.
    ///
    /// # Errors
    /// When a token is empty or has whitespace in it, or something follows `>`.
    pub fn new(text: &str) -> Result<Self, SubjectError> {
        check_tokens(text)?;
        let mut tokens = text.split('.');
        if tokens.any(|token| token == ">") && tokens.next().is_some() {
            return Err(SubjectError::AfterRest(text.to_owned()));
        }
        Ok(Self(text.into()))
    }

    /// The pattern as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether `subject` matches. To match many patterns, use the subscription table.
    #[must_use]
    pub fn matches(&self, subject: &str) -> bool {
        let mut subject = subject.split('.');
        for token in self.0.split('.') {
            match (token, subject.next()) {
                (_, None) => return false,
                (">", Some(_)) => return true,
                (token, Some(other)) if token != "*" && token != other => return false,
                _ => {}
            }
        }
        subject.next().is_none()
    }

    /// The pattern of the subjects that both match, if there are any.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let (mut left, mut right, mut both) = (self.0.split('.'), other.0.split('.'), Vec::new());
        loop {
            match (left.next(), right.next()) {
                (None, None) => break,
                (None, _) | (_, None) => return None,
                (Some(">"), Some(token)) => break both.extend([token].into_iter().chain(right)),
                (Some(token), Some(">")) => break both.extend([token].into_iter().chain(left)),
                (Some("*"), Some(token)) | (Some(token), Some("*")) => both.push(token),
                (Some(a), Some(b)) => both.push((a == b).then_some(a)?),
            }
        }
        Some(Self(both.join(".").into()))
    }

    /// Whether it matches every subject that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.intersection(other).as_ref() == Some(other)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Checks the subject of a message.
///
/// # Errors
/// When a token is empty, is a wildcard or has whitespace in it.
pub fn check_subject(text: &str) -> Result<(), SubjectError> {
    if is_plain(text.as_bytes()) {
        return Ok(());
    }
    check_tokens(text)?;
    if text.split('.').any(|token| matches!(token, "*" | ">")) {
        return Err(SubjectError::Wildcard(text.to_owned()));
    }
    Ok(())
}

/// Whether a subject is valid and has no byte that needs a closer look. The loop has no early exit,
/// so that the compiler can check many bytes at once.
fn is_plain(subject: &[u8]) -> bool {
    // Whitespace and NUL are not above a space.
    let is_special = |byte: u8| matches!(byte, 0..=b' ' | b'*' | b'>');
    let (Some((&first, rest)), Some(&last)) = (subject.split_first(), subject.last()) else {
        return false;
    };
    if subject.len() > SUBJECT_BYTES_MAX || first == b'.' || last == b'.' {
        return false;
    }
    let mut needs_check = is_special(first);
    for (&before, &byte) in subject.iter().zip(rest) {
        needs_check |= is_special(byte);
        needs_check |= before == b'.' && byte == b'.';
    }
    !needs_check
}

/// The checks shared by subjects and patterns.
fn check_tokens(text: &str) -> Result<(), SubjectError> {
    if text.len() > SUBJECT_BYTES_MAX {
        return Err(SubjectError::TooLong(text.len()));
    }
    if text.chars().any(|c| c.is_ascii_whitespace() || c == '\0') {
        return Err(SubjectError::Whitespace(text.to_owned()));
    }
    if text.split('.').any(str::is_empty) {
        return Err(SubjectError::EmptyToken(text.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_subjects_pass_the_full_check() {
        let parts = ["", "a", ".", "*", ">", " ", "\n", "\0"];
        for number in 0..4096_usize {
            let text = [0, 3, 6, 9].map(|shift| parts[(number >> shift) % 8]).concat();
            let expected = check_tokens(&text).is_ok() && !text.contains(['*', '>']);
            assert_eq!(is_plain(text.as_bytes()), expected, "{text:?}");
        }
    }
}
