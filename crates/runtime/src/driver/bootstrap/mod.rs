//! How a node becomes a member: as one of the first, or by joining.

pub(super) mod catalog;
pub(super) mod check;
pub(super) mod founding;
pub(super) mod join;
