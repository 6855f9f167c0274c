//! A user's share of a shard's bounds. Since format 6.

use std::sync::Arc;

use atoll_api::OwnedOp;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Code, Failure, Retry, ShardId, injected_bug};

/// The name of a user, as in [`OwnedOp::user`].
pub(crate) type User = Arc<str>;

/// Set in the version of a record that continues with the name of its owner.
const HAS_OWNER: u8 = 0x80;

/// How much of one bound of a shard is in use.
pub(crate) struct Share {
    pub(crate) what: &'static str,
    pub(crate) of_user: u64,
    pub(crate) of_all: u64,
    pub(crate) limit: u64,
}

impl Share {
    /// Returns nine tenths of what the other users leave.
    pub(crate) fn user_limit(&self) -> u64 {
        let left = self.of_user + self.limit.saturating_sub(self.of_all);
        share_of(if injected_bug!(ShareIgnoresOthers) { self.limit } else { left })
    }

    /// Refuses an addition beyond the user's limit.
    pub(crate) fn check(&self, added: u64, user: &str, shard: ShardId) -> Result<(), Failure> {
        let (wanted, limit, what) = (self.of_user + added, self.user_limit(), self.what);
        if added == 0 || wanted <= limit {
            return Ok(());
        }
        let text = format!(
            "user {user} would have {wanted} {what} in shard {shard}, limit for this user {limit}"
        );
        // The refusal is stored with its command, so a retry can't succeed.
        Err(Failure::new(Code::Overloaded, text).with_retry(Retry::Never))
    }
}

/// Returns the user if shares limit it.
pub(crate) fn with_share(user: Option<&User>) -> Option<&User> {
    user.filter(|it| OwnedOp::has_share(it))
}

/// The most that a user may have of what the others leave.
pub(crate) fn share_of(left: u64) -> u64 {
    left - left / 10
}

/// How much the users have beyond the largest possible share, as after a merge. That does not count
/// against the limit, or one user could get all others refused.
pub(crate) fn excess(of_each_user: impl Iterator<Item = u64>, limit: u64) -> u64 {
    of_each_user.map(|held| held.saturating_sub(share_of(limit))).sum()
}

/// Begins a record with its version and its owner.
pub(crate) fn write_head<'w>(
    w: &'w mut Writer,
    version: u8,
    owner: Option<&User>,
) -> &'w mut Writer {
    match owner {
        Some(user) => w.u8(version | HAS_OWNER).bytes(user.as_bytes()),
        None => w.u8(version),
    }
}

/// Reads the owner of a record, and its version from 1 to `newest`.
pub(crate) fn read_head(
    r: &mut Reader,
    newest: u8,
    what: &'static str,
) -> Result<(u8, Option<User>), DecodeError> {
    let first = r.u8(what)?;
    let version = first & !HAS_OWNER;
    if !(1..=newest).contains(&version) {
        return Err(unknown(what, first));
    }
    let owner = (first != version).then(|| r.string("owner")).transpose()?;
    Ok((version, owner.map(User::from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_has_golden_bytes() {
        for (owner, bytes) in [(None, &[2][..]), (Some(User::from("a")), &[0x82, 1, b'a'])] {
            let mut w = Writer::default();
            write_head(&mut w, 2, owner.as_ref());
            assert_eq!(w.finish(), bytes);
            assert_eq!(read_head(&mut Reader::new(bytes.into()), 2, ""), Ok((2, owner)));
            assert!(read_head(&mut Reader::new(bytes.into()), 1, "").is_err());
        }
    }
}
