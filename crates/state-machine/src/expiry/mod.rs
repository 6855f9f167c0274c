//! Keys with a time to live. Since format 3.
//!
//! A version of a key stores the time at which it expires. When the earliest time has come on its
//! wall clock, the leader proposes [`Op::ExpireKeys`](crate::Op::ExpireKeys), which deletes keys as
//! any delete does: with a revision, history and watch events. Reads never look at a clock.
//!
//! Both commands use the stamp of their own entry, not the largest stamp of the log, so a clock
//! that was wrong once has no effect on later keys.
//!
//! - **EXPIRY-1** A version is expired only by an entry whose stamp has reached its time.
//! - **EXPIRY-2** The index has exactly one entry for each current version with a time.
//! - **EXPIRY-3** The work of one command does not grow with the number of keys that expire.

mod index;

use atoll_base::Timestamp;
use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

pub(crate) use self::index::{ExpiryIndex, is_index_entry};
use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::reply::Reply;
use crate::state_machine::StateMachine;

/// Keys that one command looks at.
const KEYS_PER_COMMAND: usize = 2048;
/// A command ends after keys and values of this size.
const BYTES_PER_COMMAND: usize = 4 << 20;
/// The end of the year 9999. Later times are lowered to it, so that all can be printed as dates.
const LATEST: u64 = 253_402_300_799_999;

/// When a key expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// This many milliseconds after the write.
    After(u64),
    /// At this time.
    At(Timestamp),
}

/// The keys of a page that expire, with their times, in the order of the page.
pub type Expiries = Vec<(Bytes, Timestamp)>;

impl Expiry {
    /// The name of the feature in messages.
    pub const FEATURE: &str = "stored expiry times";

    /// The time for a write that happens at `now`; never zero.
    #[must_use]
    pub fn time(self, now: Timestamp) -> Timestamp {
        let time = match self {
            Self::After(ms) => now.0.saturating_add(ms),
            Self::At(time) => time.0,
        };
        Timestamp(time.clamp(1, LATEST))
    }

    pub(crate) fn encode(self, w: &mut Writer) {
        match self {
            Self::After(ms) => w.u8(0).varint(ms),
            Self::At(time) => w.u8(1).varint(time.0),
        };
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("expiry")? {
            0 => r.varint("time to live").map(Self::After),
            1 => r.varint("expiry time").map(|time| Self::At(Timestamp(time))),
            kind => Err(DecodeError::Unknown { what: "expiry", offset: 0, value: kind.into() }),
        }
    }
}

impl ApplyBatch<'_> {
    /// Deletes some of the keys whose time has come, in one revision. Those that a transaction
    /// has locked are left for a later command (TXN-3).
    pub(crate) fn expire_keys(&mut self) -> Result<Reply, MachineError> {
        let kv = &mut self.kv;
        let due = kv.expiry.due(self.stamp, KEYS_PER_COMMAND, &kv.scope, &mut kv.overlay)?;
        let (mut expired, mut bytes) = (Vec::new(), 0);
        for (time, key) in due {
            if self.is_key_locked(&key) {
                continue;
            }
            let Some(found) = self.kv.current(&key)?.filter(|it| it.expires_at() == Some(time))
            else {
                let what = format!("key {key:?} does not expire at {} (EXPIRY-2)", time.0);
                return Err(self.kv.scope.inconsistent(what));
            };
            atoll_base::cov_mark!("a key expired");
            bytes += key.len() + found.bytes.len();
            expired.push((key, found));
            if bytes >= BYTES_PER_COMMAND {
                break;
            }
        }
        expired.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let keys: Vec<Bytes> = expired.iter().map(|(key, _)| key.clone()).collect();
        let kv = &mut self.kv;
        let (revision, deleted) = kv.delete_found(expired)?;
        kv.expiry.refresh(&keys, &kv.scope, &mut kv.overlay)?;
        Ok(Reply::Delete { revision, deleted, previous: Vec::new() })
    }
}

impl StateMachine {
    /// When the leader must propose [`Op::ExpireKeys`](crate::Op::ExpireKeys) next. No key expires
    /// before that time.
    #[must_use]
    pub fn next_key_expiry(&self) -> Option<Timestamp> {
        self.expiry.earliest().filter(|_| !self.shape.is_closed)
    }
}
