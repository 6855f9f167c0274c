//! Tokens, which every node can verify by itself: base64url of an HMAC-SHA256 and what it signs,
//! the stamp, the issue time and the user.

use std::time::SystemTime;

use atoll_cluster::auth::{Secret, UserRecord};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{digest, hmac};

/// How far a node's clock may be from the issue time.
const AGE_SECONDS_MAX: u64 = 24 * 60 * 60;

#[derive(PartialEq, Debug)]
pub(super) struct Token {
    pub(super) user: String,
    /// The stamp of the user's password.
    pub(super) stamp: u64,
    /// Seconds since 1970.
    pub(super) issued_at: u64,
}

impl Token {
    pub(super) fn new(user: &str, record: &UserRecord) -> Self {
        let (stamp, issued_at) = (record.password.stamp, record.next_login_at(now()));
        Self { user: user.to_owned(), stamp, issued_at }
    }

    pub(super) fn sign(&self, key: &Secret) -> Secret {
        let (stamp, issued_at) = (self.stamp.to_le_bytes(), self.issued_at.to_le_bytes());
        let signed = [&stamp[..], &issued_at, self.user.as_bytes()].concat();
        let tag = hmac::sign(&hmac_key(key), &signed);
        Secret::new(URL_SAFE_NO_PAD.encode([tag.as_ref(), &signed].concat()))
    }

    pub(super) fn verify(text: &[u8], key: &Secret) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (tag, signed) = bytes.split_at_checked(digest::SHA256_OUTPUT_LEN)?;
        hmac::verify(&hmac_key(key), signed, tag).ok()?;
        let (stamp, rest) = signed.split_first_chunk()?;
        let (issued_at, user) = rest.split_first_chunk()?;
        Some(Self {
            user: str::from_utf8(user).ok()?.to_owned(),
            stamp: u64::from_le_bytes(*stamp),
            issued_at: u64::from_le_bytes(*issued_at),
        })
    }

    pub(super) fn is_fresh(&self) -> bool {
        now().abs_diff(self.issued_at) <= AGE_SECONDS_MAX
    }
}

/// Compares hashes, so that the time reveals nothing about the secret.
pub(super) fn is_equal(text: &[u8], secret: &Secret) -> bool {
    let [a, b] = [text, secret.expose().as_bytes()].map(|t| digest::digest(&digest::SHA256, t));
    a.as_ref() == b.as_ref()
}

fn hmac_key(key: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes())
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_token_or_key_is_rejected() {
        let (token, key) = (Token::new("app", &UserRecord::default()), Secret::new("key"));
        let text = token.sign(&key).expose().as_bytes().to_vec();
        assert_eq!(Token::verify(&text, &key), Some(token));
        assert_eq!(Token::verify(&text, &Secret::new("other")), None);
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed[at] ^= 1;
            assert_eq!(Token::verify(&changed, &key), None);
            assert_eq!(Token::verify(&text[..at], &key), None);
        }
    }

    #[test]
    fn token_is_fresh_within_a_day_of_the_clock() {
        let is_fresh = |hours: i64| {
            let issued_at = now().saturating_add_signed(hours * 3600);
            Token { issued_at, ..Token::new("app", &UserRecord::default()) }.is_fresh()
        };
        assert_eq!([-25, -23, 23, 25].map(is_fresh), [false, true, true, false]);
    }

    #[test]
    fn fuzz_token() {
        let key = Secret::new("key");
        let sample = Token::new("user", &UserRecord::default()).sign(&key);
        atoll_fuzz::check_from([sample.expose()], |bytes| Token::verify(&bytes, &key));
    }
}
