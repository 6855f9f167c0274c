//! The guard or step for which a command was refused.
//!
//! A place has a meaning only for one command, so it travels beside the [`Failure`]. The coordinator of
//! a transaction converts a place in one shard's part to that in the whole transaction.

use atoll_base::{Code, Failure};

use crate::{Reply, TxnOp, TxnStep};

/// A guard or step of a command, counted from 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// A guard.
    Guard(usize),
    /// A step, in the order of [`TxnOp::find_step`].
    Step(usize),
}

/// A failure with its place, if it has one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refused(pub Failure, pub Option<Place>);

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self(failure, None)
    }
}

impl Place {
    /// Returns the number that is stored and sent.
    pub fn encode(self) -> u64 {
        match self {
            Self::Step(number) => 2 * number as u64,
            Self::Guard(number) => 2 * number as u64 + 1,
        }
    }

    /// Reverses [`Self::encode`].
    pub fn decode(encoded: u64) -> Self {
        let number = (encoded / 2) as usize;
        if encoded.is_multiple_of(2) { Self::Step(number) } else { Self::Guard(number) }
    }
}

impl TxnOp {
    /// Returns the place of the first step of which `holds` is true.
    pub fn place_of(&self, holds: impl Fn(&TxnStep) -> bool) -> Option<Place> {
        let mut numbers = 0..;
        self.find_step(&mut |step| numbers.next().filter(|_| holds(step))).map(Place::Step)
    }
}

impl Reply {
    /// Gives a refusal its place. Moved keys and damage are no fault of the command, and get none.
    #[must_use]
    pub fn at(self, place: Option<Place>) -> Self {
        let has_place = |code| !matches!(code, Code::StaleEpoch | Code::Damaged);
        match (self, place) {
            (Self::Failed(it), Some(place)) if has_place(it.code) => Self::FailedAt(it, place),
            (reply, _) => reply,
        }
    }

    /// Reverses [`Self::at`].
    #[must_use]
    pub fn without_place(self) -> Self {
        if let Self::FailedAt(failure, _) = self { Self::Failed(failure) } else { self }
    }
}
