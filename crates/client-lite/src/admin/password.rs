//! Password hashes, with the feature `passwords`, and random secrets.

#[cfg(feature = "passwords")]
mod hashing;

use atoll_cluster::auth::{Password, Secret};
use ring::rand::{SecureRandom as _, SystemRandom};

#[cfg(feature = "passwords")]
pub use self::hashing::{hash, verify};

/// Maximum password length in bytes.
pub const BYTES_MAX: usize = 1024;

/// Returns the password of a user that is identified by certificate only.
#[must_use]
pub fn none() -> Password {
    Password { hash: Secret::default(), stamp: u64::from_le_bytes(random()) }
}

/// Returns 256 random bits as text.
#[must_use]
pub fn random_secret() -> Secret {
    let [high, low] = [random(), random()].map(u128::from_le_bytes);
    Secret::new(format!("{high:032x}{low:032x}"))
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system provides random numbers");
    bytes
}
