//! The encoding of commands: see `docs/formats/commands.md`. Input is untrusted, so decoding never
//! panics, recurses without bound or allocates by an unchecked length.

mod intent;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ClientId, Direction, LeaseId, Revision, Sequence, Timestamp};
use bytes::Bytes;

pub(crate) use intent::{
    COMMIT, DATED_COMMIT, FORGET, OUTCOME, OUTCOME_FOR, PREPARE, RESOLVE, decode_dated_flag,
    encode_dated_flag,
};

use crate::command::{
    Command, CommandId, CommitOnceOp, Compare, CompareTarget, DeleteOp, GuardedOp, IntentOp, Op,
    PutOp, PutSeries, Relation, TxnOp, TxnStep,
};
use crate::expiry::Expiry;
use crate::history_op::{CORRECT_TIME, HistoryOp, LIMIT, MOVE_CHANGES, USE_FORMAT_8_RULES};
use crate::increment::Increment;
use crate::lease_op::{GRANT, GRANT_COPY, LeaseOp};
use crate::load_op::{LoadLeaseOp, LoadOp};
use crate::lock_codec::{ACQUIRE, RAISE_FENCE};
use crate::lock_op::{Guard, LockOp};
use crate::mark_op::{MarkOp, RAISE, SWEEP};
use crate::owner::{OwnedGrant, OwnedOp};
use crate::query::{KeyEnd, RangeQuery};
use crate::shape_op::{ABSORB, CLOSE, MergeOp, SplitOp};
use crate::stream_codec::{CREATE, DELETE_CONSUMER, LATER_FIRST, LATER_LAST, PULL, UPDATE};
use crate::stream_op::{StreamOp, StreamStep};

/// Maximum nesting depth of transactions.
pub const DEPTH_MAX: u32 = 8;

/// Builds up to format 3 let etcd's gateway log deeper ones, as far as protobuf and JSON nest.
const LOGGED_DEPTH_MAX: u32 = 64;

const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;
const OP_TXN: u8 = 3;
const OP_COMPACT: u8 = 4;
const OP_EXPIRE_SESSIONS: u8 = 5;
// 6 to 9 are lease commands, 10 to 17 lock commands.
const OP_GUARDED: u8 = 18;
const OP_OWNED_GRANT: u8 = 19;
// 32 to 41 are stream commands.
const OP_LOAD: u8 = 42;
const OP_UPGRADE_RULES: u8 = 43;
// 44 to 46 are stream commands.
// 48 to 52 are steps of transactions over several shards.
const OP_COMMIT_ONCE: u8 = 53;
const OP_SPLIT: u8 = 56;
// 57 to 59 are steps of merges.

const OP_EXPIRING_PUT: u8 = 72;
const OP_EXPIRE_KEYS: u8 = 73;
const OP_INCREMENT: u8 = 74;
const OP_ETCD_TXN: u8 = 75;
const OP_OWNED: u8 = 76;
const OP_ETCD_RANGE_TXN: u8 = 77;
const OP_PUT_SERIES: u8 = 78;
const OP_DROP_HISTORY: u8 = 80;
const OP_LOAD_LEASE: u8 = 81;
const OP_USE_FORMAT_4_RULES: u8 = 82;
// 83 to 85 and 89 are commands on history, 86 and 87 on fencing marks.
// 96 to 127 are stream commands.
const STEP_RANGE: u8 = 4;
// 5, 6 and 8 are steps on streams.
const STEP_EXPIRING_PUT: u8 = 7;
const STEP_INCREMENT: u8 = 9;

const WITH_ID: u8 = 1;
/// The flag which says that an id is followed by its checksum.
const WITH_CHECKSUM: u8 = 4;

const PUT_LEASE: u8 = 1;
const PUT_PREV: u8 = 2;
const PUT_IGNORE_VALUE: u8 = 4;
const PUT_IGNORE_LEASE: u8 = 8;

const RANGE_BACKWARD: u8 = 1;
const RANGE_LIMIT: u8 = 2;
const RANGE_BYTES: u8 = 4;
const RANGE_AT: u8 = 8;
const RANGE_KEYS_ONLY: u8 = 16;
const RANGE_COUNT_ONLY: u8 = 32;
const RANGE_COUNT_TOTAL: u8 = 64;

fn flag(on: bool, bit: u8) -> u8 {
    if on { bit } else { 0 }
}

impl Command {
    /// Appends the command's bytes.
    pub fn encode(&self, w: &mut Writer) {
        w.u8(number(&self.op));
        w.u8(self.id.map_or(0, |id| WITH_ID | checksum_flag(&id)));
        if let Some(id) = &self.id {
            encode_id(id, w);
            encode_checksum(id, w);
        }
        encode_op(&self.op, w);
    }

    /// Decodes one command from `r`; its byte strings share the reader's buffer.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Self::decode_nested(r, DEPTH_MAX)
    }

    /// As [`Command::decode`], for a command that is in a log already. It also reads a transaction
    /// that is nested too deeply, so that the state machine can refuse it and go on.
    pub(crate) fn decode_logged(r: &mut Reader) -> Result<Self, DecodeError> {
        Self::decode_nested(r, LOGGED_DEPTH_MAX)
    }

    fn decode_nested(r: &mut Reader, depth: u32) -> Result<Self, DecodeError> {
        let op = r.u8("command")?;
        let id = match r.flags("command flags", WITH_ID | WITH_CHECKSUM)? {
            0 => None,
            WITH_CHECKSUM => return Err(unknown("command flags", WITH_CHECKSUM)),
            flags => Some(with_checksum(decode_id(r)?, flags, r)?),
        };
        let op = if op == OP_TXN { Op::Txn(decode_txn(r, depth)?) } else { decode_op(op, r)? };
        Ok(Self { id, op })
    }

    /// Checks that the command's bytes can be decoded. The types allow values that the encoding
    /// does not, such as a guard around a guard.
    ///
    /// # Errors
    /// The error that a replica would get.
    pub fn check_encoding(&self) -> Result<(), DecodeError> {
        let mut w = Writer::with_capacity(256);
        self.encode(&mut w);
        let mut r = Reader::new(w.finish().into());
        Self::decode(&mut r)?;
        r.finish("command")
    }
}

fn number(op: &Op) -> u8 {
    match op {
        Op::Put(_) => OP_PUT,
        Op::ExpiringPut(..) => OP_EXPIRING_PUT,
        Op::PutSeries(_) => OP_PUT_SERIES,
        Op::Increment(_) => OP_INCREMENT,
        Op::ExpireKeys => OP_EXPIRE_KEYS,
        Op::DropHistory => OP_DROP_HISTORY,
        Op::UpgradeRules => OP_UPGRADE_RULES,
        Op::UseFormat4Rules => OP_USE_FORMAT_4_RULES,
        Op::Delete(_) => OP_DELETE,
        Op::Txn(_) => OP_TXN,
        Op::Owned(_) => OP_OWNED,
        Op::EtcdTxn(_) => OP_ETCD_TXN,
        Op::EtcdRangeTxn(_) => OP_ETCD_RANGE_TXN,
        Op::Compact { .. } => OP_COMPACT,
        Op::ExpireSessions { .. } => OP_EXPIRE_SESSIONS,
        Op::Lease(op) => op.number(),
        Op::OwnedGrant(_) => OP_OWNED_GRANT,
        Op::Load(_) => OP_LOAD,
        Op::LoadLease(_) => OP_LOAD_LEASE,
        Op::Lock(op) => op.number(),
        Op::Stream(op) => op.number(),
        Op::Guarded(_) => OP_GUARDED,
        Op::Intent(op) => op.number(),
        Op::CommitOnce(_) => OP_COMMIT_ONCE,
        Op::Split(_) => OP_SPLIT,
        Op::Merge(op) => op.number(),
        Op::History(op) => op.number(),
        Op::Marks(op) => op.number(),
    }
}

/// Appends the body that follows the opcode.
fn encode_op(op: &Op, w: &mut Writer) {
    match op {
        Op::Put(put) => encode_put(put, w),
        Op::ExpiringPut(put, expiry) => {
            encode_put(put, w);
            expiry.encode(w);
        }
        Op::ExpireKeys | Op::DropHistory | Op::UpgradeRules | Op::UseFormat4Rules => {}
        Op::PutSeries(series) => series.encode(w),
        Op::Increment(op) => op.increment.encode(w),
        Op::Delete(delete) => encode_delete(delete, w),
        Op::Txn(txn) | Op::EtcdTxn(txn) | Op::EtcdRangeTxn(txn) => encode_txn(txn, w),
        Op::Compact { revision } => drop(w.varint(revision.0)),
        Op::ExpireSessions { unused_since } => drop(w.varint(unused_since.0)),
        Op::Lease(op) => op.encode(w),
        Op::OwnedGrant(op) => op.encode(w),
        Op::Owned(it) => encode_op(&it.op, w.bytes(it.user.as_bytes()).u8(number(&it.op))),
        Op::Load(op) => op.encode(w),
        Op::LoadLease(op) => op.encode(w),
        Op::Lock(op) => op.encode_fields(w),
        Op::Stream(op) => op.encode_fields(w),
        Op::Split(split) => split.encode(w),
        Op::Merge(op) => op.encode_fields(w),
        Op::History(op) => op.encode(w),
        Op::Marks(op) => op.encode_fields(w),
        Op::Guarded(GuardedOp { guards, op }) => {
            encode_op(op, w.list(guards, Guard::encode).u8(number(op)));
        }
        Op::Intent(op) => op.encode(w),
        Op::CommitOnce(op) => op.encode(w),
    }
}

fn decode_op(number: u8, r: &mut Reader) -> Result<Op, DecodeError> {
    Ok(match number {
        OP_PUT => Op::Put(decode_put(r)?),
        OP_EXPIRING_PUT => Op::ExpiringPut(decode_put(r)?, Expiry::decode(r)?),
        OP_PUT_SERIES => Op::PutSeries(Box::new(PutSeries::decode(r)?)),
        OP_INCREMENT => Increment::decode(r)?.into(),
        OP_EXPIRE_KEYS => Op::ExpireKeys,
        OP_DROP_HISTORY => Op::DropHistory,
        OP_UPGRADE_RULES => Op::UpgradeRules,
        OP_USE_FORMAT_4_RULES => Op::UseFormat4Rules,
        OP_DELETE => Op::Delete(decode_delete(r)?),
        OP_TXN => Op::Txn(decode_txn(r, DEPTH_MAX)?),
        OP_ETCD_TXN => Op::EtcdTxn(decode_txn(r, DEPTH_MAX)?),
        OP_ETCD_RANGE_TXN => Op::EtcdRangeTxn(decode_txn(r, DEPTH_MAX)?),
        OP_COMPACT => Op::Compact { revision: Revision(r.varint("compact revision")?) },
        OP_EXPIRE_SESSIONS => {
            Op::ExpireSessions { unused_since: Timestamp(r.varint("unused since")?) }
        }
        OP_LOAD => Op::Load(LoadOp::decode(r)?),
        OP_LOAD_LEASE => Op::LoadLease(LoadLeaseOp::decode(r)?),
        OP_GUARDED => {
            let guards = r.list("guards", Guard::decode)?;
            let op = match r.u8("guarded command")? {
                number @ (OP_PUT | OP_EXPIRING_PUT | OP_INCREMENT | OP_DELETE | OP_TXN) => {
                    Box::new(decode_op(number, r)?)
                }
                other => return Err(unknown("guarded command", other)),
            };
            Op::Guarded(GuardedOp { guards, op })
        }
        OP_COMMIT_ONCE => Op::CommitOnce(Box::new(CommitOnceOp::decode(r)?)),
        OP_OWNED_GRANT => Op::OwnedGrant(Box::new(OwnedGrant::decode(r)?)),
        OP_OWNED => {
            let (user, number) = (r.string("user")?.into(), r.u8("owned command")?);
            let op = (number != OP_OWNED).then(|| decode_op(number, r)).transpose()?;
            let op = op.ok_or_else(|| unknown("owned command", number))?;
            Op::Owned(Box::new(OwnedOp { user, op }))
        }
        OP_SPLIT => Op::Split(SplitOp::decode(r)?),
        GRANT..=GRANT_COPY => Op::Lease(LeaseOp::decode(number, r)?),
        ACQUIRE..=RAISE_FENCE => Op::Lock(LockOp::decode_fields(number, r)?),
        PREPARE..=FORGET | DATED_COMMIT | OUTCOME_FOR => Op::Intent(IntentOp::decode(number, r)?),
        LIMIT..=MOVE_CHANGES | CORRECT_TIME..=USE_FORMAT_8_RULES => {
            Op::History(HistoryOp::decode(number, r)?)
        }
        RAISE..=SWEEP => Op::Marks(MarkOp::decode_fields(number, r)?),
        CLOSE..=ABSORB => Op::Merge(MergeOp::decode_fields(number, r)?),
        CREATE..=DELETE_CONSUMER | UPDATE..=PULL | LATER_FIRST..=LATER_LAST => {
            Op::Stream(StreamOp::decode_fields(number, r)?)
        }
        other => return Err(unknown("command", other)),
    })
}

fn encode_id(id: &CommandId, w: &mut Writer) {
    w.u64_fixed(id.client.0).varint(id.sequence.0);
    w.varint(id.sequence.0.saturating_sub(id.first_unacknowledged.0));
}

fn decode_id(r: &mut Reader) -> Result<CommandId, DecodeError> {
    let client = ClientId(r.u64_fixed("client")?);
    let sequence = r.varint("sequence")?;
    let behind = r.varint("first unacknowledged")?;
    let first = sequence
        .checked_sub(behind)
        .filter(|first| *first > 0)
        .ok_or(unknown("first unacknowledged", behind))?;
    Ok(CommandId {
        client,
        sequence: Sequence(sequence),
        first_unacknowledged: Sequence(first),
        checksum: None,
    })
}

fn checksum_flag(id: &CommandId) -> u8 {
    flag(id.checksum.is_some(), WITH_CHECKSUM)
}

fn encode_checksum(id: &CommandId, w: &mut Writer) {
    if let Some(checksum) = id.checksum {
        w.u32_fixed(checksum);
    }
}

/// Adds the checksum that follows if `flags` says so.
fn with_checksum(id: CommandId, flags: u8, r: &mut Reader) -> Result<CommandId, DecodeError> {
    let checksum = (flags & WITH_CHECKSUM != 0).then(|| r.u32_fixed("checksum")).transpose()?;
    Ok(CommandId { checksum, ..id })
}

fn encode_put(put: &PutOp, w: &mut Writer) {
    w.u8(flag(put.lease.is_some(), PUT_LEASE)
        | flag(put.prev_kv, PUT_PREV)
        | flag(put.ignore_value, PUT_IGNORE_VALUE)
        | flag(put.ignore_lease, PUT_IGNORE_LEASE));
    w.bytes(&put.key).bytes(&put.value);
    if let Some(lease) = put.lease {
        w.varint(lease.0);
    }
}

fn decode_put(r: &mut Reader) -> Result<PutOp, DecodeError> {
    let known = PUT_LEASE | PUT_PREV | PUT_IGNORE_VALUE | PUT_IGNORE_LEASE;
    let flags = r.flags("put flags", known)?;
    Ok(PutOp {
        key: r.bytes("put key")?,
        value: r.bytes("put value")?,
        lease: match flags & PUT_LEASE {
            0 => None,
            _ => Some(LeaseId(r.varint("put lease")?)),
        },
        prev_kv: flags & PUT_PREV != 0,
        ignore_value: flags & PUT_IGNORE_VALUE != 0,
        ignore_lease: flags & PUT_IGNORE_LEASE != 0,
    })
}

pub(crate) fn encode_end(end: &KeyEnd, w: &mut Writer) {
    match end {
        KeyEnd::Single => drop(w.u8(0)),
        KeyEnd::Until(until) => drop(w.u8(1).bytes(until)),
        KeyEnd::ToEnd => drop(w.u8(2)),
    }
}

pub(crate) fn decode_end(r: &mut Reader, what: &'static str) -> Result<KeyEnd, DecodeError> {
    match r.u8(what)? {
        0 => Ok(KeyEnd::Single),
        1 => Ok(KeyEnd::Until(r.bytes(what)?)),
        2 => Ok(KeyEnd::ToEnd),
        other => Err(unknown(what, other)),
    }
}

fn encode_delete(delete: &DeleteOp, w: &mut Writer) {
    w.u8(flag(delete.prev_kv, 1)).bytes(&delete.key);
    encode_end(&delete.end, w);
}

fn decode_delete(r: &mut Reader) -> Result<DeleteOp, DecodeError> {
    let prev_kv = r.flags("delete flags", 1)? != 0;
    Ok(DeleteOp { key: r.bytes("delete key")?, end: decode_end(r, "range end")?, prev_kv })
}

#[doc(hidden)]
pub fn encode_txn(txn: &TxnOp, w: &mut Writer) {
    w.list(&txn.compares, encode_compare);
    w.list(&txn.then, encode_step).list(&txn.otherwise, encode_step);
}

#[doc(hidden)]
pub fn decode_txn(r: &mut Reader, depth: u32) -> Result<TxnOp, DecodeError> {
    let depth = depth.checked_sub(1).ok_or(unknown("txn depth", u64::from(DEPTH_MAX) + 1))?;
    let compares = r.list("compares", decode_compare)?;
    let then = r.list("steps", |r| decode_step(r, depth))?;
    let otherwise = r.list("steps", |r| decode_step(r, depth))?;
    Ok(TxnOp { compares, then, otherwise })
}

fn encode_compare(compare: &Compare, w: &mut Writer) {
    let target = match &compare.target {
        CompareTarget::Version(_) => 0,
        CompareTarget::Create(_) => 1,
        CompareTarget::Mod(_) => 2,
        CompareTarget::Value(_) => 3,
        CompareTarget::Lease(_) => 4,
        CompareTarget::Count(_) => 5,
    };
    let relation = match compare.relation {
        Relation::Equal => 0,
        Relation::NotEqual => 1,
        Relation::Less => 2,
        Relation::Greater => 3,
    };
    w.u8(target << 4 | relation).bytes(&compare.key);
    encode_end(&compare.end, w);
    match &compare.target {
        CompareTarget::Version(n) | CompareTarget::Lease(n) | CompareTarget::Count(n) => {
            w.varint(*n);
        }
        CompareTarget::Create(r) | CompareTarget::Mod(r) => drop(w.varint(r.0)),
        CompareTarget::Value(v) => drop(w.bytes(v)),
    }
}

fn decode_compare(r: &mut Reader) -> Result<Compare, DecodeError> {
    let head = r.u8("compare")?;
    let relation = match head & 0xf {
        0 => Relation::Equal,
        1 => Relation::NotEqual,
        2 => Relation::Less,
        3 => Relation::Greater,
        other => return Err(unknown("compare relation", other)),
    };
    let key = r.bytes("compare key")?;
    let end = decode_end(r, "range end")?;
    let target = match head >> 4 {
        0 => CompareTarget::Version(r.varint("compare version")?),
        1 => CompareTarget::Create(Revision(r.varint("compare create")?)),
        2 => CompareTarget::Mod(Revision(r.varint("compare mod")?)),
        3 => CompareTarget::Value(r.bytes("compare value")?),
        4 => CompareTarget::Lease(r.varint("compare lease")?),
        5 => CompareTarget::Count(r.varint("compare count")?),
        other => return Err(unknown("compare target", other)),
    };
    Ok(Compare { key, end, target, relation })
}

fn encode_step(step: &TxnStep, w: &mut Writer) {
    match step {
        TxnStep::Put(put) => encode_put(put, w.u8(OP_PUT)),
        TxnStep::ExpiringPut(put, expiry) => {
            encode_put(put, w.u8(STEP_EXPIRING_PUT));
            expiry.encode(w);
        }
        TxnStep::Increment(increment) => increment.encode(w.u8(STEP_INCREMENT)),
        TxnStep::Delete(delete) => encode_delete(delete, w.u8(OP_DELETE)),
        TxnStep::Txn(txn) => encode_txn(txn, w.u8(OP_TXN)),
        TxnStep::Stream(step) => step.encode(w),
        TxnStep::Range(query) => query.encode(w.u8(STEP_RANGE)),
    }
}

fn decode_step(r: &mut Reader, depth: u32) -> Result<TxnStep, DecodeError> {
    match r.u8("step")? {
        OP_PUT => decode_put(r).map(TxnStep::Put),
        STEP_EXPIRING_PUT => Ok(TxnStep::ExpiringPut(decode_put(r)?, Expiry::decode(r)?)),
        STEP_INCREMENT => Increment::decode(r).map(TxnStep::Increment),
        OP_DELETE => decode_delete(r).map(TxnStep::Delete),
        OP_TXN => decode_txn(r, depth).map(TxnStep::Txn),
        STEP_RANGE => RangeQuery::decode(r).map(TxnStep::Range),
        other => StreamStep::decode_fields(other, r).map(TxnStep::Stream),
    }
}

impl RangeQuery {
    /// Appends the query's bytes.
    pub fn encode(&self, w: &mut Writer) {
        w.u8(flag(self.direction == Direction::Backward, RANGE_BACKWARD)
            | flag(self.limit.is_some(), RANGE_LIMIT)
            | flag(self.bytes_max.is_some(), RANGE_BYTES)
            | flag(self.at.is_some(), RANGE_AT)
            | flag(self.keys_only, RANGE_KEYS_ONLY)
            | flag(self.count_only, RANGE_COUNT_ONLY)
            | flag(self.count_total, RANGE_COUNT_TOTAL));
        w.bytes(&self.start);
        encode_end(&self.end, w);
        for number in [self.limit, self.bytes_max, self.at.map(|at| at.0)].into_iter().flatten() {
            w.varint(number);
        }
    }

    /// Decodes one query from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let flags = r.flags("range flags", 0x7f)?;
        let start: Bytes = r.bytes("range start")?;
        let end = decode_end(r, "range end")?;
        let mut number = |bit: u8, what| (flags & bit != 0).then(|| r.varint(what)).transpose();
        Ok(Self {
            start,
            end,
            limit: number(RANGE_LIMIT, "range limit")?,
            bytes_max: number(RANGE_BYTES, "range bytes")?,
            at: number(RANGE_AT, "range revision")?.map(Revision),
            direction: match flags & RANGE_BACKWARD {
                0 => Direction::Forward,
                _ => Direction::Backward,
            },
            keys_only: flags & RANGE_KEYS_ONLY != 0,
            count_only: flags & RANGE_COUNT_ONLY != 0,
            count_total: flags & RANGE_COUNT_TOTAL != 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::Feature;

    use super::*;

    #[test]
    fn newer_steps_of_transactions_keep_their_bytes() {
        let put = PutOp { key: "k".into(), value: "v".into(), ..PutOp::default() };
        let (stream, consumer) = ("s".into(), "c".into());
        let delivery = crate::DeliveryId { stream, consumer, offset: 2, token: crate::Token(3) };
        let nak = StreamStep::Nak { delivery, pause_ms: Some(9) };
        let steps: [(TxnStep, &[u8], Feature); 3] = [
            (
                TxnStep::Increment(
                    Increment::new("k", -2).max(3).ttl(std::time::Duration::from_millis(5)),
                ),
                b"\x09\x01k\x03\x00\x01\x06\x01\x05",
                Feature::Format5,
            ),
            (
                TxnStep::ExpiringPut(put, Expiry::After(5)),
                b"\x07\x00\x01k\x01v\x00\x05",
                Feature::Format5,
            ),
            (TxnStep::Stream(nak), b"\x08\x01s\x01c\x02\x03\x01\x09", Feature::Format5),
        ];
        for (step, bytes, feature) in steps {
            let mut w = Writer::default();
            encode_step(&step, &mut w);
            assert_eq!(w.finish(), bytes);
            assert_eq!(decode_step(&mut Reader::new(bytes.into()), 1), Ok(step.clone()));
            let nested = TxnStep::Txn(TxnOp { otherwise: vec![step], ..TxnOp::default() });
            let op = Op::Txn(TxnOp { then: vec![nested], ..TxnOp::default() });
            assert_eq!(op.describe().format(), feature.format());
        }
    }

    #[test]
    fn fuzz_decoded_commands_can_be_proposed() {
        let samples = (0..=u8::MAX)
            .flat_map(|number| [0, 1].map(|field| [&[number, 0][..], &[field; 24]].concat()));
        atoll_fuzz::check_from(samples, |bytes| {
            Command::decode(&mut Reader::new(bytes)).inspect(|command| {
                assert_eq!(command.check_encoding(), Ok(()), "{command:?}");
                let _ = command.op.describe();
            })
        });
    }
}
