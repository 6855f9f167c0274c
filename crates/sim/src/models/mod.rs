//! Simulations of one component against a model of the rest. They have no lanes, and each has its
//! own events and faults.

pub mod cache;
pub mod catalog;
mod keys;
pub mod mapreduce;
pub mod quotas;
mod requests;
mod shard;
pub mod subjects;
pub mod transactions;
