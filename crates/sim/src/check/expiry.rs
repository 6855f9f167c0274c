//! Keys with a TTL, as the one client that writes a key sees it.
//!
//! Source: EXPIRY-1 and EXPIRY-2. These rules use no clock: the time of a version never changes, an
//! expired version stays deleted, and only short TTLs run out. `true_time` checks when they do.

use atoll_api::Expiry;
use atoll_base::Timestamp;

use super::Violation;

/// A TTL beyond every jump of a clock.
pub const LONG: Expiry = Expiry::After(1 << 40);
/// A time that has passed on every clock.
pub const PAST: Expiry = Expiry::At(Timestamp(1));

/// What the client knows of its key.
#[derive(Clone, Copy, Default, Debug)]
pub enum ExpiringKey {
    /// It does not exist.
    #[default]
    Absent,
    /// It was written without a TTL.
    Permanent,
    /// It was written with this expiry, and then read with this time.
    Expiring(Expiry, Option<Timestamp>),
}

impl ExpiringKey {
    /// A put was acknowledged.
    pub fn put(&mut self, expiry: Option<Expiry>) {
        *self = expiry.map_or(Self::Permanent, |expiry| Self::Expiring(expiry, None));
    }

    /// A read found the key with its time, or did not find it.
    ///
    /// # Errors
    /// When that contradicts the last put or an earlier read.
    pub fn read(&mut self, found: Option<Option<Timestamp>>) -> Result<(), Violation> {
        *self = match (*self, found) {
            (known @ Self::Absent, None) | (known @ Self::Permanent, Some(None)) => known,
            (Self::Expiring(expiry, _), None) if expiry != LONG => Self::Absent,
            (Self::Expiring(expiry, seen), Some(Some(time)))
                if seen.is_none_or(|it| it == time) =>
            {
                Self::Expiring(expiry, Some(time))
            }
            (known, _) => {
                return Err(Violation::new("expiry", format!("read {found:?} of {known:?}")));
            }
        };
        Ok(())
    }

    /// Whether the shard must still delete the key.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        matches!(self, Self::Expiring(PAST, _))
    }
}
