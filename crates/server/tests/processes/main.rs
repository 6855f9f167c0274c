//! Tests over real `atoll serve` processes: real sockets, files, signals.
//!
//! They cover what the simulator replaces: threads, fsync, sockets, startup, shutdown and flags.
//! Each test uses its own processes, folders and free loopback ports, waits for conditions with
//! deadlines, and stops its processes.
//!
//! `cargo x long` runs them, five at a time, so no test may depend on the speed of its nodes.
//!
//! The quick form of every test runs by default. To run the heavy ones at full size:
//! `ATOLL_TEST_FULL=1 cargo test --release -p atoll-server --test processes`.

mod harness;

mod age;
mod auth;
mod backup;
mod backup_schedules;
mod balance;
mod batched_calls;
mod busy_backups;
mod cache;
mod catalog_writes;
mod catch_up;
mod cli;
mod clients;
mod combinations;
mod console;
mod coordination;
mod copies;
mod damage;
mod dead_member;
mod defaults;
mod deployment;
mod dev;
mod diagnostics;
mod disk_full;
mod distances;
mod doctor;
mod etcd;
mod expiry;
mod faults;
mod founding;
mod from_data;
mod grpc_fields;
mod grpc_snapshots;
mod grpc_unary;
mod guards;
mod guide;
mod hostile;
mod import;
mod import_batches;
mod interrupted;
mod jetstream;
mod job_queue;
mod languages;
mod leaderless;
mod lease_copies;
mod limits;
mod locks;
mod long_commands;
mod mapreduce;
mod mapreduce_keyspaces;
mod members;
mod memory_shares;
mod merge;
mod metrics;
mod near;
mod operations;
mod options;
mod overload;
mod packaging;
mod partitions;
mod passing_conditions;
mod past;
mod placement;
mod primary_backup;
mod production_manual;
mod pull_consumers;
mod queued_jobs;
mod quiet;
mod quotas;
mod readiness;
mod replacement;
mod restarts;
mod s3;
mod scan;
mod scan_moment;
mod serving;
mod single_shard;
mod split;
mod start;
mod stored_ids;
mod streams;
mod subjects;
mod text_files;
mod tls;
mod torture;
mod tours;
mod transactions;
mod upgrade;
mod usage;
mod witness;
mod workers;
