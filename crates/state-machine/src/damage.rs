//! How commands treat a value that can't be read.
//!
//! A placeholder (`atoll_storage::engine::is_placeholder`) is part of the replicated state. It has the
//! header and the length of the lost value, so every command that does not need the value has its
//! usual result. A command that needs it is refused before it has changed anything.
//!
//! - **DAMAGE-6** A damaged value becomes a placeholder only where no other replica has the shard's
//!   state. Elsewhere it is an error, and the entry is not applied.
//! - **DAMAGE-8** A refusal because of damage is sent only after the engine has persisted it. So no
//!   client knows of a refusal in an entry that is replayed, and its writes may take effect.
//! - **DAMAGE-9** A replayed write may have been acknowledged, so a failed read never makes it a
//!   refusal. It takes effect, or its shard stops.

use std::collections::BTreeSet;

use atoll_api::{Command, CommandId, Op, Reply};
use atoll_base::{Code, Failure, Happened, LogIndex, Retry};
use atoll_storage::engine::DamagedValue;
use atoll_storage::{EngineError, Tree};
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::keys::{history_key, parse_history_key};
use crate::kv::{Found, LostPrevious};
use crate::own_work::OwnWork;
use crate::session::Admission;
use crate::state_machine::StateMachine;
use crate::stream::parse_message_key;

/// What a watch or a leaderless delete does with a damaged value that it could go on without.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnDamage {
    /// It goes on, because the value is lost.
    Skip,
    /// It returns the engine's error, because another replica has the value.
    Fail,
}

impl StateMachine {
    /// Where a replica that is ahead or behind may have this version of a key: a write moves the
    /// same bytes into the history.
    #[must_use]
    pub fn other_place_of(value: &DamagedValue) -> Option<(Tree, Bytes)> {
        match value.tree {
            Tree::Current(keyspace) => {
                let revision = Found::decode(value.placeholder()).ok()??.record.mod_revision;
                Some((Tree::History(keyspace), history_key(&value.key, revision).into()))
            }
            Tree::History(keyspace) => {
                Some((Tree::Current(keyspace), parse_history_key(&value.key)?.0))
            }
            Tree::Messages(_) | Tree::Meta => None,
        }
    }

    /// Tells an operator what a shard stores under this key of the engine.
    #[must_use]
    pub fn name_of_record(tree: Tree, engine_key: &Bytes) -> String {
        let name = match tree {
            Tree::Current(_) => Some(format!("key \"{}\"", engine_key.escape_ascii())),
            Tree::History(_) => parse_history_key(engine_key).map(|(key, revision)| {
                format!("the earlier version {revision} of key \"{}\"", key.escape_ascii())
            }),
            Tree::Messages(_) => parse_message_key(engine_key).map(|(stream, offset)| {
                format!("message {offset} of stream \"{}\"", stream.escape_ascii())
            }),
            Tree::Meta => None,
        };
        name.unwrap_or_else(|| format!("the internal record \"{}\"", engine_key.escape_ascii()))
    }
}

impl ApplyBatch<'_> {
    /// Treats damaged values as lost. Only for a replica that no other one has to equal (DAMAGE-6).
    pub fn give_up_damaged_values(&mut self) {
        self.kv.overlay.gives_up_damaged_values = true;
    }

    /// Refuses these commands, which have met a damaged table in an earlier batch. Each is given by
    /// its entry and its place in that entry. Only for a replica that no other one has to equal.
    pub fn give_up_commands(&mut self, commands: &BTreeSet<(LogIndex, usize)>) {
        self.unreadable.clone_from(commands);
    }

    /// Skips this work from the entry `from` on. Only for a replica that no other one has to equal.
    pub fn skip_work(&mut self, work: OwnWork, from: LogIndex) {
        self.kv.own_work.skipped_from.insert(work, from);
    }

    /// Drops a batch after an error. Returns the work that has failed, if it could be skipped.
    #[must_use]
    pub fn into_failed_work(self) -> Option<OwnWork> {
        self.kv.own_work.failed
    }

    /// Makes it an error, and no refusal, if a command of this entry needs a value that can't be
    /// read. For an entry that may have been acknowledged (DAMAGE-9).
    pub fn forbid_refusals(&mut self, index: LogIndex) {
        self.unrefusable = Some(index);
    }

    /// As [`Self::forbid_refusals`], and lets the writes take effect without their previous values.
    /// Only for an entry that no other replica applies.
    pub fn mark_replayed(&mut self, index: LogIndex) {
        self.forbid_refusals(index);
        self.replayed = Some(index);
    }

    /// A stored placeholder still causes a refusal, since no later read could bring its value back.
    pub(crate) fn execute_unrefusable(
        &mut self,
        op: Op,
        id: Option<CommandId>,
    ) -> Result<Reply, MachineError> {
        self.kv.overlay.given_up.set(None);
        let reply = match self.replayed == Some(self.applied().next()) {
            true => self.replay(op, id)?,
            false => self.dispatch(op, id)?,
        };
        if let Reply::Failed(Failure { code: Code::Damaged, happened: Happened::No, .. }) = reply
            && let Some(value) = self.kv.overlay.given_up.take()
        {
            let source = EngineError::DamagedValue(value);
            return Err(MachineError::Engine { shard: self.kv.scope.shard, source });
        }
        Ok(reply)
    }

    /// A retry must not get a reply without the previous value: it would say that there was none.
    fn replay(&mut self, op: Op, id: Option<CommandId>) -> Result<Reply, MachineError> {
        self.kv.lost_previous.set(LostPrevious::MayOmit);
        let reply = self.dispatch(op, id)?;
        let has_omitted = self.kv.lost_previous.take() == LostPrevious::HasOmitted;
        if !has_omitted || matches!(reply, Reply::Failed(_)) {
            return Ok(reply);
        }
        let text = "the write took effect, but the previous value is damaged";
        let failure = Failure::new(Code::Damaged, text).with_happened(Happened::Yes);
        Ok(Reply::Failed(failure.with_retry(Retry::Never)))
    }

    /// The session keeps the refusal, so that a retry takes no effect either (SESSION-1).
    pub(crate) fn refuse_unreadable(&mut self, command: Command) -> Reply {
        let text = format!(
            "write refused: it needs a damaged table of shard {}; save what can be read, then drop \
             and restore the keyspace",
            self.kv.scope.shard
        );
        let failure = Failure::new(Code::Damaged, text).with_retry(Retry::Never);
        let Some(id) = command.id else { return Reply::Failed(failure) };
        match self.load_session(id.client, usize::MAX) {
            // It may be the retry of a command that was applied.
            Err(_) => return Reply::Failed(failure.with_happened(Happened::Maybe)),
            Ok(Some(refusal)) => return refusal,
            Ok(None) => {}
        }
        let refusal = Reply::Failed(failure);
        match self.admit(&id) {
            Admission::Known(reply) => command.op.reply_to_retry(reply),
            Admission::New => {
                self.keep_reply(&id, &refusal);
                refusal
            }
        }
    }
}
