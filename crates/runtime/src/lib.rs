//! A running node: the threads and tasks around the pure `atoll_node`. It serves no client itself.
//!
//! A module imports only those below it.
//!
//! | module | what it is |
//! |---|---|
//! | [`mapreduce`] | runs the tasks of MapReduce jobs |
//! | [`driver`] | the threads of the lanes and the log, the data folder, links to peers |
//! | [`diagnostics`] | records of requests, clients and events, for operators |
//! | [`shares`] | the budgets for memory, watches and waiting calls, which users share |
//! | [`config`] | settings |

pub mod backoff;
pub mod config;
pub mod diagnostics;
pub mod driver;
pub mod fnv;
pub mod jetstream_code;
pub mod mapreduce;
pub mod mutex;
pub mod restart;
pub mod shares;
pub mod spawn;
