//! The planners that change a cluster. The node that leads shard 1 runs them.
//!
//! - [`balance`]: which replicas move, and which shards split or merge.
//! - [`operation`]: commands that take several steps, such as adding a node.
//!
//! Both are pure: they read the catalog and the reports of nodes, and return the next steps.

pub mod balance;
pub mod operation;
