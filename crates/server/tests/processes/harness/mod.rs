//! The test harness: processes, clusters, waits, and a checked workload.

mod cluster;
mod dev_cluster;
mod host_faults;
mod http;
mod load;
mod ports;
mod process;
mod process_group;
mod seaweed;
mod second_run;
mod wait;

pub(crate) use cluster::{Cluster, done, leader, replicas};
pub(crate) use dev_cluster::DevCluster;
pub(crate) use host_faults::HostFaults;
pub(crate) use http::{http_json, post_json};
pub(crate) use load::Load;
pub(crate) use ports::Ports;
pub(crate) use process::{BINARY, Process, Signal, command, http_get, resident_bytes};
pub(crate) use process_group::ProcessGroup;
pub(crate) use seaweed::Seaweed;
pub(crate) use second_run::{is_second_run, run_again};
pub(crate) use wait::{eventually, within};

/// The size of a test: `quick` by default, `full` when `ATOLL_TEST_FULL` is 1.
pub(crate) fn sized<T>(quick: T, full: T) -> T {
    if std::env::var("ATOLL_TEST_FULL").is_ok_and(|v| v == "1") { full } else { quick }
}

/// Reports a check that this host can't run. In CI and in the full form that is a failure.
pub(crate) fn not_checked(why: &str) {
    assert!(sized(std::env::var_os("CI").is_none(), false), "NOT CHECKED: {why}");
    eprintln!("NOT CHECKED: {why}");
}

/// Replaces the id of the stream in each position and job id with `ID`.
pub(crate) fn without_stream_ids(text: &str) -> String {
    let mut parts = text.split('@');
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_at_checked(16) {
            Some((id, rest)) if id.bytes().all(|it| it.is_ascii_hexdigit()) => {
                result.extend(["@ID", rest])
            }
            _ => result.extend(["@", part]),
        }
    }
    result
}
