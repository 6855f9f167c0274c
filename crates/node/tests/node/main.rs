//! Nodes whose lanes run in one thread, on simulated disks.

mod lanes;

mod bootstrap;
mod catch_up;
mod cluster;
mod damage;
mod flow_control;
mod history;
mod installing;
mod key_queues;
mod large_entries;
mod leaderless;
mod leases;
mod limits;
mod lost_engine;
mod members;
mod one_client;
mod primary_backup;
mod refused_repeats;
mod schedules;
mod scrub;
mod sessions;
mod split;
mod stale;
mod storm;
mod stream_counts;
mod stream_views;
mod turn_budgets;
mod undecodable;
mod witness;
