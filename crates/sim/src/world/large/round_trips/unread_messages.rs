//! At its default limit, a stream refuses messages instead of removing one that a consumer lacks.

use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{JoinOp, LeaseOp, NewMessage, Op, StreamOp, StreamOptions, Worker};
use atoll_base::{Failure, LeaseId};
use atoll_cluster::{
    Descriptor, Protocol, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse,
};
use atoll_state_machine::knobs;

use super::caller::Caller;
use super::{at_home, key_in, start};
use crate::client::jobs::command;

fn call(caller: &mut Caller, shard: &Descriptor, op: StreamOp) -> Result<(), Failure> {
    caller.call(shard.shard, command(Op::Stream(op))).map(drop)
}

/// Adds a consumer that has read the messages before `from`, and has no worker.
fn join(caller: &mut Caller, shard: &Descriptor, consumer: &'static str, from: u64) {
    let join = JoinOp {
        stream: key_in(shard),
        consumer: consumer.into(),
        worker: Worker { lease: LeaseId(1), number: from },
        prefetch: 1,
        from: Some(from),
        by_key: false,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    let (stream, consumer, worker) = (join.stream.clone(), join.consumer.clone(), join.worker);
    call(caller, shard, StreamOp::Join(join)).unwrap();
    call(caller, shard, StreamOp::Leave { stream, consumer, worker }).unwrap();
}

/// Publishes until the stream refuses. Returns the consumers that it names, and its first offset.
fn fill(caller: &mut Caller, shard: &Descriptor) -> Option<(String, u64)> {
    let refusal = (0..200).find_map(|_| {
        let messages = vec![NewMessage { body: vec![0; 30].into(), ..NewMessage::default() }];
        call(caller, shard, StreamOp::Publish { stream: key_in(shard), messages }).err()
    })?;
    let query =
        StreamQuery::Info { stream: key_in(shard), counts_only: true, without_deferred: true };
    let info = caller.call(shard.shard, RequestBody::Stream(query));
    let Ok(ResponseBody::Stream(StreamQueryResponse::Info(status))) = info else {
        panic!("{info:?}");
    };
    let Refusal::StreamUnread { consumers, .. } = Refusal::of(&refusal)? else { return None };
    Some((consumers.to_owned(), status.info.first))
}

fn unread_messages_stay(protocol: Protocol) -> bool {
    let (mut caller, [shard, _]) = start(1, (protocol, 3), &at_home());
    knobs::set(&|name| (name == "default_stream_bytes").then_some(0));
    let (caller, shard) = (&mut caller, &shard);
    let grant = LeaseOp::Grant { id: Some(LeaseId(1)), ttl_ms: 600_000, lock_delay_ms: 0 };
    caller.call(shard.shard, command(Op::Lease(grant))).unwrap();
    let options =
        StreamOptions { max_bytes: knobs::default_stream_bytes(), ..StreamOptions::default() };
    call(caller, shard, StreamOp::Create { stream: key_in(shard), options }).unwrap();
    join(caller, shard, "abandoned", 1);
    let is_kept = fill(caller, shard) == Some(("abandoned".to_owned(), 1));

    // Without the first consumer, the stream makes room up to the second.
    join(caller, shard, "behind", 20);
    let delete = StreamOp::DeleteConsumer { stream: key_in(shard), consumer: "abandoned".into() };
    call(caller, shard, delete).unwrap();
    caller.wait(Duration::from_secs(1));
    let has_made_room = fill(caller, shard) == Some(("behind".to_owned(), 20));
    crate::knobs::reset();
    is_kept && has_made_room
}

#[test]
fn default_limit_removes_only_what_all_consumers_have_read() {
    assert!([Protocol::Raft, Protocol::PrimaryBackup].into_iter().all(unread_messages_stay));
}

#[cfg(feature = "injected-bugs")]
#[test]
fn removal_of_an_unread_message_is_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};

    inject(Some(InjectedBug::UnreadMessageRemoved));
    assert!(!unread_messages_stay(Protocol::Raft));
}
