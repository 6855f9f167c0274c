//! The quotas as one node enforces them.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_base::{Failure, KeyspaceId, NodeId, ShardId, Time, injected_bug};
use bytes::Bytes;

use super::cost::{Adds, Cost};
use super::rate::RateLimit;
use super::size::{ByteLimit, Measurement};
use super::{EXEMPT_FOR, QuotaReport};
use crate::usage::{ReplicaUsage, StoredSize};
use crate::{CallerId, Catalog, ShardRequest};

/// The bytes from before a restart may be outdated. So they count only this long if a shard can't be
/// measured.
const RECALLED_FOR: Duration = Duration::from_secs(3600);

/// Admits or refuses the requests that arrive at one node.
#[derive(Default, Debug)]
pub struct Limiter {
    keyspaces: BTreeMap<KeyspaceId, Limited>,
    /// The shards of those keyspaces and of their partitioned streams.
    shards: BTreeMap<ShardId, Shard>,
    /// The connections to which no rate applies, and until when.
    exempt: BTreeMap<CallerId, Time>,
    /// The connections to which no byte quota applies, and until when.
    exempt_from_bytes: BTreeMap<CallerId, Time>,
    nodes: usize,
    /// The bytes of the keyspaces before the node started, and until when they count.
    recalled: BTreeMap<KeyspaceId, u64>,
    recalled_until: Time,
}

/// A keyspace with a quota.
#[derive(Default, Debug)]
struct Limited {
    name: String,
    bytes: Option<ByteLimit>,
    rate: Option<RateLimit>,
}

#[derive(Default, Debug)]
struct Shard {
    keyspace: KeyspaceId,
    is_leaderless: bool,
    /// It is in a split or merge, so its count may include the keys of another shard.
    is_resizing: bool,
    /// The end of its keys, which a split or merge changes.
    end: Option<Bytes>,
    size: Option<StoredSize>,
    /// The bytes that it has gained or lost since that size, or since it has none.
    growth: i64,
    /// The last [`ReplicaUsage::byte_balance`], while this node reports the shard.
    byte_balance: Option<i64>,
    /// Whether a report has had it since this node started.
    is_reported: bool,
}

impl Limiter {
    /// The limiter of a node that had these [`Self::keyspace_bytes`] when it stopped (QUOTA-4).
    #[must_use]
    pub fn recalling(recalled: BTreeMap<KeyspaceId, u64>, now: Time) -> Self {
        Self { recalled, recalled_until: now.after(RECALLED_FOR), ..Self::default() }
    }

    /// The keyspaces with byte quotas, each with the bytes that count against its quota.
    #[must_use]
    pub fn keyspace_bytes(&self) -> BTreeMap<KeyspaceId, u64> {
        let limits = self.keyspaces.iter().filter_map(|(id, it)| Some((*id, it.bytes.as_ref()?)));
        limits.map(|(id, it)| (id, it.live_bytes())).collect()
    }

    /// Whether no keyspace has a quota.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keyspaces.is_empty()
    }

    /// Whether any keyspace has a byte quota.
    #[must_use]
    pub fn needs_sizes(&self) -> bool {
        self.keyspaces.values().any(|it| it.bytes.is_some())
    }

    /// Counts a request against the quota of its keyspace.
    ///
    /// # Errors
    /// `DiskFull`, mostly as [`Refusal::ByteQuota`], or [`Refusal::RateQuota`].
    pub fn admit(&mut self, request: &ShardRequest, now: Time) -> Result<(), Failure> {
        let limited = self.shards.get(&request.shard).map(|shard| shard.keyspace);
        let Some(limited) = limited.and_then(|id| self.keyspaces.get_mut(&id)) else {
            return Ok(());
        };
        let (cost, keyspace) = (Cost::of(&request.body), limited.name.as_str());
        let is_in = |exempt: &BTreeMap<CallerId, Time>| {
            exempt.get(&request.origin).is_some_and(|until| now < *until)
        };
        if let Some(bytes) = limited.bytes.as_ref().filter(|_| !is_in(&self.exempt_from_bytes)) {
            bytes.check(cost.adds, keyspace)?;
        }
        let is_exempt = is_in(&self.exempt);
        let Some(rate) = limited.rate.as_mut().filter(|_| cost.requests > 0 && !is_exempt) else {
            return Ok(());
        };
        if !rate.on_arrival(cost.requests, now) && !cost.is_second_phase {
            if cost.deletes && rate.take_spare(cost.requests) {
                return Ok(());
            }
            let (rate, limit) = (rate.total_rate(now), rate.limit);
            return Err(Refusal::RateQuota { keyspace, rate, limit }.into());
        }
        rate.charge(cost.requests);
        Ok(())
    }

    /// The shards that may take no more data, each with the refusal.
    #[must_use]
    pub fn full_shards(&self) -> BTreeMap<ShardId, Failure> {
        let refusal = |shard: &Shard| {
            let limited = self.keyspaces.get(&shard.keyspace)?;
            limited.bytes.as_ref()?.check(Adds::Data, &limited.name).err()
        };
        self.shards.iter().filter_map(|(id, shard)| Some((*id, refusal(shard)?))).collect()
    }

    /// Exempts a connection from rates for a while.
    pub fn exempt(&mut self, caller: CallerId, now: Time) {
        self.exempt.retain(|_, until| now < *until);
        self.exempt.insert(caller, now.after(EXEMPT_FOR));
    }

    /// Exempts a connection from byte quotas for a while.
    pub fn exempt_from_bytes(&mut self, caller: CallerId, now: Time) {
        self.exempt_from_bytes.retain(|_, until| now < *until);
        self.exempt_from_bytes.insert(caller, now.after(EXEMPT_FOR));
    }

    /// Follows the quotas and the shards of a new catalog.
    pub fn on_catalog(&mut self, catalog: &Catalog, now: Time) {
        let mut keyspaces = std::mem::take(&mut self.keyspaces);
        self.nodes = catalog.reachable_nodes().count();
        for (id, quota) in catalog.balance().quotas() {
            let Some(name) = catalog.keyspace_name(id) else { continue };
            let mut limited = keyspaces.remove(&id).unwrap_or_default();
            name.clone_into(&mut limited.name);
            if limited.bytes.as_ref().map(|it| it.limit) != quota.bytes {
                let earlier = limited.bytes.take();
                limited.bytes = quota.bytes.map(|limit| ByteLimit::new(limit, earlier, now));
            }
            if let Some(bytes) = &mut limited.bytes
                && let Some(recalled) = self.recalled.remove(&id)
            {
                bytes.recall(recalled, self.recalled_until, now);
            }
            let kept = limited.rate.take().filter(|it| Some(it.limit) == quota.rate);
            limited.rate = kept.or_else(|| Some(RateLimit::new(quota.rate?, self.nodes, now)));
            self.keyspaces.insert(id, limited);
        }
        let mut old = std::mem::take(&mut self.shards);
        let hidden = catalog.partitioned().iter().map(|it| (it.keyspace, it.parent));
        let all = self.keyspaces.keys().map(|id| (*id, *id)).chain(hidden);
        for (id, keyspace) in all.filter(|(_, owner)| self.keyspaces.contains_key(owner)) {
            for it in catalog.shards_in(id, b"", None) {
                let is_resizing = it.child.is_some() || it.merge.is_some();
                let (is_leaderless, end) = (it.protocol.is_hashed(), it.end.clone());
                let mut shard =
                    Shard { keyspace, is_leaderless, is_resizing, end, ..Shard::default() };
                if let Some(old) = old.get_mut(&it.shard) {
                    shard.size = old.size.take_if(|_| old.end == shard.end && !is_resizing);
                    shard.growth = std::mem::take(&mut old.growth);
                    (shard.byte_balance, shard.is_reported) = (old.byte_balance, old.is_reported);
                }
                self.shards.insert(it.shard, shard);
            }
        }
        for Shard { keyspace, size, growth, .. } in old.into_values() {
            if let Some(bytes) = self.keyspaces.get_mut(&keyspace).and_then(|it| it.bytes.as_mut())
            {
                bytes.on_size_lost(size.unwrap_or_default(), growth);
            }
        }
    }

    /// Makes this node's report from the measurements of its replicas.
    pub fn report(&mut self, replicas: &[ReplicaUsage], now: Time) -> QuotaReport {
        for bytes in self.keyspaces.values_mut().filter_map(|it| it.bytes.as_mut()) {
            bytes.on_time(now);
            (bytes.memory_bytes, bytes.is_history_held) = (0, false);
        }
        for replica in replicas.iter().filter(|it| it.is_leader) {
            if let Some(bytes) = self.byte_limit_of(replica.shard) {
                bytes.memory_bytes += replica.memory_bytes;
                bytes.is_history_held |= replica.is_history_held;
            }
        }
        let rates = self.keyspaces.iter_mut();
        let rates = rates.filter_map(|(id, it)| Some((*id, it.rate.as_mut()?.measure(now))));
        let mut report = QuotaReport { rates: rates.collect(), ..QuotaReport::default() };
        let replicas = BTreeMap::from_iter(replicas.iter().map(|it| (it.shard, it)));
        for (id, shard) in &mut self.shards {
            let replica = replicas.get(id).filter(|it| it.is_leader || shard.is_leaderless);
            // A lane that is late leaves its replicas out.
            let Some(replica) = replica else {
                shard.byte_balance.take_if(|_| replicas.contains_key(id));
                continue;
            };
            let before = shard.byte_balance.replace(replica.byte_balance);
            let before = before.filter(|_| !injected_bug!(GrowthNotCounted));
            let change = before.map_or(0, |it| replica.byte_balance.wrapping_sub(it));
            shard.growth = shard.growth.saturating_add(change);
            report.sizes.push((*id, replica.size()));
            if replica.bytes.is_none() || shard.is_resizing {
                report.growth.push((*id, shard.growth));
            }
        }
        report
    }

    /// Takes this node's report, and those of the other nodes that have responded.
    pub fn on_reports(&mut self, own: &QuotaReport, others: &[(NodeId, QuotaReport)]) {
        let mut sizes = BTreeMap::<ShardId, Option<StoredSize>>::new();
        let mut growths = BTreeMap::<ShardId, i64>::new();
        for report in others.iter().map(|(_, it)| it).chain([own]) {
            for (shard, size) in &report.sizes {
                let largest = sizes.entry(*shard).or_default();
                if size.map(|it| it.quota_bytes()) > largest.map(|it| it.quota_bytes()) {
                    *largest = *size;
                }
            }
            for (shard, growth) in &report.growth {
                let largest = growths.entry(*shard).or_insert(*growth);
                *largest = (*largest).max(*growth);
            }
        }
        // Each leaderless replica follows its own writes, which reach it at another time.
        growths.extend(own.growth.iter().copied());
        let mut of_keyspaces = BTreeMap::<KeyspaceId, Measurement>::new();
        for (id, shard) in &mut self.shards {
            let all = of_keyspaces.entry(shard.keyspace).or_default();
            match sizes.get(id).copied().flatten().filter(|_| !shard.is_resizing) {
                Some(size) => {
                    let growth = std::mem::take(&mut shard.growth);
                    if shard.size.replace(size).is_none() {
                        let found = size.quota_bytes().saturating_sub_signed(growth);
                        all.assigned = all.assigned.saturating_add_unsigned(found);
                    }
                }
                // QUOTA-4. Other shards do not compact for history that nobody reports any more.
                None => {
                    shard.size = shard.size.map(|it| StoredSize { history_bytes: 0, ..it });
                    shard.growth = growths.get(id).copied().unwrap_or(shard.growth);
                    if !shard.is_reported {
                        // The bytes from before a restart include what the shard has grown so far.
                        all.assigned = all.assigned.saturating_add(shard.growth);
                    }
                }
            }
            shard.is_reported |= sizes.contains_key(id);
            all.sizes.push(shard.size);
            all.growth = all.growth.saturating_add(shard.growth);
        }
        for (id, limited) in &mut self.keyspaces {
            if let Some(bytes) = &mut limited.bytes {
                bytes.on_sizes(of_keyspaces.remove(id).unwrap_or_default());
            }
            let rate_at = |(node, report): &(NodeId, QuotaReport)| {
                (*node, report.rates.iter().find(|it| it.0 == *id).map_or(0, |it| it.1))
            };
            if let Some(rate) = &mut limited.rate {
                rate.on_rates(&Vec::from_iter(others.iter().map(rate_at)), self.nodes);
            }
        }
    }

    /// The shards of `own` that must compact their history, because their keyspace has more than
    /// twice its byte quota. Each comes with the percentage of its revisions that may stay.
    #[must_use]
    pub fn excess_history(&self, own: &QuotaReport) -> Vec<(ShardId, u64)> {
        let with_history =
            own.sizes.iter().filter(|it| it.1.is_some_and(|it| it.history_bytes > 0));
        let excess = with_history.filter_map(|(shard, _)| {
            let limited = self.keyspaces.get(&self.shards.get(shard)?.keyspace)?;
            Some((*shard, limited.bytes.as_ref()?.history_percent_kept()?))
        });
        excess.collect()
    }

    fn byte_limit_of(&mut self, shard: ShardId) -> Option<&mut ByteLimit> {
        self.keyspaces.get_mut(&self.shards.get(&shard)?.keyspace)?.bytes.as_mut()
    }
}
