//! The catalog's records below `balance/`: the balancer's settings, policies and open moves,
//! operations, schedules of backups, and quotas.
//!
//! A missing record has its default value. The format is in `docs/formats/catalog.md`.

use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{KeyspaceId, NodeId, Revision, ShardId};
use bytes::Bytes;

use super::operation::Operation;
use super::quota::{self, Quota};
use super::rebalance::{CopysetId, Limits, Step};
pub(crate) use super::record::Kind;
use super::record::{At, RECORD_VERSION, RecordError};
use super::region::{Region, RegionPolicy};
use super::schedule::Schedule;
use crate::shared_map::SharedMap;

/// What the balancer does, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BalanceSettings {
    /// When false, only drains and steps in progress continue.
    pub enabled: bool,
    /// A shard with more bytes of keys and values is split.
    pub split_size: u64,
    /// A shard with more requests per second is split.
    pub split_load: u64,
    /// How long the load must last.
    pub split_after: Duration,
    /// How long two shards must stay small and idle before they are merged.
    pub merge_after: Duration,
    /// The replicas of a node that does not respond for this long are replaced.
    pub replace_after: Duration,
    /// How long a node must respond before it gets replicas and leaders, except from a drain.
    pub join_delay: Duration,
    /// Bytes per second of the snapshots that one node sends; 0: no limit. Format 3, as the rest.
    pub move_rate: u64,
    /// A node with at most this much [load](crate::usage) per lane is not relieved.
    pub rebalance_load: u64,
    /// Nor is one with at most this many bytes.
    pub rebalance_size: u64,
    /// How long a node must have more than its share of load or bytes.
    pub rebalance_after: Duration,
}

impl BalanceSettings {
    /// The part that has a record of its own.
    pub(crate) fn limits(self) -> Limits {
        let Self { move_rate, rebalance_load, rebalance_size, rebalance_after, .. } = self;
        Limits { move_rate, rebalance_load, rebalance_size, rebalance_after }
    }

    pub(crate) fn with(self, limits: Limits) -> Self {
        let Limits { move_rate, rebalance_load, rebalance_size, rebalance_after } = limits;
        Self { move_rate, rebalance_load, rebalance_size, rebalance_after, ..self }
    }
}

impl Default for BalanceSettings {
    fn default() -> Self {
        let Limits { move_rate, rebalance_load, rebalance_size, rebalance_after } =
            Limits::default();
        Self {
            enabled: true,
            split_size: 512 << 20,
            split_load: 10_000,
            split_after: Duration::from_secs(30),
            merge_after: Duration::from_secs(600),
            replace_after: Duration::from_secs(600),
            join_delay: Duration::from_secs(10),
            move_rate,
            rebalance_load,
            rebalance_size,
            rebalance_after,
        }
    }
}

/// How replicas are placed on a node. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum NodeMode {
    /// The balancer.
    #[default]
    Automatic = 0,
    /// The operator, by `cluster add` and `cluster remove`.
    Manual = 1,
    /// Neither: its replicas are moved to other nodes.
    Draining = 2,
}

/// How the balancer treats a node.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct NodePolicy {
    /// Its failure domain; empty when it shares none with other nodes.
    pub zone: String,
    /// How replicas are placed on it.
    pub mode: NodeMode,
    /// It did not respond for [`BalanceSettings::replace_after`].
    pub is_lost: bool,
    /// It got its first replica from the balancer, so the operator may still assign another role.
    pub is_auto_filled: bool,
}

/// How the balancer treats a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct KeyspacePolicy {
    /// Its shards split and merge automatically.
    pub auto_split: bool,
    /// Its keys are spread over this many shards, however small they are; 0: no target.
    pub target_shards: u32,
}

/// What the operator has chosen for a shard. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Pin {
    /// Nothing.
    #[default]
    None = 0,
    /// Its leader: the shard is not rebalanced.
    Leader = 1,
    /// Its members: missing replicas are not added either.
    Members = 2,
}

/// How the balancer treats a shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ShardPolicy {
    /// What the operator has chosen.
    pub pin: Pin,
    /// The balancer chose its first key, and may merge it into the shard before it.
    pub is_mergeable: bool,
}

/// Why a replica moves. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveReason {
    /// Its node is drained.
    Drain = 0,
    /// Its node is lost.
    Lost = 1,
    /// The shard has too few replicas, or more than an operator has asked for.
    Repair = 2,
    /// It shares a zone with another replica, or the region policy asks for the move.
    Zone = 3,
    /// Its node has more replicas, bytes or load than another, or is outside the shard's copyset.
    Rebalance = 4,
    /// Shards that merge need the same members.
    Merge = 5,
    /// The target of an earlier move failed.
    Rollback = 6,
}

impl MoveReason {
    const ALL: [Self; 7] = [
        Self::Drain,
        Self::Lost,
        Self::Repair,
        Self::Zone,
        Self::Rebalance,
        Self::Merge,
        Self::Rollback,
    ];

    /// The name in progress reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Lost => "lost",
            Self::Repair => "repair",
            Self::Zone => "zone",
            Self::Rebalance => "rebalance",
            Self::Merge => "merge",
            Self::Rollback => "rollback",
        }
    }
}

/// A move in progress. Its stage follows from the shard's descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The node that loses a replica, if any.
    pub from: Option<NodeId>,
    /// The node that gets one, if any.
    pub to: Option<NodeId>,
    /// Why.
    pub reason: MoveReason,
}

/// The record of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MoveRecord {
    pub(crate) it: Move,
    /// The target gets no vote. Format 3.
    pub(crate) is_for_learner: bool,
}

/// All records of one kind by id, each with the fields of later versions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table<T>(SharedMap<u64, At<(T, Bytes)>>);

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(SharedMap::default())
    }
}

impl<T: Kind> Table<T> {
    pub(crate) fn key(&self, id: u64) -> Bytes {
        Bytes::from(format!("balance/{}/{id:016x}", T::KIND))
    }

    /// The record with this id.
    pub fn get(&self, id: u64) -> Option<&T> {
        self.0.get(&id).map(|at| &at.record.0)
    }

    /// The revision that last changed the record with this id.
    pub fn revision(&self, id: u64) -> Option<Revision> {
        self.0.get(&id).map(|at| at.revision)
    }

    /// The ids whose records differ from those of `other`.
    pub(crate) fn differences(&self, other: &Self) -> Vec<u64> {
        self.0.differences(&other.0).into_iter().copied().collect()
    }

    /// All records, by ascending id.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.0.iter().map(|(id, at)| (*id, &at.record.0))
    }

    /// The bytes of `value` as the new record `id`.
    pub(crate) fn encode(&self, id: u64, value: &T) -> Bytes {
        let mut w = Writer::with_capacity(32);
        value.write(w.u8(RECORD_VERSION));
        if let Some(old) = self.0.get(&id) {
            w.raw(&old.record.1);
        }
        Bytes::from(w.finish())
    }

    fn set(&mut self, id: u64, value: Option<&Bytes>, at: Revision) -> Result<(), DecodeError> {
        let Some(value) = value else {
            self.0.remove(&id);
            return Ok(());
        };
        let mut r = Reader::new(value.clone());
        r.u8("record version")?;
        let record = (T::read(&mut r)?, r.rest());
        self.0.insert(id, At { record, revision: at });
        Ok(())
    }
}

/// The balancer's part of the catalog.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct BalanceRecords {
    pub(crate) settings: Table<BalanceSettings>,
    pub(crate) nodes: Table<NodePolicy>,
    pub(crate) keyspaces: Table<KeyspacePolicy>,
    pub(crate) shards: Table<ShardPolicy>,
    pub(crate) moves: Table<MoveRecord>,
    /// The operations, by id.
    #[doc(hidden)]
    pub operations: Table<Operation>,
    pub(crate) limits: Table<Limits>,
    pub(crate) copysets: Table<CopysetId>,
    /// The balancer's last step for each shard.
    #[doc(hidden)]
    pub steps: Table<Step>,
    pub(crate) regions: Table<Region>,
    /// A cleared policy keeps its record, so that the balancer removes its learners.
    #[doc(hidden)]
    pub placements: Table<RegionPolicy>,
    pub(crate) cleaned: Table<Cleaned>,
    pub(crate) schedules: Table<Schedule>,
    pub(crate) quotas: Table<Quota>,
    pub(crate) admissions: Table<Admission>,
}

impl BalanceRecords {
    /// The settings in force.
    #[must_use]
    pub fn settings(&self) -> BalanceSettings {
        let limits = self.limits.get(0).copied().unwrap_or_default();
        self.settings.get(0).copied().unwrap_or_default().with(limits)
    }

    /// The policy of a node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> NodePolicy {
        self.nodes.get(id.0).cloned().unwrap_or_default()
    }

    /// Lets a node count as lost in this copy of the records.
    pub(super) fn assume_lost(&mut self, id: NodeId) {
        let record = (NodePolicy { is_lost: true, ..self.node(id) }, Bytes::new());
        let revision = self.nodes.revision(id.0).unwrap_or(Revision::ZERO);
        self.nodes.0.insert(id.0, At { record, revision });
    }

    /// The nodes that `root` has admitted, and that have not joined yet.
    pub fn admitted(&self) -> impl Iterator<Item = NodeId> {
        self.admissions.iter().map(|(id, _)| NodeId(id))
    }

    /// The region of a node, if it names one.
    #[must_use]
    pub fn region(&self, id: NodeId) -> Option<&Region> {
        self.regions.get(id.0)
    }

    /// The nodes that name a region, by id.
    pub fn regions(&self) -> impl Iterator<Item = (NodeId, &Region)> {
        self.regions.iter().map(|(id, region)| (NodeId(id), region))
    }

    /// Whether two nodes name the same zone.
    #[must_use]
    pub fn share_zone(&self, a: NodeId, b: NodeId) -> bool {
        let both = self.nodes.get(a.0).zip(self.nodes.get(b.0));
        both.is_some_and(|(a, b)| !a.zone.is_empty() && a.zone == b.zone)
    }

    /// The policy of a keyspace.
    #[must_use]
    pub fn keyspace(&self, id: KeyspaceId) -> KeyspacePolicy {
        self.keyspaces.get(u64::from(id.0)).copied().unwrap_or_default()
    }

    /// The quota of a keyspace.
    #[must_use]
    pub fn quota(&self, id: KeyspaceId) -> Quota {
        self.quotas.get(id.0.into()).copied().unwrap_or_default()
    }

    /// The keyspaces that have a quota. An older library may have dropped one without its record.
    pub fn quotas(&self) -> impl Iterator<Item = (KeyspaceId, Quota)> {
        self.quotas.iter().filter_map(|(id, it)| Some((quota::keyspace_of(id)?, *it)))
    }

    /// The policy of a shard.
    #[must_use]
    pub fn shard(&self, id: ShardId) -> ShardPolicy {
        self.shards.get(id.0).copied().unwrap_or_default()
    }

    /// The shards whose policy differs from that in `old`.
    #[must_use]
    pub fn changed_policies(&self, old: &Self) -> Vec<ShardId> {
        self.shards.differences(&old.shards).into_iter().map(ShardId).collect()
    }

    /// The move that a shard is in.
    #[must_use]
    pub fn move_of(&self, id: ShardId) -> Option<Move> {
        self.moves.get(id.0).map(|record| record.it)
    }

    /// Whether the shard is in a move whose target stays a learner.
    #[doc(hidden)]
    pub fn moves_learner(&self, id: ShardId) -> bool {
        self.moves.get(id.0).is_some_and(|record| record.is_for_learner)
    }

    /// All moves in progress, by shard.
    pub fn moves(&self) -> impl Iterator<Item = (ShardId, Move)> {
        self.moves.iter().map(|(id, record)| (ShardId(id), record.it))
    }

    /// The last steps of shards, with the revisions of their records.
    #[doc(hidden)]
    pub fn steps(&self) -> impl Iterator<Item = (ShardId, Step, Revision)> {
        self.steps.0.iter().map(|(id, at)| (ShardId(*id), at.record.0, at.revision))
    }

    /// The record of an operation.
    #[must_use]
    pub fn operation(&self, id: u64) -> Option<&Operation> {
        self.operations.get(id).filter(|it| it.id == id && id != 0)
    }

    /// The running operations and the last that ended, by id.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter_map(|(id, _)| self.operation(id))
    }

    /// The operations that have not ended.
    pub fn running(&self) -> impl Iterator<Item = &Operation> {
        self.operations().filter(|it| it.outcome.is_none())
    }

    /// The schedules of backups, each with the revision of its record.
    pub fn schedules(&self) -> impl Iterator<Item = (&Schedule, Revision)> {
        self.schedules.0.values().map(|at| (&at.record.0, at.revision))
    }

    /// Applies a put, or a delete when there is no value. Ignores keys of other kinds.
    pub(super) fn set(
        &mut self,
        key: &[u8],
        value: Option<&Bytes>,
        at: Revision,
    ) -> Result<(), RecordError> {
        let Some((kind, id)) = parse_key(key) else { return Ok(()) };
        let result = match kind {
            BalanceSettings::KIND => self.settings.set(id, value, at),
            NodePolicy::KIND => self.nodes.set(id, value, at),
            KeyspacePolicy::KIND => self.keyspaces.set(id, value, at),
            ShardPolicy::KIND => self.shards.set(id, value, at),
            MoveRecord::KIND => self.moves.set(id, value, at),
            Operation::KIND => self.operations.set(id, value, at),
            Limits::KIND => self.limits.set(id, value, at),
            CopysetId::KIND => self.copysets.set(id, value, at),
            Step::KIND => self.steps.set(id, value, at),
            Region::KIND => self.regions.set(id, value, at),
            RegionPolicy::KIND => self.placements.set(id, value, at),
            Cleaned::KIND => self.cleaned.set(id, value, at),
            Schedule::KIND => self.schedules.set(id, value, at),
            Admission::KIND => self.admissions.set(id, value, at),
            Quota::KIND => self.quotas.set(id, value, at),
            _ => Ok(()),
        };
        result.map_err(|source| RecordError::Value { key: key.escape_ascii().to_string(), source })
    }
}

fn parse_key(key: &[u8]) -> Option<(&str, u64)> {
    let (kind, id) = str::from_utf8(key.strip_prefix(b"balance/")?).ok()?.split_once('/')?;
    Some((kind, super::record::hex(id)?))
}

/// The node with the record's id may join.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Admission;

impl Kind for Admission {
    const KIND: &'static str = "admitted";

    fn write(&self, _: &mut Writer) {}

    fn read(_: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self)
    }
}

/// A node has nothing left of the shards that were dropped up to this revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Cleaned(pub(crate) Revision);

impl Kind for Cleaned {
    const KIND: &'static str = "cleaned";

    fn write(&self, w: &mut Writer) {
        w.varint(self.0.0);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self(Revision(r.varint("cleaned revision")?)))
    }
}

impl Kind for BalanceSettings {
    const KIND: &'static str = "settings";

    fn write(&self, w: &mut Writer) {
        w.u8(self.enabled.into()).varint(self.split_size).varint(self.split_load);
        for time in [self.split_after, self.merge_after, self.replace_after, self.join_delay] {
            w.varint(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        }
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            enabled: r.bool("enabled")?,
            split_size: r.varint("split size")?,
            split_load: r.varint("split load")?,
            split_after: Duration::from_millis(r.varint("split after")?),
            merge_after: Duration::from_millis(r.varint("merge after")?),
            replace_after: Duration::from_millis(r.varint("replace after")?),
            join_delay: Duration::from_millis(r.varint("join delay")?),
            ..Self::default()
        })
    }
}

impl Kind for NodePolicy {
    const KIND: &'static str = "node";

    fn write(&self, w: &mut Writer) {
        w.bytes(self.zone.as_bytes()).u8(self.mode as u8);
        w.u8(self.is_lost.into()).u8(self.is_auto_filled.into());
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            zone: String::from_utf8_lossy(&r.bytes("zone")?).into_owned(),
            mode: r.one_of("mode", &[NodeMode::Automatic, NodeMode::Manual, NodeMode::Draining])?,
            is_lost: r.bool("lost")?,
            is_auto_filled: r.bool("auto-filled")?,
        })
    }
}

impl Kind for KeyspacePolicy {
    const KIND: &'static str = "keyspace";

    fn write(&self, w: &mut Writer) {
        w.u8(self.auto_split.into()).varint(self.target_shards.into());
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let auto_split = r.bool("auto split")?;
        Ok(Self { auto_split, target_shards: r.varint_u32("target shards")? })
    }
}

impl Kind for ShardPolicy {
    const KIND: &'static str = "shard";

    fn write(&self, w: &mut Writer) {
        w.u8(self.pin as u8).u8(self.is_mergeable.into());
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let pin = r.one_of("pin", &[Pin::None, Pin::Leader, Pin::Members])?;
        Ok(Self { pin, is_mergeable: r.bool("mergeable")? })
    }
}

/// Added to the reason in the record of a learner's move.
const FOR_LEARNER: u8 = 16;

impl Kind for MoveRecord {
    const KIND: &'static str = "move";

    fn write(&self, w: &mut Writer) {
        let Move { from, to, reason } = self.it;
        w.varint(from.unwrap_or_default().0).varint(to.unwrap_or_default().0);
        w.u8(reason as u8 | if self.is_for_learner { FOR_LEARNER } else { 0 });
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let node = |id| (id != 0).then_some(NodeId(id));
        let (from, to) = (node(r.varint("source node")?), node(r.varint("target node")?));
        let byte = r.u8("reason")?;
        let reason = MoveReason::ALL.get(usize::from(byte & !FOR_LEARNER));
        let reason = *reason.ok_or_else(|| unknown("reason", byte))?;
        Ok(Self { it: Move { from, to, reason }, is_for_learner: byte & FOR_LEARNER != 0 })
    }
}

#[cfg(test)]
mod tests {
    use atoll_base::{Code, Failure};

    use super::*;
    use crate::catalog::operation::{Goal, MemberGoal, Stage};
    use crate::catalog::rebalance::Metric;

    fn golden<T: Kind + std::fmt::Debug>(value: &T, bytes: &[u8]) {
        let mut table = Table::<T>::default();
        assert_eq!(table.encode(7, value), bytes);
        for length in 0..bytes.len() {
            let cut = Bytes::copy_from_slice(&bytes[..length]);
            assert!(table.set(7, Some(&cut), Revision(2)).is_err());
        }
        let later = Bytes::from([bytes, b"later"].concat());
        table.set(7, Some(&later), Revision(2)).unwrap();
        assert_eq!((table.get(7), table.encode(7, value)), (Some(value), later));
        assert_eq!(parse_key(&table.key(7)), Some((T::KIND, 7)));
    }

    #[test]
    fn records_have_golden_bytes_and_keep_later_fields() {
        let settings = b"\x01\x01\x80\x80\x80\x80\x02\x90N\xb0\xea\x01\xc0\xcf$\xc0\xcf$\x90N";
        golden(&BalanceSettings::default(), settings);
        let (zone, mode) = ("a".to_owned(), NodeMode::Draining);
        let node = NodePolicy { zone, mode, is_lost: true, is_auto_filled: false };
        golden(&node, &[1, 1, b'a', 2, 1, 0]);
        golden(&KeyspacePolicy { auto_split: true, target_shards: 4 }, &[1, 1, 4]);
        golden(&ShardPolicy { pin: Pin::Members, is_mergeable: true }, &[1, 2, 1]);
        for (number, reason) in (0..).zip(MoveReason::ALL) {
            let it = Move { from: None, to: Some(NodeId(4)), reason };
            golden(&MoveRecord { it, is_for_learner: false }, &[1, 0, 4, number]);
            golden(&MoveRecord { it, is_for_learner: true }, &[1, 0, 4, 16 + number]);
        }
        let [eu, us] = ["eu", "us"].map(|name| name.parse::<Region>().unwrap());
        golden(&eu, b"\x01\x02eu");
        golden(RegionPolicy::NONE, &[1, 0, 0, 0, 0]);
        let (home, only, read_in) = (Some(eu.clone()), [eu, us.clone()].into(), [us].into());
        let policy = RegionPolicy { home, only, survives_region: true, read_in };
        golden(&policy, b"\x01\x01\x02eu\x02\x02eu\x02us\x01\x01\x02us");
        golden(&Limits::default(), b"\x01\0\xf4\x03\x80\x80\x80\x08\xa0\x9c\x01");
        golden(&Quota { bytes: Some(300), rate: None }, b"\x01\x01\xac\x02\0");
        golden(&Quota { bytes: None, rate: Some(5) }, &[1, 0, 1, 5]);
        golden(&CopysetId(5), &[1, 5]);
        let (from, to) = (NodeId(2), NodeId(4));
        for (number, cause) in (0..).zip([None, Some(Metric::Bytes), Some(Metric::Load)]) {
            let step = Step { cause, percent: 120, from, to, has_moved: true, transfers: 2 };
            golden(&step, &[1, number, 120, 2, 4, 1, 2]);
        }
        let (wait, key) = (Duration::from_millis(9), || "m".into());
        let mut it = Operation::new(Goal::Split("a".to_owned(), key()), wait);
        golden(&it, b"\x01\0\0\x01a\x01m\x09\0\0\0\0\0\0");
        (it.id, it.goal, it.outcome) = (7, Goal::Merge("a".to_owned(), key()), Some(Ok(())));
        golden(&it, b"\x01\x07\x01\x01a\x01m\x09\0\0\0\0\0\x01");
        it.goal = Goal::Members(NodeId(4), Some(ShardId(2)), MemberGoal::Promote);
        (it.shard, it.stage, it.was_manual) = (ShardId(2), Stage::Added, Some(false));
        it.report(ShardId(2), "r");
        it.outcome = Some(Err(Failure::new(Code::Overloaded, "e")));
        golden(
            &it,
            b"\x01\x07\x02\x04\x02\x03\x09\x02\x02\x01\x01\x01\x02\x01r\x02\x17\0\x14\x01e",
        );
    }

    #[test]
    fn fuzz_balance_records() {
        fn check_kind<T: Kind>() {
            atoll_fuzz::check(|bytes| Table::<T>::default().set(1, Some(&bytes), Revision(1)));
        }
        check_kind::<BalanceSettings>();
        check_kind::<NodePolicy>();
        check_kind::<KeyspacePolicy>();
        check_kind::<ShardPolicy>();
        check_kind::<MoveRecord>();
        check_kind::<Operation>();
        check_kind::<Limits>();
        check_kind::<CopysetId>();
        check_kind::<Step>();
        check_kind::<Quota>();
        check_kind::<Region>();
        check_kind::<RegionPolicy>();
    }
}
