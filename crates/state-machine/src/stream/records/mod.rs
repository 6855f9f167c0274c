//! How streams are encoded and stored in the engine.

mod check;
pub(super) mod lookup;
pub(super) mod record;
pub(super) mod stored;
