//! The client library against a fake cluster.

mod backup_series;
mod fake;

mod cancellation;
mod cluster;
mod key_order;
mod locks;
mod regions;
mod runners;
mod steps;
mod transactions;
