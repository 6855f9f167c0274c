//! Deprecated aliases, which keep programs written for earlier versions compiling.

use std::time::Duration;

use crate::Keys;
use crate::kv::scan::Scan;
use crate::locks::{HeldLock, Lease, LeaseState, Lock};

// Enums are re-exported, because variants cannot be imported through a type alias.
#[doc(hidden)]
pub use crate::{
    Include as Told, LeaseState as Standing, Role as Joining, TryAcquireResult as Attempt,
};

macro_rules! renamed {
    ($($old:ident => $new:ident,)*) => {$(
        #[doc = concat!("Renamed to [`", stringify!($new), "`](crate::", stringify!($new), ").")]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub type $old = crate::$new;
    )*};
}

renamed! {
    Holding => HeldLock,
    Put => PutResponse,
    Deleted => DeleteResponse,
    Read => GetResponse,
    TxnDone => TxnResponse,
    BatchDone => BatchResponse,
    Changes => WatchResponse,
    KeptAlive => KeepAliveResponse,
    NodeFacts => NodeInfo,
    Claim => LockRequestId,
}

impl HeldLock {
    /// Renamed to [`HeldLock::lease_state`].
    #[deprecated = "renamed to `lease_state`"]
    #[must_use]
    pub fn standing(&self) -> LeaseState {
        self.lease_state()
    }

    /// Renamed to [`HeldLock::valid_for`].
    #[deprecated = "renamed to `valid_for`"]
    #[must_use]
    pub fn sure_for(&self) -> Duration {
        self.valid_for()
    }
}

impl Lease {
    /// Renamed to [`Lease::lease_state`].
    #[deprecated = "renamed to `lease_state`"]
    #[must_use]
    pub fn standing(&self) -> LeaseState {
        self.lease_state()
    }
}

impl Lock {
    /// Renamed to [`Lock::lock_delay`].
    #[deprecated = "renamed to `lock_delay`"]
    pub fn delay_after_expiry(self, delay: Duration) -> Self {
        self.lock_delay(delay)
    }
}

impl Scan {
    /// Renamed to [`Scan::at_revision_of`].
    #[deprecated = "renamed to `at_revision_of`"]
    #[must_use]
    pub fn in_view_of(self, other: &Self) -> Self {
        self.at_revision_of(other)
    }

    /// Renamed to [`Scan::remaining`].
    #[deprecated = "renamed to `remaining`"]
    #[must_use]
    pub fn rest(&self) -> Option<&Keys> {
        self.remaining()
    }
}
