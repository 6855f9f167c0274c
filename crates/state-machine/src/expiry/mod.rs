//! Keys with a time to live. Since format 3.
//!
//! A version of a key stores the time at which it expires. When the earliest time has come on its
//! wall clock, the leader proposes [`Op::ExpireKeys`](atoll_api::Op::ExpireKeys), which deletes keys as
//! any delete does: with a revision, history and watch events. Reads never look at a clock.
//!
//! Both commands use the stamp of their own entry, not the largest stamp of the log, so a clock
//! that was wrong once has no effect on later keys.
//!
//! - **EXPIRY-1** A version is expired only by an entry whose stamp has reached its time, and the
//!   earliest time of whose dispute has too.
//! - **EXPIRY-2** The index has exactly one entry for each current version with a time.
//! - **EXPIRY-3** The work of one command does not grow with the number of keys that expire.

mod index;

use atoll_api::Reply;
use atoll_base::Timestamp;
use bytes::Bytes;

pub(crate) use self::index::ExpiryIndex;

use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::knobs;
use crate::own_work::OwnWork;
use crate::state_machine::StateMachine;

impl ApplyBatch<'_> {
    /// Deletes some of the keys whose time has come, in one revision. Those that a transaction
    /// has locked are left for a later command (TXN-3).
    pub(crate) fn expire_keys(&mut self) -> Result<Reply, MachineError> {
        let kv = &mut self.kv;
        let due = kv.expiry.due(
            kv.expiry_time(),
            knobs::expired_keys_per_command(),
            &kv.scope,
            &mut kv.overlay,
        )?;
        let (mut expired, mut bytes) = (Vec::new(), 0);
        for (time, key) in due {
            if self.is_key_locked(&key) {
                continue;
            }
            let found = self.kv.current(&key);
            if found.as_ref().is_err_and(MachineError::is_table_damage) {
                if self.kv.own_work.skips(OwnWork::KeyExpiry, self.applied()) {
                    continue;
                }
                self.kv.own_work.failed = Some(OwnWork::KeyExpiry);
            }
            let Some(found) = found?.filter(|it| it.expires_at() == Some(time)) else {
                let what = format!("key {key:?} does not expire at {} (EXPIRY-2)", time.0);
                return Err(self.kv.scope.inconsistent(what));
            };
            atoll_base::cov_mark!("a key expired");
            bytes += key.len() + found.bytes.len();
            expired.push((key, found));
            if bytes >= knobs::expired_bytes_per_command() {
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
    /// When the leader must propose [`Op::ExpireKeys`](atoll_api::Op::ExpireKeys) next. No key expires
    /// before that time.
    #[must_use]
    pub fn next_key_expiry(&self) -> Option<Timestamp> {
        self.expiry.earliest().filter(|_| !self.shape.is_closed)
    }
}
