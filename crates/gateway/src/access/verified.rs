//! Passwords that were right a short time ago, so that many clients of one user cost one argon2 run.
//!
//! An entry is an HMAC of the password and the stored hash, under a key that never leaves the
//! process. A new password has another salt, so it matches no entry.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use atoll_client::password::random_secret;
use atoll_cluster::auth::{Password, Secret};
use atoll_runtime::mutex::lock;
use ring::hmac;

/// Longer than clients keep reconnecting after a restart.
const LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct Verified {
    key: hmac::Key,
    /// At most one entry per user.
    users: Mutex<BTreeMap<String, (hmac::Tag, Instant)>>,
}

impl Verified {
    pub(super) fn new() -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, random_secret().expose().as_bytes());
        Self { key, users: Mutex::default() }
    }

    pub(super) fn contains(&self, user: &str, given: &Secret, stored: &Password) -> bool {
        let found = lock(&self.users).get(user).copied().filter(|(_, at)| at.elapsed() < LIFETIME);
        found.is_some_and(|(tag, _)| {
            hmac::verify(&self.key, &signed(given, stored), tag.as_ref()).is_ok()
        })
    }

    /// Returns whether a password is right, and remembers that. Blocks unless it is remembered.
    pub(super) fn verify(&self, user: &str, given: &Secret, stored: &Password) -> bool {
        if self.contains(user, given, stored) {
            return true;
        }
        let is_right = atoll_client::password::verify(given, stored);
        if is_right {
            let tag = hmac::sign(&self.key, &signed(given, stored));
            let mut users = lock(&self.users);
            users.retain(|_, (_, at)| at.elapsed() < LIFETIME);
            users.insert(user.to_owned(), (tag, Instant::now()));
        }
        is_right
    }
}

fn signed(given: &Secret, stored: &Password) -> Vec<u8> {
    let hash = stored.hash.expose();
    format!("{}:{}:{hash}{}", stored.stamp, hash.len(), given.expose()).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_password_of_the_same_record_is_remembered() {
        let (verified, [right, wrong]) = (Verified::new(), ["right", "wrong"].map(Secret::new));
        let stored = atoll_client::password::hash(&right).unwrap();
        assert!(!verified.verify("app", &wrong, &stored));
        assert!(!verified.contains("app", &wrong, &stored));
        assert!(
            verified.verify("app", &right, &stored) && verified.contains("app", &right, &stored)
        );
        assert!(!verified.contains("app", &wrong, &stored));
        assert!(!verified.contains("other", &right, &stored));
        let removed = Password { hash: Secret::default(), ..stored };
        assert!(!verified.contains("app", &right, &removed));
    }
}
