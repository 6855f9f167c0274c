//! Choices, plans and the bytes of records. `atoll_sim::mapreduce` runs them under faults.

use atoll_api::TxnStep;
use atoll_base::{NodeId, Revision, Time};
use atoll_job::{InputFile, Job, PartSummary, ShardRange, Split, SplitRange};
use bytes::Bytes;

use super::*;

const JOB: MapReduceId = MapReduceId(1);

fn put(jobs: &mut MapReduceView, key: &str, value: &Bytes) {
    jobs.put(key.as_bytes(), value, Revision(1), Time::ZERO).unwrap();
}

fn record() -> MapReduceRecord {
    MapReduceRecord {
        job: Job::new("sort"),
        staging: "/out".into(),
        phase: Phase::Map,
        maps: 3,
        input_bytes: 100,
        is_map_only: false,
        parts_max: 8,
        pages: 0,
        attempts_max: 2,
        cuts: Vec::new(),
        error: String::new(),
    }
}

fn done(node: NodeId, attempt: u64, task: Task) -> DoneRecord {
    let key = |n: u32| (Bytes::from(format!("key{n}")), 10);
    let keys = match task {
        Task::Map(map) => (map..map + 4).map(key).collect(),
        _ => Vec::new(),
    };
    let part = PartSummary { bytes: 40, lines: 4 };
    let (counters, skipped, log) = (Vec::new(), Vec::new(), String::new());
    DoneRecord { node, attempt, millis: 100, part, keys, counters, skipped, log }
}

#[test]
fn slow_task_gets_a_second_attempt_on_another_node() {
    let mut jobs = MapReduceView::default();
    let record = record();
    let mut put = |key: &str, value: Bytes, at: u64| {
        jobs.put(key.as_bytes(), &value, Revision(1), Time::from_millis(at)).unwrap();
    };
    put("job/1", record.encode(), 0);
    put("job/1/claim/m0/0", ClaimRecord { node: NodeId(1), attempt: 1 }.encode(), 0);
    put("job/1/done/m1", done(NodeId(2), 2, Task::Map(1)).encode(), 100);
    put("job/1/done/m2", done(NodeId(2), 3, Task::Map(2)).encode(), 100);
    let step = |node, at| choose(&jobs, NodeId(node), Time::from_millis(at), |_, _| Fit::Local);
    assert_eq!(step(2, 1_150), None, "1.5 times 100 ms and a second have to pass");
    assert_eq!(step(2, 1_151), Some(Step::Run(JOB, Task::Map(0), 1)));
    assert_eq!(step(1, 9_000), None, "not on the same node");
    assert_eq!(choose(&jobs, NodeId(2), Time::MAX, |_, _| Fit::Unable), None, "blocked");
}

#[test]
fn job_fails_with_the_last_allowed_failure() {
    let mut jobs = MapReduceView::default();
    let claim = ClaimRecord { node: NodeId(3), attempt: 1 };
    put(&mut jobs, "job/1", &record().encode());
    put(&mut jobs, "job/1/claim/m0/0", &claim.encode());
    let fail = FailRecord { node: NodeId(3), error: "./m.py exited with 1".into(), log: "".into() };
    let outcome = plan::Outcome::Failed(fail);
    for _ in 0..2 {
        let this = (JOB, jobs.get(JOB).unwrap());
        let txn = plan::end_attempt(this, (Task::Map(0), 0, claim), &[], &outcome).unwrap();
        for step in txn.then {
            if let TxnStep::Put(step) = step {
                put(&mut jobs, str::from_utf8(&step.key).unwrap(), &step.value);
            }
        }
    }
    let job = &jobs.get(JOB).unwrap().record;
    assert_eq!(job.phase, Phase::Failed);
    assert_eq!(job.error, "m0 failed 2 times, last on node 3: ./m.py exited with 1");
}

#[test]
fn local_task_is_chosen_unless_it_failed_here() {
    let fit = |_, task| match task {
        Task::Map(0) => Fit::Unable,
        Task::Map(1) => Fit::Remote,
        _ => Fit::Local,
    };
    for node in (1..=5).map(NodeId) {
        let mut jobs = MapReduceView::default();
        put(&mut jobs, "job/1", &record().encode());
        assert_eq!(choose(&jobs, node, Time::ZERO, fit), Some(Step::Run(JOB, Task::Map(2), 0)));
        let fail = FailRecord { node, error: String::new(), log: String::new() };
        put(&mut jobs, "job/1/fail/m2/0", &fail.encode());
        assert_eq!(choose(&jobs, node, Time::ZERO, fit), Some(Step::Run(JOB, Task::Map(1), 0)));
    }
}

#[test]
fn records_keep_their_bytes() {
    let job = Job::programs("./m.py", Some("sum")).input("a*").output("out").folder("/d").parts(3);
    let record = MapReduceRecord {
        job,
        staging: "/d/.out.job-1".into(),
        phase: Phase::Reduce,
        maps: 2,
        input_bytes: 9,
        is_map_only: false,
        parts_max: 4,
        pages: 1,
        attempts_max: 4,
        cuts: vec!["k".into()],
        error: String::new(),
    };
    let bytes = record.encode();
    assert_eq!(MapReduceRecord::decode(bytes.clone()).unwrap(), record);
    let text = "\\x01\\x02\\x06./m.py\\x03sum\\x01\\x02a*\\x03out\\x02/d\\x03\\x00\\x00\
                \\x00\\x01\\x00\\r/d/.out.job-1\\x01\\x02\\t\\x00\\x04\\x01\\x04\\x01\\x01k\\x00";
    assert_eq!(bytes.escape_ascii().to_string(), text);

    let claim = ClaimRecord { node: NodeId(2), attempt: 258 };
    assert_eq!(&claim.encode()[..], [1, 2, 2, 1, 0, 0, 0, 0, 0, 0]);
    assert_eq!(ClaimRecord::decode(claim.encode()).unwrap(), claim);

    let mut done = done(NodeId(1), 7, Task::Map(1));
    done.counters = vec![("g,n".into(), -1)];
    done.skipped = vec!["r".into()];
    done.log = "x".into();
    assert_eq!(DoneRecord::decode(done.encode()).unwrap(), done);
    let fail = FailRecord { node: NodeId(1), error: "e".into(), log: "l".into() };
    assert_eq!(&fail.encode()[..], b"\x01\x01\x01e\x01l");
    assert_eq!(FailRecord::decode(fail.encode()).unwrap(), fail);

    let file = InputFile { name: "a".into(), input: 0, len: 9, modified: -1 };
    let ranges = vec![SplitRange { file, bytes: 3..9 }];
    let (keyspace, end) = ("k".into(), Some("z".into()));
    let shard = ShardRange { keyspace, input: 1, start: "s".into(), end, revision: 7 };
    let splits = vec![Split { ranges, shards: vec![shard] }];
    let (files, mut regions) = (vec![("f".into(), "c".into())], super::MapReduceRegions::default());
    let input =
        MapReduceInput { splits, files, regions: regions.clone(), ..MapReduceInput::default() };
    let bytes = input.encode();
    assert_eq!(
        &bytes[..],
        b"\x01\x01\x01\x01a\x00\x09\xff\xff\xff\xff\xff\xff\xff\xff\x03\x09\
          \x01\x01k\x01\x07\x01s\x01\x01z\x01\x01f\x01c"
    );
    assert_eq!(MapReduceInput::decode(bytes.clone()).unwrap(), input);
    for len in 0..bytes.len() {
        assert!(MapReduceInput::decode(bytes.slice(..len)).is_err());
    }
    let input = MapReduceInput { checksums: vec![300], ..input };
    assert_eq!(input.encode(), [b"\x02\x01\xac\x02", &bytes[1..]].concat());
    assert_eq!(MapReduceInput::decode(input.encode()).unwrap(), input);
    (regions.policy.only, regions.replicas) = (["eu".parse().unwrap()].into(), Some(1));
    let (earlier, input) = (input.encode(), MapReduceInput { regions, ..input });
    assert_eq!(input.encode(), [b"\x03\0\x01\x02eu\0\0\x01", &earlier[..]].concat());
    assert_eq!(MapReduceInput::decode(input.encode()).unwrap(), input);
    let keyspaces = vec![("in".to_owned(), atoll_base::KeyspaceId(7))];
    let (earlier, input) = (input.encode(), MapReduceInput { keyspaces, ..input });
    assert_eq!(input.encode(), [b"\x04\x01\x02in\x07", &earlier[..]].concat());
    assert_eq!(MapReduceInput::decode(input.encode()).unwrap(), input);
}
