//! The result of a check, and its record in the catalog.

use std::fmt;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{NodeId, ShardId};
use bytes::Bytes;

use crate::catalog::{RECORD_VERSION, RecordError};

/// The catalog key of the last check of the whole cluster.
pub const REPORT_KEY: &str = "meta/check";
/// Findings of each outcome that the record keeps. Every client loads it.
const RECORDED_MAX: usize = 8;
const OUTCOMES: [CheckOutcome; 3] =
    [CheckOutcome::Damaged, CheckOutcome::Repaired, CheckOutcome::Unchecked];

/// What a check found.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct CheckReport {
    /// When it ended, in seconds since the Unix epoch.
    pub finished_at: u64,
    /// Shards whose replicas were compared.
    pub shards: u64,
    /// Bytes read on all nodes.
    pub bytes: u64,
    /// Empty if all files are intact and all replicas equal.
    pub findings: Vec<CheckFinding>,
}

/// A problem with a node's files, a replica or a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CheckFinding {
    /// What became of it.
    pub outcome: CheckOutcome,
    /// `None` for a node's files.
    pub shard: Option<ShardId>,
    /// `None` for a whole shard.
    pub node: Option<NodeId>,
    /// The cause.
    pub message: String,
}

/// The state of a [`CheckFinding`]. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CheckOutcome {
    /// The damage is still there.
    Damaged = 0,
    /// The damage was repaired.
    Repaired = 1,
    /// The data could not be read or compared.
    Unchecked = 2,
}

impl CheckOutcome {
    /// Its name in lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["damaged", "repaired", "unchecked"][self as usize]
    }
}

impl fmt::Display for CheckFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.shard.map(|shard| format!("shard {shard}"));
        let node = self.node.map(|node| format!("node {node}"));
        let place: Vec<String> = shard.into_iter().chain(node).collect();
        write!(f, "{} is {}: {}", place.join(" on "), self.outcome.name(), self.message)
    }
}

impl CheckReport {
    /// The findings with this outcome.
    pub fn with(&self, outcome: CheckOutcome) -> impl Iterator<Item = &CheckFinding> {
        self.findings.iter().filter(move |finding| finding.outcome == outcome)
    }

    /// Whether everything was checked and no damage is left.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.with(CheckOutcome::Repaired).count() == self.findings.len()
    }

    /// Adds a finding.
    #[doc(hidden)]
    pub fn add(
        &mut self,
        outcome: CheckOutcome,
        (shard, node): (Option<ShardId>, Option<NodeId>),
        message: String,
    ) {
        self.findings.push(CheckFinding { outcome, shard, node, message });
    }

    /// The value of its record.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let kept = || OUTCOMES.into_iter().flat_map(|it| self.with(it).take(RECORDED_MAX));
        let mut w = Writer::default();
        w.u8(RECORD_VERSION).varint(self.finished_at).varint(self.shards).varint(self.bytes);
        w.varint(kept().count() as u64);
        for it in kept() {
            w.u8(it.outcome as u8).varint(it.shard.map_or(0, |shard| shard.0));
            w.varint(it.node.map_or(0, |node| node.0)).bytes(it.message.as_bytes());
        }
        w.finish().into()
    }

    pub(crate) fn decode(value: &Bytes) -> Result<Self, RecordError> {
        Self::read(&mut Reader::new(value.clone()))
            .map_err(|source| RecordError::Value { key: REPORT_KEY.to_owned(), source })
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        r.u8("record version")?;
        let (finished_at, shards) = (r.varint("time")?, r.varint("shards")?);
        let mut report = Self { finished_at, shards, bytes: r.varint("bytes")?, ..Self::default() };
        for _ in 0..r.varint("findings")? {
            let outcome = OUTCOMES.get(usize::from(r.u8("outcome")?)).unwrap_or(&OUTCOMES[0]);
            let shard = Some(ShardId(r.varint("shard")?)).filter(|it| it.0 != 0);
            let node = Some(NodeId(r.varint("node")?)).filter(|it| it.0 != 0);
            let message = String::from_utf8_lossy(&r.bytes("message")?).into_owned();
            report.add(*outcome, (shard, node), message);
        }
        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_has_the_documented_bytes() {
        let mut report = CheckReport { finished_at: 9, shards: 2, bytes: 300, findings: vec![] };
        report.add(CheckOutcome::Repaired, (None, Some(NodeId(3))), "x".to_owned());
        assert_eq!(report.encode()[..], [1, 9, 2, 0xac, 2, 1, 1, 0, 3, 1, b'x']);
        assert_eq!(CheckReport::decode(&report.encode()), Ok(report));
    }

    #[test]
    fn fuzz_check_report() {
        atoll_fuzz::check(|bytes| CheckReport::decode(&bytes));
    }
}
