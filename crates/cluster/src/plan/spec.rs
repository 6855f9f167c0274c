//! The specification of a new keyspace, and its validation.

use atoll_base::{Code, Failure};
use bytes::Bytes;

use crate::descriptor::{Protocol, ShardOptions};

/// Bytes in a keyspace's name.
pub const NAME_BYTES_MAX: usize = 64;
/// Shards that a keyspace can be created with.
pub const SHARDS_MAX: u32 = 4096;
/// The default shard count of a keyspace partitioned by hash.
const HASHED_SHARDS: u64 = 16;
/// The maximum replicas of a leaderless shard.
const LEADERLESS_REPLICAS_MAX: u32 = 7;
/// Replicas of a primary-backup shard; every write waits for all of them.
const PRIMARY_BACKUP_REPLICAS_MAX: u32 = 5;
/// Bytes in a split key: as many as a key may have.
pub(super) const SPLIT_KEY_BYTES_MAX: usize = 16 << 10;
/// Bytes of all split keys together, so that the plan fits into one log entry.
const SPLIT_KEYS_BYTES_MAX: usize = 1 << 20;

impl Protocol {
    /// The most replicas that a keyspace can have.
    #[doc(hidden)]
    #[must_use]
    pub fn replicas_max(self) -> u32 {
        match self {
            Self::Raft => u32::MAX,
            Self::PrimaryBackup => PRIMARY_BACKUP_REPLICAS_MAX,
            Self::Leaderless => LEADERLESS_REPLICAS_MAX,
        }
    }
}

/// The specification of a new keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceSpec {
    /// 1 to 64 of `a-z 0-9 . _ -`.
    pub name: String,
    /// The replication protocol.
    pub protocol: Protocol,
    /// Copies of each shard, with raft an odd number; `None`: 3. With `None` and fewer than three
    /// nodes the keyspace starts with one on each node, and grows when nodes join.
    pub replicas: Option<u32>,
    /// How many shards, 1 to 4,096; `None`: one more than there are split keys, and 16 where keys
    /// are divided by hash.
    pub shards: Option<u32>,
    /// Where shards begin, ascending; none: they are spaced evenly over the first bytes of keys.
    pub split_keys: Vec<Bytes>,
    /// The options of its shards.
    pub options: ShardOptions,
}

impl KeyspaceSpec {
    /// A keyspace of one shard with the default number of replicas.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            protocol: Protocol::Raft,
            replicas: None,
            shards: None,
            split_keys: Vec::new(),
            options: ShardOptions::default(),
        }
    }

    /// Sets the split keys to all of `keys`, or to every n-th if a new keyspace can't have so many
    /// or so long ones. Then it returns a sentence that names the limits.
    pub fn split_at_most(&mut self, keys: &[Bytes]) -> Option<String> {
        let every = |step: usize| keys.iter().skip(step - 1).step_by(step);
        let mut step = (keys.len() + 1).div_ceil(SHARDS_MAX as usize);
        while every(step).map(Bytes::len).sum::<usize>() > SPLIT_KEYS_BYTES_MAX {
            step += 1;
        }
        self.split_keys = every(step).cloned().collect();
        let (kept, all) = (self.split_keys.len() + 1, keys.len() + 1);
        (kept < all).then(|| {
            format!(
                "{kept} shards instead of {all}: a new keyspace has at most {SHARDS_MAX}, and \
                 {SPLIT_KEYS_BYTES_MAX} bytes of split keys"
            )
        })
    }

    /// The number of replicas in a cluster of `nodes`.
    ///
    /// # Errors
    /// `InvalidArgument` naming both numbers.
    pub(super) fn replicas_on(&self, nodes: usize) -> Result<u32, Failure> {
        let replicas = self.replicas.unwrap_or(match self.protocol {
            _ if nodes >= 3 => 3,
            Protocol::PrimaryBackup => 2,
            _ => 1,
        });
        check_replicas(self.protocol, replicas, nodes).map_err(|why| self.refuse(why))?;
        Ok(replicas)
    }

    /// The replicas to start with in a cluster of `nodes`, and the goal. Atoll's own keyspaces and
    /// those without a number start with fewer if they must.
    pub(super) fn first_replicas_and_goal(&self, nodes: usize) -> Result<(u32, u32), Failure> {
        let may_wait = self.replicas.is_none() || self.name.starts_with("atoll.");
        let goal = self.replicas_on(if may_wait { usize::MAX } else { nodes })?;
        let first = goal.min(nodes as u32).max(1);
        let first = match self.protocol {
            // Two replicas tolerate no more failures than one, but have each write on two disks.
            Protocol::Raft if first == 2 => return Ok((first, goal)),
            Protocol::Raft => first - u32::from(first.is_multiple_of(2)),
            Protocol::PrimaryBackup => first.max(2),
            Protocol::Leaderless => first,
        };
        check_replicas(self.protocol, first, nodes).map_err(|why| self.refuse(why))?;
        Ok((first, goal))
    }

    /// The shards' first keys: the empty key and then the split keys.
    ///
    /// # Errors
    /// `InvalidArgument` naming the invalid value.
    pub(super) fn starts(&self) -> Result<Vec<Bytes>, Failure> {
        if self.protocol.is_hashed() && !self.split_keys.is_empty() {
            return Err(self.refuse(format!(
                "split keys were given, but a keyspace with protocol {} divides keys by hash",
                self.protocol.name()
            )));
        }
        let from_keys = match self.protocol.is_hashed() {
            true => HASHED_SHARDS,
            false => self.split_keys.len() as u64 + 1,
        };
        let shards = self.shards.map_or(from_keys, u64::from);
        if shards == 0 || shards > u64::from(SHARDS_MAX) {
            return Err(
                self.refuse(format!("{shards} shards requested, allowed are 1 to {SHARDS_MAX}"))
            );
        }
        if !self.split_keys.is_empty() && shards != from_keys {
            return Err(self.refuse(format!(
                "{shards} shards requested, {} split keys make {from_keys}",
                self.split_keys.len()
            )));
        }
        self.check_split_keys()?;
        let splits = match self.split_keys.is_empty() {
            true => (1..shards).map(|i| evenly(i, shards)).collect(),
            false => self.split_keys.clone(),
        };
        Ok(std::iter::once(Bytes::new()).chain(splits).collect())
    }

    fn check_split_keys(&self) -> Result<(), Failure> {
        let mut bytes = 0;
        let mut before: &[u8] = b"";
        for key in &self.split_keys {
            if key[..] <= *before {
                return Err(self.refuse(format!(
                    "split keys must ascend: \"{}\" follows \"{}\"",
                    key.escape_ascii(),
                    before.escape_ascii()
                )));
            }
            if key.len() > SPLIT_KEY_BYTES_MAX {
                return Err(self.refuse(format!(
                    "a split key has {} bytes, at most {SPLIT_KEY_BYTES_MAX} are allowed",
                    key.len()
                )));
            }
            bytes += key.len();
            before = key;
        }
        if bytes > SPLIT_KEYS_BYTES_MAX {
            return Err(self.refuse(format!(
                "the split keys have {bytes} bytes, at most {SPLIT_KEYS_BYTES_MAX} are allowed"
            )));
        }
        Ok(())
    }

    pub(super) fn refuse(&self, why: impl std::fmt::Display) -> Failure {
        let name = &self.name;
        Failure::new(Code::InvalidArgument, format!("keyspace {name} cannot be created: {why}"))
    }
}

/// Checks a number of replicas against the protocol and the cluster. The error is the reason.
pub(super) fn check_replicas(
    protocol: Protocol,
    replicas: u32,
    nodes: usize,
) -> Result<(), String> {
    let why = match protocol {
        Protocol::Leaderless if !(1..=LEADERLESS_REPLICAS_MAX).contains(&replicas) => {
            format!("a leaderless keyspace has 1 to {LEADERLESS_REPLICAS_MAX}")
        }
        Protocol::PrimaryBackup if !(2..=PRIMARY_BACKUP_REPLICAS_MAX).contains(&replicas) => {
            format!("a primary-backup keyspace has 2 to {PRIMARY_BACKUP_REPLICAS_MAX}")
        }
        Protocol::Raft if replicas.is_multiple_of(2) => {
            "an odd number is needed: an even one tolerates no more failures than the next lower one"
                .to_owned()
        }
        _ if replicas as usize > nodes => format!("the cluster has {nodes} nodes"),
        _ => return Ok(()),
    };
    Err(format!("{replicas} replicas requested, {why}"))
}

/// The `i`-th of the keys that cut all two-byte beginnings into `n` equal parts, without a trailing
/// zero byte.
fn evenly(i: u64, n: u64) -> Bytes {
    let at = u16::try_from(i * 0x1_0000 / n).expect("i is below n");
    let [high, low] = at.to_be_bytes();
    match low {
        0 => Bytes::from(vec![high]),
        low => Bytes::from(vec![high, low]),
    }
}

/// Checks a keyspace's name.
///
/// # Errors
/// `InvalidArgument` naming the length or the first character that is not allowed.
pub fn validate_name(name: &str) -> Result<(), Failure> {
    let refuse = |why: String| Err(Failure::new(Code::InvalidArgument, why));
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        let len = name.len();
        return refuse(format!(
            "a keyspace's name has 1 to {NAME_BYTES_MAX} characters, this one has {len}"
        ));
    }
    let allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
    if let Some(other) = name.chars().find(|c| !allowed(*c)) {
        return refuse(format!(
            "a keyspace's name consists of a-z 0-9 . _ -, \"{}\" has {other:?}",
            name.escape_debug()
        ));
    }
    Ok(())
}

/// Keyspaces that never split: the catalog and etcd's API need a single revision counter. Internal
/// keyspaces, whose names begin with `atoll.`, don't split either.
const KEPT_WHOLE: [&str; 2] = ["system", "etcd"];

/// Whether the shards of such a keyspace can split and merge.
#[must_use]
pub fn can_split(keyspace: &str, protocol: Protocol) -> bool {
    !protocol.is_hashed() && !KEPT_WHOLE.contains(&keyspace) && !keyspace.starts_with("atoll.")
}
