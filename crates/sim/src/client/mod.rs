//! Simulated clients: they send requests, retry under the same command id and record the responses.
//!
//! A client runs one of the [`jobs`] in each of its [`request_slots`]. [`retrying_call`] retries a
//! request, and [`record`] collects the results. The other workloads are [`watcher`], [`holder`]
//! (locks), [`importer`], [`appender`], [`trader`] (cross-shard transactions), [`worker`] (streams)
//! and [`operator`].

pub(crate) mod account_group;
mod account_lists;
pub(crate) mod agent;
pub(crate) mod appender;
mod balancing;
mod bootstrap;
mod context;
pub(crate) mod holder;
pub(crate) mod importer;
pub(crate) mod jobs;
mod key_user;
pub(crate) mod operator;
pub(crate) mod range_user;
pub(crate) mod range_watcher;
pub(crate) mod record;
pub(crate) mod request_slots;
mod reshaping;
pub(crate) mod retrying_call;
mod scripted;
pub(crate) mod trader;
pub(crate) mod watcher;
pub(crate) mod worker;

pub(crate) use context::ClientContext;
pub(crate) use key_user::Client;
