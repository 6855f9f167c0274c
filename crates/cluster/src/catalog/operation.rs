//! The record of an operation: its goal, how far it is, and how it ended.

use std::fmt;
use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure, Happened, NodeId, Retry, Role, ShardId};
use bytes::Bytes;

use super::record::{Kind, number};
use crate::knobs;

/// What an operation achieves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Goal {
    /// Changes the part of a node in one shard, or in all.
    Members(NodeId, Option<ShardId>, MemberGoal),
    /// A shard of this keyspace begins at the key.
    Split(String, Bytes),
    /// No shard of this keyspace begins at the key.
    Merge(String, Bytes),
}

/// What becomes of a node in a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberGoal {
    /// It is a member with this role.
    Add(Role),
    /// It votes, if it is a learner.
    Promote,
    /// It is no member. Without a shard it also leaves the cluster.
    Remove,
    /// It is the preferred leader.
    Lead,
}

/// What an operation has done to its current shard. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// It has not changed the shard yet.
    Unchanged = 0,
    /// It has changed the shard's descriptor.
    Changed = 1,
    /// It added the node, and removes it again if it fails.
    Added = 2,
}

/// A command that takes several steps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The id of its record; 0 if it exists only in the memory of its planner.
    pub id: u64,
    /// What it achieves.
    pub goal: Goal,
    /// How long a split or merge waits to begin, and a removal for a node that is down.
    pub wait: Duration,
    /// The shard in progress. Lower ids are done.
    pub shard: ShardId,
    /// What it has done to that shard.
    pub stage: Stage,
    /// Set once it has taken its node from the balancer: whether the node was manual before.
    pub was_manual: Option<bool>,
    /// How many progress reports it has made.
    pub reports: u64,
    /// The last of them.
    pub progress: Vec<(ShardId, String)>,
    /// `None` while it runs.
    pub outcome: Option<Result<(), Failure>>,
}

impl Operation {
    /// An operation that has not begun and has no record.
    #[must_use]
    pub fn new(goal: Goal, wait: Duration) -> Self {
        let (shard, stage, progress) = (ShardId(0), Stage::Unchanged, Vec::new());
        Self {
            id: 0,
            goal,
            wait,
            shard,
            stage,
            was_manual: None,
            reports: 0,
            progress,
            outcome: None,
        }
    }

    /// Adds a line to its progress, and drops the oldest beyond the limit.
    pub fn report(&mut self, shard: ShardId, text: impl Into<String>) {
        self.reports = self.reports.saturating_add(1);
        self.progress.push((shard, text.into()));
        self.progress.drain(..self.progress.len().saturating_sub(knobs::progress_reports_max()));
    }
}

impl Kind for Operation {
    const KIND: &'static str = "operation";

    fn write(&self, w: &mut Writer) {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        w.varint(self.id);
        match &self.goal {
            Goal::Split(keyspace, key) => w.u8(0).bytes(keyspace.as_bytes()).bytes(key),
            Goal::Merge(keyspace, key) => w.u8(1).bytes(keyspace.as_bytes()).bytes(key),
            Goal::Members(node, shard, goal) => {
                w.u8(2).varint(node.0).varint(shard.unwrap_or_default().0);
                w.u8(number(&MEMBER_GOALS, *goal))
            }
        };
        w.varint(millis(self.wait)).varint(self.shard.0).u8(self.stage as u8);
        w.u8(number(&WAS_MANUAL, self.was_manual));
        w.varint(self.reports);
        w.list(&self.progress, |(shard, text), w| _ = w.varint(shard.0).bytes(text.as_bytes()));
        let Some(Err(failure)) = &self.outcome else {
            w.u8(self.outcome.is_some().into());
            return;
        };
        w.u8(2).varint(failure.code as u64).u8(number(&HAPPENED, failure.happened));
        w.varint(match failure.retry {
            Retry::Never => 0,
            Retry::Now => 1,
            Retry::After(time) => millis(time).max(2),
        });
        w.bytes(failure.message.as_bytes());
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let id = r.varint("operation")?;
        let goal = match r.one_of("goal", &[0, 1, 2])? {
            0 => Goal::Split(r.string("keyspace")?, r.bytes("key")?),
            1 => Goal::Merge(r.string("keyspace")?, r.bytes("key")?),
            _ => Goal::Members(
                NodeId(r.varint("node")?),
                Some(r.varint("shard")?).filter(|id| *id != 0).map(ShardId),
                r.one_of("member goal", &MEMBER_GOALS)?,
            ),
        };
        Ok(Self {
            id,
            goal,
            wait: Duration::from_millis(r.varint("wait")?),
            shard: ShardId(r.varint("current shard")?),
            stage: r.one_of("stage", &[Stage::Unchanged, Stage::Changed, Stage::Added])?,
            was_manual: r.one_of("earlier mode", &WAS_MANUAL)?,
            reports: r.varint("reports")?,
            progress: r.list("kept reports", |r| {
                Ok((ShardId(r.varint("reported shard")?), r.string("report")?))
            })?,
            outcome: match r.one_of("outcome", &[0, 1, 2])? {
                0 => None,
                1 => Some(Ok(())),
                _ => Some(Err(decode_failure(r)?)),
            },
        })
    }
}

// The positions in these lists are persisted.
const MEMBER_GOALS: [MemberGoal; 6] = [
    MemberGoal::Add(Role::Voter),
    MemberGoal::Add(Role::Learner),
    MemberGoal::Add(Role::Witness),
    MemberGoal::Promote,
    MemberGoal::Remove,
    MemberGoal::Lead,
];
const WAS_MANUAL: [Option<bool>; 3] = [None, Some(false), Some(true)];
const HAPPENED: [Happened; 3] = [Happened::No, Happened::Maybe, Happened::Yes];

fn decode_failure(r: &mut Reader) -> Result<Failure, DecodeError> {
    let code = u16::try_from(r.varint("code")?).ok().and_then(Code::from_u16);
    let happened = r.one_of("happened", &HAPPENED)?;
    let retry = match r.varint("retry")? {
        0 => Retry::Never,
        1 => Retry::Now,
        millis => Retry::After(Duration::from_millis(millis)),
    };
    let message = r.string("message")?;
    let failure = Failure::new(code.unwrap_or(Code::Internal), message);
    Ok(atoll_api::refusal::recognize(failure.with_happened(happened).with_retry(retry)))
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Split(name, key) => write!(f, "split {name} at \"{}\"", key.escape_ascii()),
            Self::Merge(name, key) => write!(f, "merge {name} at \"{}\"", key.escape_ascii()),
            Self::Members(node, shard, goal) => {
                let verbs = ["add", "add learner", "add witness", "promote", "remove", "prefer"];
                write!(f, "{} node {node}", verbs[usize::from(number(&MEMBER_GOALS, *goal))])?;
                shard.map_or(Ok(()), |shard| write!(f, " in shard {shard}"))
            }
        }
    }
}
