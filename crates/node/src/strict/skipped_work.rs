//! What the only copy of a shard leaves out because it needs a damaged table (`strict::damage`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{Code, Failure, LogIndex, Time};
use atoll_state_machine::{ApplyBatch, IntentReply, OwnWork, Reply};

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

    pub(super) fn has_command_of(&self, entry: LogIndex) -> bool {
        self.commands.iter().any(|(index, _)| *index == entry)
    }

    pub(super) fn on_refused(&mut self, index: LogIndex) {
        self.refused_in = index;
    }

    /// A refused commit may take effect in a replay. So no transaction is reported as aborted until
    /// the refusal is persisted (DAMAGE-8).
    pub(super) fn withhold_aborts(&self, replies: &mut [Reply], persisted: LogIndex) {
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
