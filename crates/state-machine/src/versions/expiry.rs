//! Versions with an expiry time. Since format 3.
//!
//! Reads skip a version when its time has come on the replica's clock. It is removed by an
//! ordinary delete that names it, so rows don't depend on clocks (LEADERLESS-5).
//!
//! The index by time consists of rows too. Their versions have the ids of the versions that
//! expire, so a snapshot merges them by the same rule.

use atoll_api::{KeyEnd, Replaces, Write};
use atoll_base::Timestamp;
use atoll_base::codec::unknown;
use atoll_base::ordkey::KeyReader;
use atoll_storage::{Direction, ReadView};

use super::{Kind, SHARD_BYTES, VersionStore, bounds};
use crate::error::MachineError;
use crate::knobs;

impl VersionStore {
    /// No version expires before this time.
    #[must_use]
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.first_expiry.as_ref().map(|(time, _)| *time)
    }

    /// Deletes for the first versions whose time is `until` or earlier. `view` must have all that
    /// was applied.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn expired(
        &mut self,
        view: &dyn ReadView,
        until: Timestamp,
    ) -> Result<Vec<Write>, MachineError> {
        let Some((time, key)) = &self.first_expiry else { return Ok(Vec::new()) };
        let (from, to) = (self.expiry_key(*time, key), self.engine_key(&[Kind::Expiry as u8 + 1]));
        let (mut deletes, mut bytes, mut first) = (Vec::new(), 0, None);
        for pair in view.scan(self.tree(), bounds(&from, &to), Direction::Forward) {
            let (name, row) = pair.map_err(|e| self.engine(e))?;
            let time = KeyReader::new(&name[SHARD_BYTES + 1..]).u64().map(Timestamp);
            let time = time.ok_or_else(|| self.damaged(unknown("expiry time", 0_u8)))?;
            let key = name.slice(SHARD_BYTES + 9..);
            first.get_or_insert_with(|| (time, key.to_vec()));
            if time > until || bytes >= knobs::expiry_update_bytes_max() {
                break;
            }
            let ids = self.decode_row(Some(row))?.versions().iter().map(|it| it.id).collect();
            let delete = Write::Delete { key, end: KeyEnd::Single, replaces: Replaces::These(ids) };
            bytes += delete.cost();
            deletes.push(delete);
        }
        self.first_expiry = first;
        Ok(deletes)
    }

    /// Notes a new row of the index.
    pub(super) fn note_expiry(&mut self, time: Timestamp, key: &[u8]) {
        if self.first_expiry.as_ref().is_none_or(|first| (time, key) < (first.0, &first.1[..])) {
            self.first_expiry = Some((time, key.to_vec()));
        }
    }

    pub(super) fn expiry_key(&self, time: Timestamp, key: &[u8]) -> Vec<u8> {
        self.row_key(Kind::Expiry, &[&time.0.to_be_bytes(), key].concat())
    }
}
