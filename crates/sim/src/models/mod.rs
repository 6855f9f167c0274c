//! Simulations of one component against a model of the rest. They have no lanes, and each has its
//! own events and faults.

pub mod cache;
pub mod catalog;
pub mod jobs;
mod keys;
pub mod quotas;
mod requests;
mod shard;
pub mod subjects;
pub mod transactions;
