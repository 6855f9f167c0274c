//! The encoding of lock commands, guards and replies: see `docs/formats/commands.md`.

use atoll_base::codec;
use atoll_base::codec::{DecodeError, Field, Reader, Writer};

use crate::lock_op::{
    AcquireOp, Busy, Guard, LockHolder, LockOp, LockReply, LockRequestId, Mode, Token, Wait,
};

pub(crate) const ACQUIRE: u8 = 10;
pub(crate) const RAISE_FENCE: u8 = 17;

pub(crate) const REPLY_ACQUIRED: u8 = 18;
pub(crate) const REPLY_DONE: u8 = 21;

codec! { struct LockRequestId { lock, session, request } }
codec! { enum Mode { 0 => Exclusive, 1 => Shared, 2 => Permits(permits) } }
codec! { enum Wait { 0 => No, 1 => For(ms), 2 => Forever } }
codec! { struct AcquireOp { claim, mode, wait, value } }
codec! { enum LockOp {
    ACQUIRE => Acquire(acquire),
    11 => Release { lock, session, token },
    12 => Cancel(claim),
    13 => ExpireWait { lock, place, term },
    14 => EndDelay { lock, number, term },
    15 => SetSemaphore { lock, limit },
    16 => Proclaim { lock, session, token, value },
    RAISE_FENCE => RaiseFence { floor },
} }
codec! { struct Guard { keyspace, lock, token } }
codec! { struct LockHolder { session, token, mode } }
codec! { struct Busy { held, waiting, holders } }
codec! { enum LockReply {
    REPLY_ACQUIRED => Acquired { token },
    19 => Queued { claim },
    20 => Busy(busy),
    REPLY_DONE => Done,
} }

impl Field for Token {
    fn write_field(&self, w: &mut Writer) {
        w.varint(self.0);
    }

    fn read_field(r: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        r.varint(what).map(Self)
    }
}
