//! Costly requests that arrive together are spread over several turns.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_api::pull_op::{Extras, PullOp};
use atoll_api::pull_query::PullQuery;
use atoll_api::{
    Command, Compare, CompareTarget, KeyEnd, NewMessage, Op, PutOp, Relation, Reply, StreamOp,
    StreamOptions,
};
use atoll_base::{NodeId, ShardId};
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::{RequestBody, ResponseBody, StreamQuery};
use atoll_node::{Limits, Maintenance};
use bytes::Bytes;

use crate::lanes::{Cluster, DATA};

const NODE: NodeId = NodeId(1);
const STREAM: Bytes = Bytes::from_static(b"s");

fn command(op: Op) -> RequestBody {
    RequestBody::Command(Command::anonymous(op))
}

fn apply(cluster: &mut Cluster, shard: ShardId, op: Op) {
    let response = cluster.ask_leader(shard, &command(op)).unwrap();
    assert!(!matches!(response, ResponseBody::Command(Reply::Failed(_))), "{response:?}");
}

fn pull(op: PullOp) -> Op {
    Op::Stream(StreamOp::Pull { stream: STREAM, op })
}

fn create_stream(cluster: &mut Cluster, shard: ShardId) {
    let (options, extras) = (StreamOptions::default(), Extras::default());
    apply(cluster, shard, pull(PullOp::Configure { options, extras, creates: true }));
}

/// Sends the requests in one turn. Returns the most responses that any turn has made.
fn most_responses_per_turn(cluster: &mut Cluster, requests: Vec<(ShardId, RequestBody)>) -> usize {
    let (mut missing, mut most) = (requests.len(), 0);
    cluster.take_answers();
    for (shard, body) in requests {
        cluster.call(NODE, shard, body);
    }
    while missing > 0 {
        assert!(cluster.round(), "the lane is idle, and {missing} responses are missing");
        let responses = cluster.take_answers();
        assert!(responses.iter().all(|it| it.body.is_ok()), "{responses:?}");
        missing -= responses.len();
        most = most.max(responses.len());
    }
    most
}

#[test]
fn searches_of_subjects_count_against_the_reads_of_a_turn() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    create_stream(&mut cluster, DATA);
    let message = |n| NewMessage { subject: format!("s.{n}").into(), ..NewMessage::default() };
    for part in 0..3 {
        let messages = (1000 * part..1000 * (part + 1)).map(message).collect();
        apply(&mut cluster, DATA, Op::Stream(StreamOp::Publish { stream: STREAM, messages }));
    }
    // Each search visits 2,000 messages and 3,000 subjects, which count over 2.5 MB.
    let query = PullQuery::Last { subject: "*.none".into() };
    let search = RequestBody::Stream(StreamQuery::Pull { stream: STREAM, query });
    let most = most_responses_per_turn(&mut cluster, vec![(DATA, search); 20]);
    assert!(most <= 7, "{most} searches in one turn");
}

#[test]
fn checks_of_empty_ranges_count_against_the_reads_of_a_turn() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    cluster.put(DATA, "z", "v");
    let (target, relation) = (CompareTarget::Count(0), Relation::Equal);
    let compare = Compare { key: "a".into(), end: KeyEnd::of_prefix(b"a"), target, relation };
    // Each check counts a quarter of a turn.
    let check = RequestBody::Check { compares: vec![compare; 8192] };
    assert_eq!(most_responses_per_turn(&mut cluster, vec![(DATA, check); 6]), 4);
}

#[test]
fn shards_of_a_lane_share_one_budget_for_their_entries() {
    let mut cluster = Cluster::new(1, Maintenance::default());
    for name in ["second", "third"] {
        let spec = KeyspaceSpec::new(name);
        cluster.change(|catalog| Ok(plan::create_keyspace(catalog, &spec).ok().map(|it| it.txn)));
    }
    // Each purge counts 1 MiB, so the entries of two shards use up a turn.
    let purge = command(pull(PullOp::Remove { from: 1, before: 2, filter: None }));
    let mut requests = Vec::new();
    for shard in [DATA, ShardId(3), ShardId(4)] {
        create_stream(&mut cluster, shard);
        requests.extend(vec![(shard, purge.clone()); 40]);
    }
    let most = most_responses_per_turn(&mut cluster, requests);
    assert!(most <= 80, "{most} purges in one turn");
}

#[test]
fn shard_with_entries_and_reads_left_gets_one_budget_per_turn() {
    let limits = Limits { apply_bytes_per_turn: 1, entry_bytes_max: 1, ..Limits::default() };
    let mut cluster = Cluster::with_limits(1, Maintenance::default(), limits);
    cluster.put(DATA, "z", "v");
    let (target, relation) = (CompareTarget::Count(0), Relation::Equal);
    let compare = Compare { key: "a".into(), end: KeyEnd::Single, target, relation };
    // Each check counts a quarter of a turn, and the puts take several entries.
    let check = RequestBody::Check { compares: vec![compare; 8192] };
    let put = PutOp { key: "k".into(), ..PutOp::default() };
    let requests = [vec![(DATA, check); 24], vec![(DATA, command(Op::Put(put))); 5]];
    let most = most_responses_per_turn(&mut cluster, requests.concat());
    // A second batch in one turn would not see the writes of the first.
    let target = CompareTarget::Version(5);
    let compares = vec![Compare { key: "k".into(), end: KeyEnd::Single, target, relation }];
    let has_all_puts = cluster.ask_leader(DATA, &RequestBody::Check { compares });
    assert!(matches!(has_all_puts, Ok(ResponseBody::Checked(true))), "{has_all_puts:?}");
    assert_eq!(most, 4 + 1);
}
