//! Recognizes a secret that was given in place of a path, a URL or an address.
//!
//! Such arguments are repeated in errors and logs, and some are stored in the catalog. So they are
//! checked first, and the refusal never repeats them.

use crate::{Code, Failure};

/// The start of a key of age, and the first line of a key in PEM format.
const PRIVATE_KEY_MARKS: [&str; 2] = ["AGE-SECRET-KEY-", "PRIVATE KEY-----"];
/// In upper case: parts of the names of parameters that hold a secret.
const PARAMETER_MARKS: [&str; 7] =
    ["SECRET", "PASSWORD", "TOKEN", "SIGNATURE", "CREDENTIAL", "ACCESS_KEY", "ACCESSKEY"];

const KEY_PREFIX_BYTES_MAX: usize = 16;

const PRIVATE_KEY: &str = "this is a private key; give the name of its file, or its public key";
const URL_WITH_KEY: &str =
    "a URL must not contain a key or a password; S3's keys are read from the AWS_* variables";
const ADDRESS_WITH_USER: &str = "an address must not contain a user or a password";

/// Returns what logs and traces show of a key, which may be a secret such as a session's token: the
/// part up to its first `/` or `:`, if that is short.
#[must_use]
pub fn key_prefix(key: &[u8]) -> String {
    let is_separator = |at: &usize| b"/:".contains(&key[*at]);
    let length = (1..key.len().min(KEY_PREFIX_BYTES_MAX)).find(is_separator).map_or(0, |at| at + 1);
    format!("{}{}", key[..length].escape_ascii(), if length < key.len() { "..." } else { "" })
}

/// Checks a path, a URL, or a message that may quote one.
///
/// # Errors
/// `InvalidArgument` if it contains a private key, or a URL with a key or a password.
pub fn check(text: &str) -> Result<(), Failure> {
    if PRIVATE_KEY_MARKS.iter().any(|mark| text.contains(mark)) {
        return Err(Failure::new(Code::InvalidArgument, PRIVATE_KEY));
    }
    let text = text.to_ascii_uppercase();
    let mut urls = text.split_whitespace().filter_map(|word| word.split_once("://"));
    if urls.any(|(scheme, rest)| has_password(scheme, rest) || has_secret_parameter(rest)) {
        return Err(Failure::new(Code::InvalidArgument, URL_WITH_KEY));
    }
    Ok(())
}

/// Checks the address of a node, which need not have a scheme.
///
/// # Errors
/// As [`check`], and for `USER:PASSWORD@HOST`.
pub fn check_address(address: &str) -> Result<(), Failure> {
    if address.contains('@') {
        return Err(Failure::new(Code::InvalidArgument, ADDRESS_WITH_USER));
    }
    check(address)
}

fn has_password(scheme: &str, rest: &str) -> bool {
    let authority = rest.split('/').next().unwrap_or_default();
    // A secret key of S3 may contain a slash, and a bucket has no port.
    let may_go_on = scheme.ends_with("S3") && authority.contains(':');
    authority.contains('@') || may_go_on && rest.contains('@')
}

fn has_secret_parameter(url: &str) -> bool {
    let Some((_, query)) = url.split_once('?') else { return false };
    // In the input of a job, `?` is a wildcard, and a folder may have `=` in its name.
    let names = query.split('&').filter_map(|parameter| Some(parameter.split_once('=')?.0));
    let mut names = names.filter(|name| !name.contains('/'));
    names.any(|name| PARAMETER_MARKS.iter().any(|mark| name.contains(mark)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_show_only_the_first_part_of_a_key() {
        let keys =
            ["session/token", "/registry/pods/a", "token", "order/", "0123456789abcdef/name", ""];
        let shown = ["session/...", "/registry/...", "...", "order/", "...", ""];
        assert_eq!(keys.map(|it| key_prefix(it.as_bytes())), shown);
    }

    #[test]
    fn secrets_are_refused_and_not_repeated() {
        for text in [
            "s3://KEY:hunter2@vault/atoll",
            "s3://KEY:hunter2/more@vault",
            "s3://vault/atoll?region=eu&AWS_SECRET_ACCESS_KEY=hunter2",
            "https://vault.example/a?X-Amz-Signature=hunter2",
            "unexpected argument 'https://me:hunter2@host:1' found",
            "# public key: age1x\nAGE-SECRET-KEY-1hunter2",
            "-----BEGIN EC PRIVATE KEY-----\nhunter2",
        ] {
            assert!(!check(text).expect_err(text).message.contains("hunter2"));
        }
        assert!(check_address("me:hunter2@host:1").is_err());
    }

    #[test]
    fn ordinary_names_pass() {
        for text in [
            "s3://mail/me@example.com/12:00",
            "s3://logs/day-?/token=5/*.gz",
            "s3://secrets/password=old",
            "http://host:1/me@home",
            "/keys/age-secret-key.txt",
            "/keys/age-secret-key-2.txt",
        ] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
    }
}
