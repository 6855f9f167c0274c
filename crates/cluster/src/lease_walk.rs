//! Visits every copy of some leases.
//!
//! A split copies each lease to both halves, and each copy expires on its own. A lease is renewed
//! only when all of its copies are. They lie in adjacent shards, and each response reports on which
//! sides a lease continues, so a walk needs no current catalog to be complete.

use atoll_api::KeyRange;
use atoll_base::{Code, Failure, KeyspaceId, LeaseId};
use bytes::Bytes;

use crate::catalog::Catalog;
use crate::plan::can_split;
use crate::request::ResponseBody;

/// Whether a grant without a key creates a copy in every shard. It doesn't if the caller has `chosen`
/// the id and all boundaries were given at the keyspace's creation: programs of format 1 may use one
/// id in each of those shards.
#[must_use]
pub fn grants_in_all_shards(
    catalog: &Catalog,
    keyspace: KeyspaceId,
    chosen: Option<LeaseId>,
) -> bool {
    let mut shards = catalog.shards_in(keyspace, b"", None);
    let (Some(name), Some(first)) = (catalog.keyspace_name(keyspace), shards.next()) else {
        return false;
    };
    can_split(name, first.protocol)
        && (chosen.is_none() || first.end.is_none() || shards.any(|shard| shard.parent.is_some()))
}

/// What a response about leases covers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseExtent {
    /// The keys of the shard that responded.
    pub keys: KeyRange,
    /// The requested leases that have a copy in the shard before it.
    pub before: Vec<LeaseId>,
    /// The requested leases that have a copy in the shard after it.
    pub after: Vec<LeaseId>,
}

/// A walk from the shard of one key to both sides.
#[derive(Clone, Debug)]
pub struct LeaseWalk {
    /// At most one for each side, the next one last.
    visits: Vec<Visit>,
    covered: Option<KeyRange>,
}

#[derive(Clone, Debug)]
struct Visit {
    side: Side,
    key: Bytes,
    leases: Vec<LeaseId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Side {
    Home,
    Before,
    After,
}

impl LeaseExtent {
    /// An upper bound of the encoded size of `response` with this extent.
    #[must_use]
    pub fn response_bytes(&self, response: &ResponseBody) -> usize {
        let range = self.keys.start.len() + self.keys.end.as_ref().map_or(0, Bytes::len);
        let body = match response {
            ResponseBody::KeptAlive(kept) => kept.len() * 54,
            ResponseBody::Lease(status) | ResponseBody::OwnedLease(status, _) => {
                status.keys.iter().map(|key| key.len() + 16).sum()
            }
            _ => 0,
        };
        128 + range + body
    }
}

impl LeaseWalk {
    /// Starts at the shard that holds `key`.
    #[must_use]
    pub fn new(key: Bytes, leases: Vec<LeaseId>) -> Self {
        Self { visits: vec![Visit { side: Side::Home, key, leases }], covered: None }
    }

    /// A key of the next shard, and the leases to request there; `None` at the end.
    #[must_use]
    pub fn next(&self, catalog: &Catalog, keyspace: KeyspaceId) -> Option<(Bytes, Vec<LeaseId>)> {
        let Visit { side, key, leases } = self.visits.last()?;
        let key = match side {
            Side::Before => catalog.shard_before(keyspace, key).map_or(key, |shard| &shard.start),
            Side::Home | Side::After => key,
        };
        Some((key.clone(), leases.clone()))
    }

    /// The first keys of the shards after the next one that have copies of its leases too, if those
    /// were granted without a key. They can be visited at the same time.
    ///
    /// Such a lease is in all parts of the keyspace's first shard. If it crosses a boundary that no
    /// split has made, it was granted in all shards. Elsewhere its id may be that of another lease.
    #[must_use]
    pub fn following(&self, catalog: &Catalog, keyspace: KeyspaceId) -> Vec<Bytes> {
        let Some(Visit { side: Side::After, key, .. }) = self.visits.last() else {
            return Vec::new();
        };
        let (mut keys, mut is_in_all) = (Vec::new(), false);
        for shard in catalog.shards_in(keyspace, b"", None).skip(1) {
            if shard.start <= *key {
                is_in_all |= shard.parent.is_none();
            } else if is_in_all || shard.parent.is_some() {
                keys.push(shard.start.clone());
            } else {
                break;
            }
        }
        keys
    }

    /// Takes that shard's response and returns it without its extent.
    ///
    /// # Errors
    /// `StaleEpoch` if the wrong shard responded: repeat the request with a newer catalog.
    pub fn on_response(&mut self, response: ResponseBody) -> Result<ResponseBody, Failure> {
        let ResponseBody::LeaseCopies(copies) = response else {
            self.visits.pop();
            return Ok(response);
        };
        let (response, LeaseExtent { keys, before, after }) = *copies;
        let Some(Visit { side, .. }) = self.visits.pop_if(|visit| visit.is_to(&keys)) else {
            return Err(Failure::new(Code::StaleEpoch, "the lease has moved to another shard"));
        };
        let covered = self.covered.get_or_insert_with(|| keys.clone());
        if side != Side::After {
            covered.start = keys.start.clone();
            self.visits.push(Visit { side: Side::Before, key: keys.start, leases: before });
        }
        if side != Side::Before {
            covered.end.clone_from(&keys.end);
            self.visits.extend(keys.end.map(|key| Visit { side: Side::After, key, leases: after }));
        }
        self.visits.retain(|visit| !visit.leases.is_empty());
        Ok(response)
    }

    /// Whether every copy was visited.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.visits.is_empty()
    }

    /// The keys of the shards that were visited; `None` for one that was never split or merged.
    #[must_use]
    pub fn covered(&self) -> Option<&KeyRange> {
        self.covered.as_ref()
    }
}

impl Visit {
    fn is_to(&self, keys: &KeyRange) -> bool {
        match self.side {
            Side::Home | Side::After => keys.contains(&self.key),
            Side::Before => {
                keys.start < self.key && keys.end.as_ref().is_none_or(|end| self.key <= *end)
            }
        }
    }
}
