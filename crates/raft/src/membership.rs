//! Group membership, as of the last configuration entry in the log.
//!
//! A configuration takes effect as soon as it is appended, committed or not (thesis 4.1). A change
//! of voters passes through a *joint* configuration with both the new and the `outgoing` members
//! (thesis 4.3). Every decision then needs a majority of each half.
//!
//! # Encoding, version 1
//! `version: u8`, then the members, then `joint: u8` and, if it is 1, the outgoing members, then
//! the priorities: count, and per node its id (varint) and priority (u8), ascending. Members are:
//! count (varint); per node, ascending, id (varint) and role (0 voter, 1 learner, 2 witness); then
//! the quorum rule (u8), always 0 for a majority; 1 is reserved.
//!
//! Version 2 adds the epoch (varint) at the end, and is written only where that is not zero.

use std::collections::BTreeMap;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
pub use atoll_base::member::{Member, Role, VOTERS_MAX};
use atoll_base::{Epoch, NodeId};
use bytes::Bytes;

const VERSION: u8 = 1;
const VERSION_WITH_EPOCH: u8 = 2;
const QUORUM_MAJORITY: u8 = 0;

/// A configuration: the members and, during a joint change, the outgoing members.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    /// The (new) members.
    pub members: BTreeMap<NodeId, Role>,
    /// The old members during a joint change (thesis 4.3): decisions need both quorums.
    pub outgoing: Option<BTreeMap<NodeId, Role>>,
    /// Leader priorities, 0 by default. A voter with a higher priority campaigns earlier, and
    /// receives leadership once it has caught up.
    pub priorities: BTreeMap<NodeId, u8>,
    /// The epoch of the descriptor that requested it, or zero. The core only stores it.
    pub epoch: Epoch,
}

/// Why a configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// No member could become leader.
    #[error("membership rejected: it has no voter that holds data")]
    NoVoter,
    /// Too many voters.
    #[error("membership rejected: it has {voters} voters, limit {VOTERS_MAX}")]
    TooManyVoters {
        /// The number of voters.
        voters: usize,
    },
    /// A member has the invalid id 0.
    #[error("membership rejected: 0 is not a valid node id")]
    NodeZero,
    /// The target is joint. Only the core creates joint configurations.
    #[error("membership rejected: a joint configuration can't be requested")]
    Joint,
    /// A member would change to or from a witness. It must be removed and added again.
    #[error("membership rejected: node {node} can't turn from {from:?} into {to:?}")]
    RoleChange {
        /// The node.
        node: NodeId,
        /// Its current role.
        from: Role,
        /// The requested role.
        to: Role,
    },
}

impl Membership {
    /// A configuration of voters only.
    #[must_use]
    pub fn of_voters(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let members = nodes.into_iter().map(|n| (n, Role::Voter)).collect();
        Self { members, ..Self::default() }
    }

    /// This configuration with `node` in `role`.
    #[must_use]
    pub fn with(mut self, node: NodeId, role: Role) -> Self {
        self.members.insert(node, role);
        self
    }

    /// This configuration without `node`.
    #[must_use]
    pub fn without(mut self, node: NodeId) -> Self {
        self.members.remove(&node);
        self.priorities.remove(&node);
        self
    }

    /// True while a change of voters is in progress (thesis 4.3).
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.outgoing.is_some()
    }

    /// The role of `node`. The new half takes precedence.
    #[must_use]
    pub fn role(&self, node: NodeId) -> Option<Role> {
        let old = || self.outgoing.as_ref().and_then(|o| o.get(&node));
        self.members.get(&node).or_else(old).copied()
    }

    /// True when `node` belongs to either half.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.role(node).is_some()
    }

    /// True when `node` votes in either half.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        let votes = |m: &BTreeMap<NodeId, Role>| m.get(&node).is_some_and(|r| r.votes());
        votes(&self.members) || self.outgoing.as_ref().is_some_and(votes)
    }

    /// True when `node` may lead: it votes and holds data, in either half.
    #[must_use]
    pub fn can_lead(&self, node: NodeId) -> bool {
        let leads = |m: &BTreeMap<NodeId, Role>| m.get(&node) == Some(&Role::Voter);
        leads(&self.members) || self.outgoing.as_ref().is_some_and(leads)
    }

    /// The nodes of both halves, ascending, once each.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> = self.members.keys().copied().collect();
        if let Some(outgoing) = &self.outgoing {
            all.extend(outgoing.keys().filter(|n| !self.members.contains_key(n)));
            all.sort_unstable();
        }
        all
    }

    /// `node`'s priority.
    #[must_use]
    pub fn priority(&self, node: NodeId) -> u8 {
        self.priorities.get(&node).copied().unwrap_or(0)
    }

    /// Validates this configuration.
    ///
    /// # Errors
    /// [`MembershipError`] if it is invalid.
    pub fn check(&self) -> Result<(), MembershipError> {
        check_half(&self.members)?;
        match &self.outgoing {
            Some(outgoing) => check_half(outgoing),
            None => Ok(()),
        }
    }

    /// Validates a change from `current` to this configuration.
    ///
    /// # Errors
    /// [`MembershipError`] if the change is not allowed.
    pub fn check_target(&self, current: &Self) -> Result<(), MembershipError> {
        if self.is_joint() {
            return Err(MembershipError::Joint);
        }
        self.check()?;
        for (node, to) in &self.members {
            let Some(from) = current.role(*node) else { continue };
            if from != *to && (from == Role::Witness || *to == Role::Witness) {
                return Err(MembershipError::RoleChange { node: *node, from, to: *to });
            }
        }
        Ok(())
    }

    /// True when both have the same voters, so that no joint step is needed.
    #[must_use]
    pub fn has_same_voters(&self, other: &Self) -> bool {
        let voters = |m: &Self| -> Vec<(NodeId, Role)> {
            m.members.iter().filter(|(_, r)| r.votes()).map(|(n, r)| (*n, *r)).collect()
        };
        voters(self) == voters(other)
    }

    /// Encodes the payload of a configuration entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(8 + 3 * self.members.len());
        w.u8(if self.epoch == Epoch::ZERO { VERSION } else { VERSION_WITH_EPOCH });
        write_half(&mut w, &self.members);
        w.optional(self.outgoing.as_ref(), write_half);
        w.list(&self.priorities, |(node, priority), w| _ = w.varint(node.0).u8(*priority));
        if self.epoch != Epoch::ZERO {
            w.varint(self.epoch.0);
        }
        Bytes::from(w.finish())
    }

    /// Decodes the output of [`Membership::encode`], without validating the configuration.
    ///
    /// # Errors
    /// [`DecodeError`] for malformed bytes or an unknown version.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes.clone());
        let version = r.u8("membership version")?;
        if version != VERSION && version != VERSION_WITH_EPOCH {
            return Err(unknown("membership version", version));
        }
        let members = read_half(&mut r)?;
        let outgoing = r.optional("membership joint", |r, _| read_half(r))?;
        let mut priorities = BTreeMap::new();
        for _ in 0..r.varint("membership priorities")? {
            let node = NodeId(r.varint("membership node")?);
            priorities.insert(node, r.u8("membership priority")?);
        }
        let epoch = Epoch(if version == VERSION { 0 } else { r.varint("membership epoch")? });
        r.finish("membership")?;
        Ok(Self { members, outgoing, priorities, epoch })
    }
}

fn check_half(members: &BTreeMap<NodeId, Role>) -> Result<(), MembershipError> {
    if members.contains_key(&NodeId(0)) {
        return Err(MembershipError::NodeZero);
    }
    if !members.values().any(|r| *r == Role::Voter) {
        return Err(MembershipError::NoVoter);
    }
    let voters = members.values().filter(|r| r.votes()).count();
    if voters > VOTERS_MAX {
        return Err(MembershipError::TooManyVoters { voters });
    }
    Ok(())
}

fn write_half<'w>(w: &'w mut Writer, members: &BTreeMap<NodeId, Role>) -> &'w mut Writer {
    w.varint(members.len() as u64);
    for (node, role) in members {
        let role = match role {
            Role::Voter => 0,
            Role::Learner => 1,
            Role::Witness => 2,
        };
        w.varint(node.0).u8(role);
    }
    w.u8(QUORUM_MAJORITY)
}

fn read_half(r: &mut Reader) -> Result<BTreeMap<NodeId, Role>, DecodeError> {
    let mut members = BTreeMap::new();
    for _ in 0..r.varint("membership members")? {
        let node = NodeId(r.varint("membership node")?);
        let role = r.one_of("membership role", &[Role::Voter, Role::Learner, Role::Witness])?;
        members.insert(node, role);
    }
    match r.u8("membership quorum")? {
        QUORUM_MAJORITY => Ok(members),
        v => Err(unknown("membership quorum", v)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Membership {
        let mut m = Membership::of_voters([NodeId(1), NodeId(2), NodeId(300)])
            .with(NodeId(4), Role::Learner)
            .with(NodeId(5), Role::Witness);
        m.outgoing = Some(BTreeMap::from([(NodeId(1), Role::Voter)]));
        m.priorities.insert(NodeId(2), 9);
        m
    }

    #[test]
    fn golden_bytes_of_version_1() {
        let simple = Membership::of_voters([NodeId(1), NodeId(2), NodeId(3)]);
        assert_eq!(simple.encode().as_ref(), [1, 3, 1, 0, 2, 0, 3, 0, 0, 0, 0]);
        let golden = [
            1, 5, 1, 0, 2, 0, 4, 1, 5, 2, 0xac, 2, 0, 0, // members, majority
            1, 1, 1, 0, 0, // outgoing: node 1
            1, 2, 9, // priority 9 for node 2
        ];
        assert_eq!(sample().encode().as_ref(), golden);
        assert_eq!(Membership::decode(&Bytes::copy_from_slice(&golden)), Ok(sample()));
    }

    #[test]
    fn golden_bytes_of_version_2() {
        let stamped = Membership { epoch: Epoch(7), ..Membership::of_voters([NodeId(1)]) };
        assert_eq!(stamped.encode().as_ref(), [2, 1, 1, 0, 0, 0, 0, 7]);
        assert_eq!(Membership::decode(&stamped.encode()), Ok(stamped));
    }

    #[test]
    fn broken_bytes_are_refused() {
        let whole = sample().encode();
        for cut in 0..whole.len() {
            assert!(Membership::decode(&whole.slice(..cut)).is_err(), "cut at {cut}");
        }
        assert!(Membership::decode(&Bytes::from_static(&[3, 0, 0, 0, 0, 1])).is_err());
        assert!(Membership::decode(&Bytes::from_static(&[1, 1, 1, 7, 0, 0, 0])).is_err());
        assert!(Membership::decode(&Bytes::from_static(&[1, 1, 1, 0, 1, 0, 0])).is_err());
    }

    #[test]
    fn a_witness_never_turns_into_a_data_holder() {
        let current = sample();
        let target = Membership::of_voters([NodeId(1), NodeId(5)]);
        let err = target.check_target(&current).unwrap_err();
        assert_eq!(
            err.to_string(),
            "membership rejected: node 5 can't turn from Witness into Voter"
        );
        let none = Membership::default().with(NodeId(1), Role::Witness);
        assert_eq!(none.check(), Err(MembershipError::NoVoter));
    }

    #[test]
    fn fuzz_membership() {
        atoll_fuzz::check(|bytes| Membership::decode(&bytes));
    }
}
