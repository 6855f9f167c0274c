//! The record of a fencing mark or floor, and the number of them that each user has.

use std::collections::BTreeMap;

use atoll_api::Token;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_storage::Tree;
use atoll_storage::engine::Pair;
use bytes::Bytes;

use crate::error::MachineError;
use crate::keys::{FLOOR, MARK, MARK_COUNT, Scope};
use crate::metered::PAIR_BYTES;
use crate::overlay::{Overlay, Reads};
use crate::shares::{User, excess};

/// The largest token seen, and the user whose write has created the record.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Mark {
    pub(super) token: Token,
    pub(super) owner: Option<User>,
}

/// The stored counts of a shard's users. A user without marks has no record.
pub(crate) struct MarkCounts<'s>(pub(crate) &'s Scope);

impl Mark {
    pub(super) fn read(scope: &Scope, bytes: Bytes) -> Result<Self, MachineError> {
        Self::decode(bytes).map_err(|e| scope.record("token mark", e))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.varint(self.token.0);
        if let Some(user) = &self.owner {
            w.bytes(user.as_bytes());
        }
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let token = Token(r.varint("token mark")?);
        let owner = (r.remaining() > 0).then(|| r.string("owner")).transpose()?;
        r.finish("token mark")?;
        Ok(Self { token, owner: owner.map(User::from) })
    }
}

impl MarkCounts<'_> {
    /// Counts the marks that a split has given to a new shard. Returns the number of all marks and floors.
    pub(crate) fn rebuild(&self, overlay: &mut Overlay<'_>) -> Result<u64, MachineError> {
        for (key, _) in self.stored(overlay)? {
            overlay.delete(Tree::Meta, key);
        }
        let (total, records) = self.expected(overlay)?;
        for (key, value) in records {
            overlay.put(Tree::Meta, key, value);
        }
        Ok(total)
    }

    /// Reads all marks and floors. Returns their number, and the records of their users' counts.
    pub(crate) fn expected(&self, reads: &dyn Reads) -> Result<(u64, Vec<Pair>), MachineError> {
        let mut counts = BTreeMap::<_, u64>::new();
        for pair in self.0.records(reads, MARK..FLOOR + 1) {
            *counts.entry(Mark::read(self.0, pair?.1)?.owner).or_default() += 1;
        }
        let records = counts.iter().filter_map(|(user, count)| {
            Some((self.key(user.as_ref()?).into(), count.to_le_bytes().to_vec().into()))
        });
        Ok((counts.values().sum(), records.collect()))
    }

    pub(super) fn of(&self, user: &str, overlay: &Overlay<'_>) -> Result<u64, MachineError> {
        let record = overlay.get(Tree::Meta, &self.key(user)).map_err(|e| self.0.engine(e))?;
        record.map_or(Ok(0), |it| self.decode(it))
    }

    /// See [`excess`].
    pub(super) fn excess(&self, limit: u64, overlay: &Overlay<'_>) -> Result<u64, MachineError> {
        let counts = self.stored(overlay)?.into_iter().map(|(_, record)| self.decode(record));
        let counts = counts.collect::<Result<Vec<_>, _>>()?;
        overlay.charge(PAIR_BYTES * counts.len() as u64);
        Ok(excess(counts.into_iter(), limit))
    }

    pub(super) fn add(
        &self,
        mark: &Mark,
        change: i64,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        let Some(user) = &mark.owner else { return Ok(()) };
        let count = self.of(user, overlay)?.saturating_add_signed(change);
        overlay.set(Tree::Meta, self.key(user), (count > 0).then(|| count.to_le_bytes().to_vec()));
        Ok(())
    }

    fn stored(&self, reads: &dyn Reads) -> Result<Vec<Pair>, MachineError> {
        self.0.records(reads, MARK_COUNT..MARK_COUNT + 1).collect()
    }

    fn key(&self, user: &str) -> Vec<u8> {
        self.0.meta(MARK_COUNT).tail(user.as_bytes())
    }

    fn decode(&self, record: Bytes) -> Result<u64, MachineError> {
        Reader::new(record).u64_fixed("count").map_err(|e| self.0.record("count of marks", e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_has_golden_bytes() {
        for (owner, bytes) in [(None, &[5][..]), (Some("a".into()), &[5, 1, b'a'])] {
            let mark = Mark { token: Token(5), owner };
            assert_eq!(mark.encode(), bytes);
            assert_eq!(Mark::decode(bytes.into()), Ok(mark));
        }
    }

    #[test]
    fn fuzz_fencing_mark() {
        atoll_fuzz::check(Mark::decode);
    }
}
