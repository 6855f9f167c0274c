//! Loads the lock table from its records, and checks it against them.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::LeaseId;
use atoll_base::codec::DecodeError;
use bytes::Bytes;

use super::usage::{Usage, claim_cost};
use super::{LockTable, claim_bytes, text};
use crate::keys::{self, Scope};
use crate::lease::LeaseTable;

impl LockTable {
    /// Loads a `LOCK` or `CLAIM` record from the engine.
    pub(crate) fn load(&mut self, key: &Bytes, value: Bytes) -> Result<(), DecodeError> {
        let malformed = DecodeError::Truncated { what: "lock key", offset: 0, needed: 1 };
        match key.get(8) {
            Some(&keys::LOCK) => {
                let name = key.slice(9..);
                self.get_or_insert(&name).load(value)?;
                self.usage.add(self.locks[&name].owner.as_ref(), name.len());
                Ok(())
            }
            Some(&keys::CLAIM) => {
                let (name, place) = keys::parse_claim_key(key).ok_or(malformed)?;
                let lock = self.get_or_insert(&name);
                let session = lock.load_claim(place, value)?;
                if let Some(entry) = self.locks[&name].entry(place) {
                    self.bytes += claim_bytes(&name, entry);
                    self.usage.add(entry.owner.as_ref(), claim_cost(&name, &entry.value));
                }
                self.by_session.entry(session).or_default().insert(name);
                self.claims += 1;
                Ok(())
            }
            _ => Err(malformed),
        }
    }

    /// Checks the lock invariants and returns the records that the engine should hold.
    pub(crate) fn inspect(
        &self,
        scope: &Scope,
        leases: &LeaseTable,
        fence: u64,
    ) -> Result<BTreeMap<Bytes, Bytes>, String> {
        let mut records = BTreeMap::new();
        let mut by_session: BTreeMap<LeaseId, BTreeSet<Bytes>> = BTreeMap::new();
        let (mut claims, mut bytes, mut usage) = (0, 0, Usage::default());
        for (name, lock) in &self.locks {
            usage.add(lock.owner.as_ref(), name.len());
            bytes += name.len() as u64;
            if let Some(fault) = lock.fault().or(lock.is_idle().then_some("is idle but kept")) {
                return Err(format!("lock {} {fault}", text(name)));
            }
            if let Some(bytes) = lock.encode() {
                records.insert(scope.lock_key(name).into(), bytes.into());
            }
            for (place, entry) in lock.claims() {
                claims += 1;
                bytes += claim_bytes(name, entry);
                usage.add(entry.owner.as_ref(), claim_cost(name, &entry.value));
                by_session.entry(entry.session).or_default().insert(name.clone());
                records.insert(scope.claim_key(name, place).into(), entry.encode().into());
                if leases.get(entry.session).is_none() {
                    let (session, name) = (entry.session, text(name));
                    return Err(format!("lock {name} has a claim of session {session} (LOCK-4)"));
                }
                if entry.token.is_some_and(|token| token.0 > fence) {
                    return Err(format!("lock {} has a token above {fence} (LOCK-1)", text(name)));
                }
            }
        }
        if by_session != self.by_session || claims != self.claims {
            return Err(format!("{claims} claims differ from the {} indexed", self.claims));
        }
        if bytes != self.bytes {
            return Err(format!("locks have {bytes} bytes, {} are counted", self.bytes));
        }
        if usage != self.usage {
            return Err(format!("users have {usage:?}, {:?} is counted", self.usage));
        }
        Ok(records)
    }
}
