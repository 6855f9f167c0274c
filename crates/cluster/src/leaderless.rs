//! Requests to a shard of a leaderless keyspace.

use std::fmt::{self, Display};
use std::str::FromStr;

use atoll_api::refusal::Refusal;
use atoll_api::{
    Expiries, Expiry, KeyEnd, ListPage, ListQuery, RangePage, RangeQuery, Version, Write,
};
use atoll_base::{Code, Failure, NodeId, Timestamp, VersionVector};
use bytes::Bytes;

/// How many replicas a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Copies {
    /// The replica that receives it.
    One,
    /// A majority, as [`Self::Quorum`]. If the replica can't work with a majority, as in a partition,
    /// all replicas that it can work with. The response says which it was.
    #[default]
    Auto,
    /// A majority. Such a read sees every such write that was acknowledged before it began.
    Quorum,
    /// All of them.
    All,
}

/// One request to a shard of a leaderless keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderlessRequest {
    /// The operation.
    pub op: LeaderlessOp,
    /// How many replicas to wait for.
    pub copies: Copies,
    /// The replica must have these updates first: what the caller's session has seen.
    pub after: VersionVector,
}

/// The operations of a leaderless shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderlessOp {
    /// Writes that are applied together.
    Write(Vec<Write>),
    /// All versions of a key.
    Versions {
        /// The key.
        key: Bytes,
    },
    /// One page of a range: of each key the version with the largest stamp.
    Range(RangeQuery),
    /// One page of counters.
    Counters(ListQuery),
    /// One page of the elements of sets.
    Elements(ListQuery),
    /// Puts whose versions expire.
    ExpiringWrite(Vec<Write>, Expiry),
    /// As `Versions`, with expiry times. If there is none, the result may be `Versions`.
    ExpiringVersions {
        /// The key.
        key: Bytes,
    },
    /// As `ExpiringVersions`, but all values except one are left empty. Builds before 0.5.0 return
    /// all of them.
    VersionValue {
        /// The key.
        key: Bytes,
        /// The position of the version whose value is returned.
        position: u32,
    },
    /// As `Range`, with expiry times. If there is none, the result may be `Range`.
    ExpiringRange(RangeQuery),
    /// An operation whose [`Copies`] count only these voters, which are those of one region. Since
    /// format 3.
    Among(Vec<NodeId>, Box<LeaderlessOp>),
}

/// The response to a [`LeaderlessRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderlessResponse {
    /// The result of the operation.
    pub result: LeaderlessResult,
    /// The updates that were read, or the one that was written.
    pub seen: VersionVector,
    /// Whether a majority of all replicas took part, so that the request has the guarantees of
    /// [`Copies::Quorum`].
    pub has_quorum: bool,
    /// The first key of a page that also has another value than the one in the page.
    pub conflict: Option<Bytes>,
}

/// The result of a [`LeaderlessOp`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderlessResult {
    /// The writes are durable and applied.
    Written {
        /// Keys and elements that lost a version by them.
        replaced: u64,
        /// Replicas that are known to have the writes.
        copies: u32,
        /// All replicas of the shard.
        replicas: u32,
    },
    /// The key's versions, the one with the largest stamp first.
    Versions(Vec<Version>),
    /// One page of values.
    Range(RangePage),
    /// One page of counters.
    Counters(ListPage<i128>),
    /// One page of elements.
    Elements(ListPage<Bytes>),
    /// The key's versions and their expiry times.
    ExpiringVersions(Vec<(Version, Option<Timestamp>)>),
    /// One page of values and their expiry times.
    ExpiringRange(RangePage, Expiries),
}

impl Copies {
    /// The count that it waits for in a shard with this many replicas, while all of them work.
    #[must_use]
    pub fn of(self, replicas: usize) -> usize {
        match self {
            Self::One => 1,
            Self::Auto | Self::Quorum => replicas / 2 + 1,
            Self::All => replicas,
        }
    }
}

impl Display for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::One => "one",
            Self::Auto => "auto",
            Self::Quorum => "quorum",
            Self::All => "all",
        })
    }
}

impl FromStr for Copies {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::One, Self::Auto, Self::Quorum, Self::All].into_iter();
        all.find(|copies| copies.to_string() == name).ok_or("expected auto, one, quorum or all")
    }
}

impl LeaderlessOp {
    /// Whether it changes data.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self.plain(), Self::Write(_) | Self::ExpiringWrite(..))
    }

    /// The operation without [`Self::Among`].
    #[must_use]
    pub fn plain(&self) -> &Self {
        if let Self::Among(_, op) = self { op.plain() } else { self }
    }

    /// When the versions that it writes expire.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        if let Self::ExpiringWrite(_, expiry) = self.plain() { Some(*expiry) } else { None }
    }

    /// Whether it may be sent again after an unknown outcome. An addition would count twice.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        let is_add = |write: &Write| matches!(write, Write::Add { .. });
        !matches!(self.plain(), Self::Write(writes) if writes.iter().any(is_add))
    }

    /// The ranges of keys that it reads or writes.
    #[must_use]
    pub fn ranges(&self) -> Vec<(Bytes, KeyEnd)> {
        match self {
            Self::Among(_, op) => op.ranges(),
            Self::Write(writes) | Self::ExpiringWrite(writes, _) => {
                writes.iter().map(|w| (w.key().clone(), w.end())).collect()
            }
            Self::Versions { key }
            | Self::ExpiringVersions { key }
            | Self::VersionValue { key, .. } => vec![(key.clone(), KeyEnd::Single)],
            Self::Range(RangeQuery { start, end, .. })
            | Self::ExpiringRange(RangeQuery { start, end, .. })
            | Self::Counters(ListQuery { start, end, .. })
            | Self::Elements(ListQuery { start, end, .. }) => vec![(start.clone(), end.clone())],
        }
    }
}

impl LeaderlessResult {
    /// The approximate encoded size in bytes.
    #[must_use]
    pub fn cost(&self) -> usize {
        let items: usize = match self {
            Self::Written { .. } => 0,
            Self::Versions(versions) => versions.iter().map(|v| v.value.len() + 64).sum(),
            Self::ExpiringVersions(all) => all.iter().map(|(v, _)| v.value.len() + 64).sum(),
            Self::Range(page) | Self::ExpiringRange(page, _) => {
                page.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 64).sum()
            }
            Self::Counters(page) => page.items.iter().map(|(key, _)| key.len() + 64).sum(),
            Self::Elements(page) => page.items.iter().map(|(k, e)| k.len() + e.len() + 16).sum(),
        };
        items + 128
    }
}

/// The error for a leaderless operation on a strict keyspace.
#[must_use]
pub fn only_leaderless(holder: impl Display) -> Failure {
    let text = format!(
        "{holder} is strict: copies, sessions, versions, counters and sets need a keyspace created \
         with --protocol leaderless"
    );
    Failure::new(Code::Unsupported, text)
}

/// The error for a feature that leaderless keyspaces lack. `holder` names the keyspace or shard.
#[must_use]
pub fn unsupported(holder: impl Display, what: &str) -> Failure {
    Refusal::Leaderless { lack: &format!("{holder} is leaderless: it has no {what}") }.into()
}
