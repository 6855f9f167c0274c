//! The state machine of a shard, driven by commands.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod support;

mod budgets;
mod change_records;
mod damage;
mod expiry;
mod golden;
mod increments;
mod intents;
mod kv;
mod leases;
mod load;
mod marks;
mod merge;
mod message_ids;
mod old_revisions;
mod old_rules;
mod past;
mod places;
mod pull;
mod put_series;
mod replicas;
mod retention;
mod segments;
mod session_archive;
mod sessions;
mod shares;
mod split;
mod stream_delays;
mod stream_format_2;
mod stream_golden;
mod stream_stalls;
mod streams;
mod tickets;
mod watch;
mod worker_reports;
mod wrong_clocks;
