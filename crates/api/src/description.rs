//! What the rules about commands need to know about each command.
//!
//! Admission, permissions, full disks, load statistics and the transport read a [`Description`]
//! and do not match on [`Op`](crate::Op). The table in `description/table.rs` describes every
//! command. See `docs/design/adding-a-command.md`.

mod step;
mod table;

use atoll_base::{ClusterFormat, Failure, Feature, LeaseId};
use bytes::Bytes;

use crate::command::{DeleteOp, PutOp, TxnOp};
use crate::expiry::Expiry;
use crate::lock_op::Guard;
use crate::pull_op::Conditional;
use crate::resource::Resource;
use crate::stream_op::NewMessage;
pub use step::{StepDescription, StepTarget};

/// The properties of one command, from [`Op::describe`](crate::Op::describe).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Description<'a> {
    /// The kind of command, as a plural. A leaderless keyspace names it in its refusal.
    pub family: &'static str,
    /// The keys of the command. The shard must hold all of them.
    pub target: Target<'a>,
    /// The right that the caller needs.
    pub right: Right<'a>,
    /// The right that the caller needs on a partitioned stream, if the shard holds a partition.
    pub partition_right: Right<'a>,
    /// The guards, whose locks the caller must also be allowed to write.
    pub guards: &'a [Guard],
    /// The feature that the command belongs to, unless format 1 has it.
    pub feature: Option<Feature>,
    /// The later addition to that feature that the command uses.
    pub extension: Option<Feature>,
    /// Who may propose the command.
    pub proposer: Proposer,
    /// What the command does to the space on disk.
    pub space: Space,
    /// What the command waits for before it is proposed.
    pub waits: Waits,
    /// What the command changes, besides its keys, that a prepared transaction may have locked.
    pub resource: Option<Resource>,
    /// The lease that the command names, outside the steps of a transaction.
    pub lease: Option<LeaseId>,
    /// Whether the target comes to depend on that lease, which needs a right on the lease.
    pub attaches_to_lease: bool,
    /// The expiry time that the command stores.
    pub expiry: Option<Expiry>,
    /// The values that the key of a [`Target::Put`] gets before the value of that put.
    pub earlier_values: &'a [Bytes],
    /// The messages that the command publishes, outside the steps of a transaction.
    pub messages: &'a [NewMessage],
    /// The messages that the command publishes under a condition.
    pub conditional_messages: &'a [Conditional],
    /// Whether the shard refuses those messages unless it removes as much as they add.
    pub only_replaces: bool,
    /// Whether the command creates its stream, whose name no partitioned stream may have.
    pub creates_stream: bool,
    /// Whether the command may add a lock, lease, consumer or worker, which stays in memory.
    pub takes_memory: bool,
    /// Whether the caller relies on the shard's whole range, so that a split or merge must be over.
    pub needs_whole_range: bool,
    /// Whether keyspace `system` admits the command. The records that it writes are still checked.
    pub is_allowed_in_catalog: bool,
    /// Whether the keyspace of jobs admits the command. Its records are still checked too.
    pub is_allowed_in_jobs: bool,
    /// Whether a leaderless keyspace admits the command, as a plain put or delete.
    pub is_allowed_leaderless: bool,
}

/// The keys of a command.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// The shard as a whole. If the command has keys, only the state machine checks them.
    Shard,
    /// The key of a put.
    Put(&'a PutOp),
    /// The key or range of a delete.
    Delete(&'a DeleteOp),
    /// The keys and streams of a transaction within the shard.
    Txn(&'a TxnOp),
    /// The keys and streams of this shard's part of a transaction over several shards.
    Part(&'a TxnOp),
    /// A name that is placed like a key, such as the name of a lock.
    Name(&'a Bytes),
    /// A stream.
    Stream(&'a Bytes),
}

/// The right that a command needs.
#[derive(Clone, Copy, Debug)]
pub enum Right<'a> {
    /// The role `root`.
    Root,
    /// Any permission in the keyspace.
    Member,
    /// The permission to write the target. Each step of a transaction needs its own permission.
    Write,
    /// The permission to read and write the target.
    ReadWrite,
    /// The permissions of the part's steps, and any permission on the key that routes the part.
    Part(&'a Bytes),
    /// The permission to write all that depends on the lease.
    RevokeLease(LeaseId),
    /// The permission to read and write the stream, and `root` if the stream has subjects.
    DeleteStream(&'a Bytes),
}

/// Who may propose a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proposer {
    /// Any client with the right.
    Client,
    /// Only the shard's leader. The text continues "only a shard's leader" in the refusal.
    Leader(&'static str),
}

/// What a command does to the space on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Space {
    /// The command may add data, so a shard with full disks refuses it.
    Grows,
    /// The command frees space or lets others free it, so a shard with full disks admits it.
    Frees,
    /// As `Frees`, but values move into the history, which the leader must then drop.
    DeletesKeys,
}

/// What a command waits for before it is proposed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Waits {
    /// The command never waits.
    Never,
    /// The command waits while a snapshot delays writes.
    ForDelay,
    /// The command also waits for the locks of prepared transactions.
    ForDelayAndLocks,
}

impl Description<'_> {
    /// Returns the oldest cluster format that has the command.
    #[must_use]
    pub fn format(&self) -> ClusterFormat {
        self.features().map(Feature::format).max().unwrap_or(ClusterFormat::FIRST)
    }

    /// Whether a client sends the command in the log's encoding. Only the commands of formats 1
    /// to 3 have protobuf messages.
    #[must_use]
    pub fn is_sent_encoded(&self) -> bool {
        self.format().has(Feature::EncodedCommands)
    }

    /// Checks that a cluster of this format may write the command.
    ///
    /// # Errors
    /// `PreconditionFailed`, naming the first feature that the format lacks.
    pub fn check_format(&self, format: ClusterFormat) -> Result<(), Failure> {
        self.features().try_for_each(|feature| format.require_feature(feature))
    }

    fn features(&self) -> impl Iterator<Item = Feature> {
        self.feature.into_iter().chain(self.extension)
    }
}
