//! Simulated clients: they send requests, retry under the same command id and record the responses.
//!
//! A client runs one of the [`jobs`] in each of its [`request_slots`]. [`retrying_call`] retries a
//! request, and [`record`] collects the results. The other workloads are [`watcher`], [`holder`]
//! (locks), [`importer`], [`appender`], [`trader`] (cross-shard transactions), [`reserver`],
//! [`worker`] (streams), [`puller`] (pull consumers), [`control_user`] (limits and schedules),
//! [`time_user`] (TTLs, delays and the past), [`one_shots`] (a client id for each command) and
//! [`leaderless_user`]. The [`operator`] asks for changes of the cluster, and the [`controller`] carries them out.
//! The [`prober`] finds out whether a shard serves.
//!
//! The optional parts of a run add [`ticket_user`] (outcomes of transactions), [`scrubber`],
//! [`guarded_writer`] and [`long_deleter`], and these workloads of a [`sequential`] client:
//! [`semaphore_user`], [`redriver`] (dead letters), [`remover`] and [`pull_user`] (JetStream),
//! [`named_job_user`] and [`share_user`].

pub(crate) mod account_group;
mod account_lists;
pub(crate) mod agent;
pub(crate) mod appender;
pub(crate) mod bootstrap;
pub(crate) mod contenders;
mod context;
pub(crate) mod control_user;
pub(crate) mod controller;
mod goals;
pub(crate) mod guarded_writer;
pub(crate) mod holder;
pub(crate) mod importer;
#[cfg(any(test, feature = "injected-bugs"))]
pub(crate) mod inbox;
pub(crate) mod jobs;
mod key_user;
pub(crate) mod leaderless_user;
pub(crate) mod load;
pub(crate) mod long_deleter;
pub(crate) mod named_job_user;
pub(crate) mod one_shots;
pub(crate) mod operator;
mod pages;
mod past_reader;
pub(crate) mod prober;
pub(crate) mod pull_user;
pub(crate) mod puller;
pub(crate) mod range_user;
pub(crate) mod range_watcher;
pub(crate) mod record;
pub(crate) mod recreator;
pub(crate) mod redriver;
pub(crate) mod remover;
pub(crate) mod request_slots;
pub(crate) mod reserver;
pub(crate) mod retrying_call;
pub(crate) mod scrubber;
pub(crate) mod semaphore_user;
pub(crate) mod sequential;
pub(crate) mod share_user;
pub(crate) mod ticket_user;
pub(crate) mod time_user;
pub(crate) mod trader;
mod watch_stream;
pub(crate) mod watcher;
pub(crate) mod worker;

pub(crate) use context::ClientContext;
pub(crate) use key_user::Client;
