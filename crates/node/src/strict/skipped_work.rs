//! What the only copy of a shard leaves out because it needs a damaged table (`strict::damage`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{IntentReply, Reply};
use atoll_base::{Code, Entry, Failure, Happened, LogIndex, ShardId, Term, Time};
use atoll_state_machine::{ApplyBatch, OwnWork};

use crate::turn::TurnContext;

/// How soon a shard tries its own work again. Each failure costs opening its state machine.
pub(super) const OWN_WORK_PAUSE: Duration = Duration::from_secs(10);

/// It is not stored: after a restart the replica meets the damage again.
#[derive(Default)]
pub(super) struct SkippedWork {
    /// The commands to refuse, by their entries and their places in those.
    commands: BTreeSet<(LogIndex, usize)>,
    pauses: BTreeMap<OwnWork, Pause>,
    /// The last entry in which a command was refused because of damage.
    refused_in: LogIndex,
    /// The error of the next entry, if that can be neither applied nor left out.
    pub(super) stopped_by: Option<String>,
}

struct Pause {
    /// Earlier entries of a dropped batch have sent their replies, so they must do the same again.
    from: LogIndex,
    until: Time,
}

impl SkippedWork {
    pub(super) fn refuse(&mut self, index: LogIndex, place: usize) {
        self.commands.insert((index, place));
    }

    pub(super) fn pause(&mut self, work: OwnWork, from: LogIndex, now: Time) {
        let until = now.after(OWN_WORK_PAUSE);
        let pause = self.pauses.entry(work).or_insert(Pause { from, until });
        *pause = Pause { from: pause.from.min(from), until };
    }

    /// Until when the leader proposes no entry for this work.
    pub(super) fn paused_until(&self, work: OwnWork, now: Time) -> Option<Time> {
        self.pauses.get(&work).map(|it| it.until).filter(|until| now < *until)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty() && self.pauses.is_empty()
    }

    /// Looks at the replies of an entry. Returns whether a command was refused because of damage.
    pub(super) fn on_replies(
        &mut self,
        shard: ShardId,
        entry: &Entry,
        replies: &mut [Reply],
        (term, persisted): (Term, LogIndex),
        turn: &mut TurnContext,
    ) -> bool {
        let has_refused = note_refusals(shard, entry, replies, term, turn)
            || self.commands.iter().any(|(index, _)| *index == entry.index);
        if has_refused {
            self.refused_in = entry.index;
        }
        self.withhold_aborts(replies, persisted);
        has_refused
    }

    /// A refused commit may take effect in a replay. So no transaction is reported as aborted until
    /// the refusal is persisted (DAMAGE-8).
    fn withhold_aborts(&self, replies: &mut [Reply], persisted: LogIndex) {
        if self.refused_in <= persisted {
            return;
        }
        for reply in replies {
            if matches!(reply, Reply::Intent(IntentReply::Outcome(None))) {
                let text = "the outcome of the transaction is not durable yet";
                *reply = Reply::Failed(Failure::new(Code::Overloaded, text));
            }
        }
    }

    pub(super) fn leave_out_of(&self, batch: &mut ApplyBatch<'_>) {
        batch.give_up_commands(&self.commands);
        for (work, pause) in &self.pauses {
            batch.skip_work(*work, pause.from);
        }
    }

    /// A pause ends only here, so that a dropped batch is repeated with the same pauses.
    pub(super) fn on_applied(&mut self, applied: LogIndex, now: Time) {
        self.stopped_by = None;
        self.commands.retain(|(index, _)| *index > applied);
        self.pauses.retain(|_, it| now < it.until);
    }
}

/// Whether a command was refused because of damage.
pub(crate) fn is_refusal(failure: &Failure) -> bool {
    failure.code == Code::Damaged && failure.happened == Happened::No
}

/// Returns whether a command of `entry` was refused because of damage. That depends on the disk, so
/// the entry should not be applied again after a restart.
fn note_refusals(
    shard: ShardId,
    entry: &Entry,
    replies: &[Reply],
    term: Term,
    turn: &mut TurnContext,
) -> bool {
    if !replies.iter().any(|it| matches!(it, Reply::Failed(failure) if is_refusal(failure))) {
        return false;
    }
    turn.wants_persist = true;
    if entry.term < term {
        tracing::error!(
            shard = shard.0,
            index = entry.index.0,
            "a write from before the restart needs damaged data, and has no effect; it may \
             have been acknowledged"
        );
    }
    true
}
