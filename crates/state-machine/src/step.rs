//! What a command on locks or streams may read and change, besides its own table.

use std::collections::BTreeMap;

use atoll_api::resource::Resource;
use atoll_base::{Code, Failure, Term, Timestamp};
use bytes::Bytes;

use crate::counters::Counters;
use crate::effect::{Effect, StreamEffect};
use crate::keys::Scope;
use crate::lease::LeaseTable;
use crate::limits::MachineLimits;
use crate::overlay::Overlay;
use crate::shares::User;

/// The context of a command: the parts of the batch other than its own table.
pub(crate) struct Step<'s, 'e> {
    pub(crate) scope: &'s Scope,
    pub(crate) limits: &'s MachineLimits,
    pub(crate) leases: &'s LeaseTable,
    /// What prepared transactions hold.
    pub(crate) locked: &'s BTreeMap<Resource, u32>,
    pub(crate) counters: &'s mut Counters,
    pub(crate) overlay: &'s mut Overlay<'e>,
    pub(crate) effects: &'s mut Vec<Effect>,
    /// The term of the entry.
    pub(crate) term: Term,
    /// The time for streams: the stamp of the entry. The rules of format 2 use `log_clock` instead.
    pub(crate) clock: Timestamp,
    /// The earliest that the true time may be. It is before `clock` only after the clocks have
    /// jumped. Messages expire and delays end by this time, so that they never do too early.
    pub(crate) expiry_time: Timestamp,
    /// The latest stamp of any entry.
    pub(crate) log_clock: Timestamp,
    /// Who owns the stream or semaphore that the command makes.
    pub(crate) creator: Option<User>,
}

impl Step<'_, '_> {
    /// Whether a prepared transaction cancels this message, which must then stay where it is.
    pub(crate) fn is_being_cancelled(&self, stream: &Bytes, offset: u64) -> bool {
        !self.locked.is_empty() && self.locked.contains_key(&Resource::Job(stream.clone(), offset))
    }

    /// Has the leader answer the readers that wait for this stream.
    pub(crate) fn note_stream_changed(&mut self, stream: &Bytes) {
        self.effects.push(Effect::Stream(StreamEffect::Changed { stream: stream.clone() }));
    }

    /// Counts work against the budget of the entry (BUDGET-2). Every replica must do that work.
    pub(crate) fn charge(&self, bytes: u64) {
        self.overlay.charge_work(bytes, self.counters.rules);
    }

    /// Refuses a command proposed in a term other than the entry's (LEASE-2).
    pub(crate) fn check_term(&self, term: Term) -> Result<(), Failure> {
        if term == self.term {
            return Ok(());
        }
        atoll_base::cov_mark!("an expiry of an earlier term was refused");
        let text = format!("expiry refused: proposed in term {term}, entry is of {}", self.term);
        Err(Failure::new(Code::PreconditionFailed, text))
    }
}
