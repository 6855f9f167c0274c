//! What closes a view of streams, and what does not.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use atoll_api::stream_view::{OpenedView, ViewOp, ViewQuery, ViewRequest, ViewResponse};
use atoll_api::{Command, KeyRange, Op, StreamOp, StreamOptions};
use atoll_base::{Code, Failure, NodeId};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_node::{Input, Maintenance};

use crate::lanes::{Cluster, DATA, SECOND};

fn create(cluster: &mut Cluster, name: &'static str) {
    let op = StreamOp::Create { stream: name.into(), options: StreamOptions::default() };
    cluster.ask_leader(DATA, &RequestBody::Command(Command::anonymous(Op::Stream(op)))).unwrap();
}

fn with_stream() -> Cluster {
    let mut cluster = Cluster::new(3, Maintenance::default());
    create(&mut cluster, "a");
    cluster
}

fn request(id: u64, op: ViewOp) -> RequestBody {
    RequestBody::StreamView(Box::new(ViewRequest { id, op }))
}

fn open(cluster: &mut Cluster, id: u64) -> (u64, OpenedView) {
    match cluster.ask_leader(DATA, &request(id, ViewOp::Open(KeyRange::ALL))) {
        Ok(ResponseBody::StreamView(ViewResponse::Opened(view))) => (id, view),
        other => panic!("{other:?}"),
    }
}

/// The number of streams in a view.
fn streams(cluster: &mut Cluster, (id, view): (u64, OpenedView)) -> Result<usize, Code> {
    let read = ViewOp::Read(view.applied, ViewQuery::Streams { after: "".into() });
    match cluster.ask(view.node, DATA, request(id, read)).map_err(|failure| failure.code)? {
        ResponseBody::StreamView(ViewResponse::Streams(all)) => Ok(all.len()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn view_outlives_its_leader_until_it_is_abandoned() {
    let mut cluster = with_stream();
    let (renewed, abandoned) = (open(&mut cluster, 1), open(&mut cluster, 2));
    let node = renewed.1.node;
    cluster.cut.insert(node);
    create(&mut cluster, "b");
    cluster.cut.clear();
    assert_ne!(cluster.leader(DATA), node);
    for _ in 0..2 {
        cluster.run(40 * SECOND);
        cluster.ask(node, DATA, request(1, ViewOp::Renew)).unwrap();
    }
    assert_eq!(streams(&mut cluster, renewed), Ok(1));
    assert_eq!(streams(&mut cluster, abandoned), Err(Code::NotFound));
    cluster.ask(node, DATA, request(1, ViewOp::Close)).unwrap();
    assert_eq!(streams(&mut cluster, renewed), Err(Code::NotFound));
}

#[test]
fn replaced_view_is_not_taken_for_the_new_one() {
    let mut cluster = with_stream();
    let first = open(&mut cluster, 1);
    cluster.put(DATA, "key", "value");
    let second = open(&mut cluster, 1);
    assert_eq!(first.1.changed_at, second.1.changed_at);
    create(&mut cluster, "b");
    let third = open(&mut cluster, 1);
    assert!(third.1.changed_at > second.1.applied);
    assert_eq!(streams(&mut cluster, second), Err(Code::NotFound));
    assert_eq!(streams(&mut cluster, third), Ok(2));
}

#[test]
fn views_are_closed_at_their_limit_and_when_the_disk_becomes_full() {
    let mut cluster = with_stream();
    let views: Vec<_> = (0..17).map(|id| open(&mut cluster, id)).collect();
    assert_eq!(streams(&mut cluster, views[0]), Err(Code::NotFound));
    assert_eq!(streams(&mut cluster, views[1]), Ok(1));

    let fill = |cluster: &mut Cluster| {
        for id in (1..=3).map(NodeId) {
            let full = Input::DiskFull(Some(Failure::new(Code::DiskFull, "no space")));
            cluster.nodes.get_mut(&id).unwrap().inputs.push(full);
        }
    };
    fill(&mut cluster);
    assert_eq!(streams(&mut cluster, views[1]), Err(Code::NotFound));
    let late = open(&mut cluster, 1);
    fill(&mut cluster);
    assert_eq!(streams(&mut cluster, late), Ok(1));
    cluster.nodes.values_mut().for_each(|node| node.inputs.push(Input::DiskFull(None)));
    fill(&mut cluster);
    assert_eq!(streams(&mut cluster, late), Err(Code::NotFound));
}
