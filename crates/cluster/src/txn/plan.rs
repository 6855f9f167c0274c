//! The steps of a transaction, divided by shard.

use std::collections::BTreeMap;

use atoll_api::{
    Compare, DeleteOp, Guard, KeyEnd, PartKey, RangeQuery, StepTarget, TxnOp, TxnStep, stream_home,
};
use atoll_base::{ClusterFormat, Code, Failure, Feature, KeyspaceId, ShardId, injected_bug};
use bytes::Bytes;

use crate::descriptor::Descriptor;

/// Shards of one transaction.
pub const SHARDS_MAX: usize = 64;
/// Bytes of keys and values in the part of one shard, where there are several.
const PART_BYTES_MAX: usize = 8 << 20;
/// Guards of one transaction: as many as a shard takes in one command.
const GUARDS_MAX: usize = 16;

/// Conditions and steps, each with the keyspace of its keys.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Plan {
    /// All must hold.
    pub compares: Vec<(KeyspaceId, Compare)>,
    /// Done in order when they do.
    pub then: Vec<(KeyspaceId, TxnStep)>,
    /// Done in order when one does not.
    pub otherwise: Vec<(KeyspaceId, TxnStep)>,
    /// Locks that must be held.
    pub guards: Vec<Guard>,
}

/// One shard's part of a cross-shard transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// The shard.
    pub shard: ShardId,
    /// The part's first key.
    pub key: PartKey,
    /// Conditions and steps.
    pub op: TxnOp,
    /// The guards that this shard checks.
    pub guards: Vec<Guard>,
    /// Where each step comes from.
    pub origins: Vec<StepOrigin>,
    /// The number of each guard in the whole transaction.
    pub guard_origins: Vec<usize>,
}

/// The place of a part's step in the whole transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StepOrigin {
    /// The number of the step in the whole transaction.
    pub step: usize,
    /// A step on a range has one piece in each of its shards. This is the number of the piece.
    pub piece: usize,
}

/// Where a transaction's keys and the locks of its guards are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Division {
    /// In one shard: the whole transaction is one command.
    One {
        /// A key of the shard.
        key: PartKey,
        /// The command, without the guards.
        op: TxnOp,
    },
    /// In several: one part for each, the deciding one first.
    Several(Vec<Part>),
    /// In several, and the coordinator has to evaluate the conditions ([`Branch`](super::Branch)).
    ReadFirst,
}

impl Plan {
    /// A transaction within one keyspace.
    #[must_use]
    pub fn of(keyspace: KeyspaceId, op: TxnOp) -> Self {
        let steps = |steps: Vec<TxnStep>| steps.into_iter().map(|step| (keyspace, step)).collect();
        let compares = op.compares.into_iter().map(|compare| (keyspace, compare)).collect();
        Self { compares, then: steps(op.then), otherwise: steps(op.otherwise), guards: Vec::new() }
    }

    /// Divides the transaction; `find` returns the shard that holds a key.
    ///
    /// # Errors
    /// Those of `find`; `InvalidArgument` when there is nothing to do; `Unsupported` and `TooLarge`
    /// for what only a transaction within one shard may do.
    pub fn divide<'d>(
        &self,
        find: impl Fn(KeyspaceId, &[u8]) -> Result<&'d Descriptor, Failure>,
    ) -> Result<Division, Failure> {
        let mut home: Option<(ShardId, PartKey)> = None;
        let (mut is_one, mut compares_across) = (true, false);
        for (number, (keyspace, key, end)) in self.ranges().into_iter().enumerate() {
            let shard = find(keyspace, &key)?;
            let (first, _) = home.get_or_insert((shard.shard, PartKey { keyspace, key }));
            let crosses = cut_at_end(shard, end).is_some();
            is_one &= *first == shard.shard && !crosses;
            compares_across |= crosses && number < self.compares.len();
        }
        let (home, key) = home.ok_or_else(nothing_to_do)?;
        // Only the shard of a lock knows who holds it (LOCK-7).
        if !(injected_bug!(StreamStepUnguarded) && self.whole().has_stream_steps()) {
            for guard in &self.guards {
                is_one &= find(guard.keyspace, &guard.lock)?.shard == home;
            }
        }
        if is_one {
            return Ok(Division::One { key, op: self.whole() });
        }
        if compares_across || self.has_branches() {
            return Ok(Division::ReadFirst);
        }
        self.parts(None, find).map(Division::Several)
    }

    /// As [`Self::divide`], but the shard of `anchor` decides, even if it has no other key or all.
    ///
    /// # Errors
    /// As [`Self::divide`].
    pub fn divide_at<'d>(
        &self,
        anchor: &PartKey,
        find: impl Fn(KeyspaceId, &[u8]) -> Result<&'d Descriptor, Failure>,
    ) -> Result<Division, Failure> {
        let mut reads_first = self.has_branches();
        for (keyspace, compare) in &self.compares {
            reads_first |= cut_at_end(find(*keyspace, &compare.key)?, &compare.end).is_some();
        }
        match reads_first {
            true => Ok(Division::ReadFirst),
            false => self.parts(Some(anchor), find).map(Division::Several),
        }
    }

    /// Gives each part all guards, if the shards of `format` accept those of other shards' locks.
    /// Old libraries rely on the fencing marks that these guards leave.
    pub fn add_foreign_guards(&self, parts: &mut [Part], format: ClusterFormat) {
        if format.has(Feature::OwnGuardsOnly) {
            return;
        }
        for part in parts {
            part.guards.clone_from(&self.guards);
            part.guard_origins = (0..self.guards.len()).collect();
        }
    }

    /// The key whose shard records the outcome under an id of the caller. All nodes and clients
    /// must find the same one, in every version and whatever the shards: never change this choice.
    ///
    /// # Errors
    /// `InvalidArgument` when there is nothing to do.
    pub fn anchor(&self) -> Result<PartKey, Failure> {
        let mut before: BTreeMap<KeyspaceId, TxnOp> = BTreeMap::new();
        let mut best: Option<(u8, PartKey)> = None;
        for (keyspace, step) in &self.then {
            let before = before.entry(*keyspace).or_default();
            let (rank, mut ranges) = (anchor_rank(step, before), Vec::new());
            ranges_of(*keyspace, step, &mut ranges);
            if let Some((keyspace, key, _)) = ranges.into_iter().next()
                && best.as_ref().is_none_or(|(best, _)| rank > *best)
            {
                best = Some((rank, PartKey { keyspace, key }));
            }
            before.then.push(step.clone());
        }
        best.map(|(_, key)| key).or_else(|| self.keys().next()).ok_or_else(nothing_to_do)
    }

    /// The first key of each condition and step.
    pub fn keys(&self) -> impl Iterator<Item = PartKey> {
        self.ranges().into_iter().map(|(keyspace, key, _)| PartKey { keyspace, key })
    }

    fn has_branches(&self) -> bool {
        let is_nested = self.then.iter().any(|(_, step)| matches!(step, TxnStep::Txn(_)));
        is_nested || !self.otherwise.is_empty()
    }

    /// The keys of all conditions, then those of all steps.
    fn ranges(&self) -> Vec<(KeyspaceId, Bytes, &KeyEnd)> {
        let compares = self.compares.iter().map(|(keyspace, c)| (*keyspace, c.key.clone(), &c.end));
        let mut ranges: Vec<_> = compares.collect();
        for (keyspace, step) in self.then.iter().chain(&self.otherwise) {
            ranges_of(*keyspace, step, &mut ranges);
        }
        ranges
    }

    /// The transaction as a single-shard command.
    fn whole(&self) -> TxnOp {
        let steps =
            |steps: &[(KeyspaceId, TxnStep)]| steps.iter().map(|(_, s)| s.clone()).collect();
        TxnOp {
            compares: self.compares.iter().map(|(_, compare)| compare.clone()).collect(),
            then: steps(&self.then),
            otherwise: steps(&self.otherwise),
        }
    }

    fn parts<'d>(
        &self,
        fixed: Option<&PartKey>,
        find: impl Fn(KeyspaceId, &[u8]) -> Result<&'d Descriptor, Failure>,
    ) -> Result<Vec<Part>, Failure> {
        let mut parts: BTreeMap<ShardId, Part> = BTreeMap::new();
        let mut anchor = None;
        if let Some(PartKey { keyspace, key }) = fixed {
            let shard = part_of(&mut parts, find(*keyspace, key)?.shard, *keyspace, key).shard;
            anchor = Some((u8::MAX, shard));
        }
        for (keyspace, compare) in &self.compares {
            let shard = find(*keyspace, &compare.key)?.shard;
            let part = part_of(&mut parts, shard, *keyspace, &compare.key);
            part.op.compares.push(compare.clone());
        }
        for (number, (keyspace, step)) in self.then.iter().enumerate() {
            for (piece, (shard, key, step)) in
                pieces(*keyspace, step, &find)?.into_iter().enumerate()
            {
                let part = part_of(&mut parts, shard, *keyspace, &key);
                let rank = anchor_rank(&step, &part.op);
                if anchor.is_none_or(|(best, _)| rank > best) {
                    anchor = Some((rank, shard));
                }
                part.op.then.push(step);
                part.origins.push(StepOrigin { step: number, piece });
            }
        }
        // The lock's shard participates, so that the lock is held at the moment of the commit.
        for (number, guard) in self.guards.iter().enumerate() {
            let shard = find(guard.keyspace, &guard.lock)?.shard;
            if injected_bug!(LockShardLeftOut) && !parts.contains_key(&shard) {
                continue;
            }
            let part = part_of(&mut parts, shard, guard.keyspace, &guard.lock);
            part.guards.push(guard.clone());
            part.guard_origins.push(number);
        }
        let anchor = anchor.and_then(|(_, shard)| parts.remove(&shard));
        let parts: Vec<Part> = anchor.into_iter().chain(parts.into_values()).collect();
        check_parts(&parts)?;
        Ok(parts)
    }
}

fn nothing_to_do() -> Failure {
    Failure::new(Code::InvalidArgument, "the transaction has no conditions and no steps")
}

/// How much a step gains from being in the deciding shard, which locks nothing and knows its
/// revision at once. The first step of the highest rank selects that shard.
fn anchor_rank(step: &TxnStep, before: &TxnOp) -> u8 {
    match step.describe().target {
        // Prepared, it would block every other publisher of the stream.
        StepTarget::Stream(step) if step.message().is_some() => 3,
        StepTarget::Range(query) if before.would_stop_reads(&query.start, &query.end) => 2,
        // A lock on a hot key would make all other callers wait.
        StepTarget::Set(_) => 1 + u8::from(step.describe().is_hot),
        StepTarget::Range(_) => 0,
        StepTarget::Delete(_) | StepTarget::Stream(_) | StepTarget::Txn(_) => 1,
    }
}

/// The end of a shard, if a range that starts in it reaches beyond.
pub(super) fn cut_at_end(shard: &Descriptor, end: &KeyEnd) -> Option<Bytes> {
    let cut = shard.end.as_ref().filter(|cut| match end {
        KeyEnd::Single => false,
        KeyEnd::Until(until) => until > *cut,
        KeyEnd::ToEnd => true,
    });
    cut.cloned()
}

/// A plain step cut at the edges of shards, in the order of its results; each with its first key.
fn pieces<'d>(
    keyspace: KeyspaceId,
    step: &TxnStep,
    find: impl Fn(KeyspaceId, &[u8]) -> Result<&'d Descriptor, Failure>,
) -> Result<Vec<(ShardId, Bytes, TxnStep)>, Failure> {
    let (mut rest, mut pieces) = (Vec::new(), Vec::new());
    ranges_of(keyspace, step, &mut rest);
    while let Some((_, key, last)) = rest.pop() {
        let shard = find(keyspace, &key)?;
        let cut = cut_at_end(shard, last);
        rest.extend(cut.clone().map(|cut| (keyspace, cut, last)));
        let end = cut.map_or_else(|| last.clone(), KeyEnd::Until);
        let piece = match step.describe().target {
            StepTarget::Delete(delete) => {
                TxnStep::Delete(DeleteOp { key: key.clone(), end, ..*delete })
            }
            StepTarget::Range(query) if query.at.is_some() && !rest.is_empty() => {
                let text = format!(
                    "the range from \"{}\" reaches over several shards and can't be read at a \
                     revision: each shard counts its own",
                    key.escape_ascii()
                );
                return Err(Failure::new(Code::Unsupported, text));
            }
            StepTarget::Range(query) => {
                TxnStep::Range(RangeQuery { start: key.clone(), end, ..*query })
            }
            StepTarget::Set(_) | StepTarget::Stream(_) | StepTarget::Txn(_) => step.clone(),
        };
        pieces.push((shard.shard, key, piece));
    }
    if matches!(step, TxnStep::Range(query) if query.is_descending()) {
        pieces.reverse();
    }
    Ok(pieces)
}

/// The part of a shard, a new one if this is its first key.
fn part_of<'p>(
    parts: &'p mut BTreeMap<ShardId, Part>,
    shard: ShardId,
    keyspace: KeyspaceId,
    key: &Bytes,
) -> &'p mut Part {
    parts.entry(shard).or_insert_with(|| Part {
        shard,
        key: PartKey { keyspace, key: key.clone() },
        op: TxnOp::default(),
        guards: Vec::new(),
        origins: Vec::new(),
        guard_origins: Vec::new(),
    })
}

fn ranges_of<'s>(
    keyspace: KeyspaceId,
    step: &'s TxnStep,
    ranges: &mut Vec<(KeyspaceId, Bytes, &'s KeyEnd)>,
) {
    ranges.extend(step.keys().map(|(_, start, end)| (keyspace, start.clone(), end)));
    ranges.extend(step.on_stream().map(|it| (keyspace, stream_home(it.stream()), &KeyEnd::Single)));
    if let Some(txn) = step.nested() {
        ranges.extend(txn.compares.iter().map(|c| (keyspace, c.key.clone(), &c.end)));
        txn.own_steps().for_each(|step| ranges_of(keyspace, step, ranges));
    }
}

fn check_parts(parts: &[Part]) -> Result<(), Failure> {
    let count = parts.len();
    if count > SHARDS_MAX {
        let text = format!("transaction has keys in {count} shards, limit {SHARDS_MAX}");
        return Err(Failure::new(Code::TooLarge, text));
    }
    let guards: usize = parts.iter().map(|part| part.guards.len()).sum();
    if guards > GUARDS_MAX {
        let text = format!("command has {guards} guards, limit is {GUARDS_MAX}");
        return Err(Failure::new(Code::TooLarge, text));
    }
    for part in parts {
        if part.shard == ShardId::SYSTEM {
            let text = "keyspace system takes no transaction over several shards";
            return Err(Failure::new(Code::Unsupported, text));
        }
        let bytes: usize = part.op.then.iter().filter_map(|it| it.describe().added_bytes).sum();
        if bytes > PART_BYTES_MAX {
            let shard = part.shard;
            let text = format!(
                "transaction writes {bytes} bytes to shard {shard}, limit {PART_BYTES_MAX} where \
                 it has keys or locks in several shards"
            );
            return Err(Failure::new(Code::TooLarge, text));
        }
    }
    Ok(())
}
