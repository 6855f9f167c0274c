//! The faults that `atoll dev` imitates.

pub(super) mod isolation;
pub(super) mod pause;
