//! Password hashes: argon2id with 19 MiB and two passes.

use argon2::{Argon2, Params, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use atoll_base::{Code, Failure};
use atoll_cluster::auth::{Password, Secret};

use super::{BYTES_MAX, none, random};

/// Maximum cost of a stored hash relative to the default. Limited because clients supply hashes.
const COST_FACTOR_MAX: u32 = 4;

/// Hashes a new password. Blocks for tens of milliseconds.
///
/// # Errors
/// `InvalidArgument` when it is empty or longer than [`BYTES_MAX`].
pub fn hash(password: &Secret) -> Result<Password, Failure> {
    let bytes = password.expose().as_bytes();
    if !(1..=BYTES_MAX).contains(&bytes.len()) {
        let text = format!("password refused: it has {} bytes, not 1 to {BYTES_MAX}", bytes.len());
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    let hash = Argon2::default().hash_password_with_salt(bytes, &random::<16>());
    let hash = hash.expect("the lengths are valid");
    Ok(Password { hash: Secret::new(hash.to_string()), ..none() })
}

/// Returns whether `password` is the stored one. Blocks as long as [`hash`] even if none is stored,
/// so that the time does not reveal which users exist.
#[must_use]
pub fn verify(password: &Secret, stored: &Password) -> bool {
    let is_affordable = |params: Params| {
        params.m_cost() <= Params::DEFAULT_M_COST * COST_FACTOR_MAX
            && params.t_cost() <= Params::DEFAULT_T_COST * COST_FACTOR_MAX
    };
    match PasswordHash::new(stored.hash.expose()) {
        Ok(stored) if Params::try_from(&stored).is_ok_and(is_affordable) => {
            Argon2::default().verify_password(password.expose().as_bytes(), &stored).is_ok()
        }
        _ => {
            let _ = std::hint::black_box(hash(&Secret::new("no password")));
            false
        }
    }
}
