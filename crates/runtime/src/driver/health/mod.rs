//! The node's clocks, and the checks that it makes of itself.

pub(super) mod checks;
pub(super) mod clock;
pub(super) mod monitor;
