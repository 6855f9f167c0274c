//! Each row of the manual's tables of limits has a test, and each test quotes the manual.

use std::path::Path;
use std::process::Command;

use super::sizes::{LARGE, QUICK};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The tests of the limits that have no row in [`sizes`](super::sizes), with the manual's words.
const OTHER_TESTS: &[(&str, &[&str])] = &[
    (
        "team_at_a_limit_is_told_can_go_on_and_hurts_no_other_team",
        &[
            "locks: names and values of the locks of a shard | 64 MiB",
            "streams: including dead-letter streams | 12,000",
            "streams: also those of JetStream | 64 MiB",
            "streams: wait for the messages of a shard",
            "quotas: calls that wait for messages | 32,768",
        ],
    ),
    (
        "team_at_a_limit_that_needs_much_data_hurts_no_other_team",
        &["managing-jobs: 256 MiB for its shard"],
    ),
    (
        "caller_at_a_limit_is_told_can_go_on_and_hurts_no_other_keyspace",
        &[
            "locks: including sessions | 100,000",
            "locks: keys of a lease in a shard | 100,000 keys, 64 MiB",
            "locks: elections of a shard | 200,000",
            "locks: holders and waiters of a shard | 500,000",
            "locks: wait for the locks of a shard",
            "quotas: calls that wait for locks | 32,768",
            "streams: consumers of a stream | 100",
            "streams: workers of a consumer | 1,000",
            "transactions: lock in one shard | 2,048",
            "transactions: in one shard | 10,000, with 64 MiB",
        ],
    ),
    (
        "call_at_a_limit_is_served_and_a_larger_one_is_refused",
        &["jetstream: all streams and buckets | 30,000"],
    ),
    (
        "searches_over_many_subjects_are_refused_at_their_limits",
        &["jetstream: `multi_last` matches | 1,024", "jetstream: of a condition spans | 10,000"],
    ),
    ("message_of_the_announced_size_is_stored", &["jetstream: chunk of an object | 1 MiB"]),
    ("batch_get_reads_many_pages_up_to_its_limit", &["jetstream: a batch get | 64 MiB"]),
    ("generated_lease_id_is_new_and_positive", &["locks: TTL | at least 2 s"]),
    (
        "reason_keeps_the_code_and_the_end_within_the_limit",
        &["managing-jobs: last error has at most 1,024 bytes"],
    ),
    ("refusals_of_names_say_why", &["job-queue: name has 1 to 256 bytes"]),
    (
        "workers_have_a_limited_number_of_jobs_of_one_name",
        &["job-queue: at most 1,000 jobs of one name"],
    ),
    ("waiting_calls_leave_streams_for_other_calls", &["etcd: of a connection | 12,288"]),
    ("huge_revision_ends_no_watch_of_other_keys", &["etcd: changes of one revision"]),
    (
        "a_work_queue_goes_on_after_many_messages_have_used_up_their_deliveries",
        &["jetstream: 50,000 per consumer"],
    ),
    (
        "stalled_subscribers_of_one_user_leave_buffers_to_others",
        &["subjects: buffered messages | 32 MiB", "operations: wait for [subscribers]"],
    ),
    (
        "one_user_leaves_subscriptions_to_others",
        &["subjects: subscriptions of a node | 256 MiB", "operations: | [subscriptions]"],
    ),
    ("largest_keyspace_is_dropped_in_one_transaction", &["scaling: 10,000 shards in a cluster"]),
    (
        "live_views_are_limited_and_released",
        &["quotas: live views of the [console](console.md) | 128"],
    ),
    ("streams_are_limited_in_number_and_time", &["grpc: 64 reflection streams"]),
    (
        "unread_ranges_and_replies_use_up_only_their_own_limits",
        &["operations: | [unread responses]", "operations: | etcd's ranges"],
    ),
    ("stalled_watches_of_history_leave_memory_to_others", &["operations: | events on their way"]),
    (
        "keyspace_that_fills_its_share_leaves_space_for_another",
        &["operations: wait for their streams | 256 MiB"],
    ),
    (
        "consumers_read_more_than_the_memory_for_their_pages",
        &["operations: are read for JetStream's consumers | 64 MiB"],
    ),
    (
        "schedule_records_only_the_first_missing_keyspaces",
        &["backup-schedules: missing keyspaces that the metric names | 256"],
    ),
    (
        "users_roles_and_permissions_are_limited",
        &["security: 10,000 users, 10,000 roles, 1,000 permissions per role"],
    ),
    ("map_tasks_are_limited", &["mapreduce: 10,000 map tasks"]),
    ("each_sorted_run_needs_64_kib_of_the_memory", &["mapreduce: 2,048 sorted runs per 128 MiB"]),
    (
        "size_of_a_job_and_number_of_finished_jobs_are_limited",
        &["mapreduce: input files may have 16 MiB", "mapreduce: keeps 100 finished runs"],
    ),
    (
        "lines_longer_than_a_block_are_whole_and_longer_than_the_limit_refused",
        &["mapreduce: A line may have 16 MiB"],
    ),
    ("log_keeps_its_last_lines", &["mapreduce: the last 200 lines"]),
];

fn rows_of_limits(page: &str) -> impl Iterator<Item = &str> {
    let heads = ["| what | limit |", "| limit | beyond the limit |"];
    let tables = page.split("\n\n").filter(move |it| heads.iter().any(|head| it.starts_with(head)));
    tables.flat_map(|it| it.lines().skip(2))
}

#[test]
fn each_limit_of_the_manual_has_a_test() {
    let sizes = QUICK.iter().chain(LARGE).map(|it| &it.manual);
    let all = sizes.chain(OTHER_TESTS.iter().flat_map(|it| it.1));
    let mut quotes: Vec<_> = all.map(|it| it.split_once(": ").unwrap()).collect();
    let mut rows = Vec::new();
    for file in Path::new(ROOT).join("docs").read_dir().unwrap() {
        let path = file.unwrap().path();
        let Ok(page) = std::fs::read_to_string(&path) else { continue };
        let name = path.file_stem().unwrap();
        let own: Vec<_> = quotes.extract_if(.., |it| name == it.0 && page.contains(it.1)).collect();
        let lacks_test = |row: &&str| !own.iter().any(|it| row.contains(it.1));
        rows.extend(rows_of_limits(&page).filter(lacks_test).map(str::to_owned));
    }
    assert!(quotes.is_empty(), "the manual does not say: {quotes:#?}");
    assert!(rows.is_empty(), "these limits have no test: {rows:#?}");
    for (test, _) in OTHER_TESTS {
        let search = ["-rqF", &format!("fn {test}()"), "crates"];
        let status = Command::new("grep").args(search).current_dir(ROOT).status().unwrap();
        assert!(status.success(), "there is no test {test}");
    }
}
