//! Operations: commands that take several steps, such as adding a node or merging two shards.
//!
//! ```text
//!   command ─> submit ─> record in the catalog ─┬─> OperationPlanner::next ─> requests, or
//!                        responses of replicas ─┘                             one transaction
//! ```
//!
//! A command records its `Goal` and follows the record. The node that leads shard 1 runs one
//! [`OperationPlanner`] for each `unfinished` operation.
//!
//! - OPERATION-1 A step and the new state of the record are one transaction. A planner holds only
//!   timers, so a new one continues the operation, and two cannot overwrite each other.
//! - OPERATION-2 The transaction that ends an operation releases its node. Shards are kept from the
//!   balancer by the record, not by pins.

mod action;
mod members;
mod pass;
mod planner;
mod quorum;
mod resize;

pub use action::ActionStep;
pub use pass::{Query, Request, Response};
pub use planner::{OperationPlanner, Step};
