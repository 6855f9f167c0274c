//! The shard itself keeps the rules that protect a stream's messages.

use atoll_api::pull_op::{Extras, Keep, PullOp, PullOptions, Start, Verdict};
use atoll_api::{HistoryOp, Op, Reply, StreamOp, StreamOptions, StreamUpdate};
use atoll_base::Code;

use super::shard::{STREAM, Shard, message};

const REFUSED: Option<Code> = Some(Code::PreconditionFailed);

/// A stream with five messages, which has got the extras afterwards.
fn shard(extras: &Extras) -> Shard {
    let options = StreamOptions::default();
    let mut shard = Shard::new(options, Extras { keep: extras.keep, ..Extras::default() });
    shard.run(Op::History(HistoryOp::UseFormat6Rules));
    shard.publish(vec![message("a"); 5]);
    shard.pull(PullOp::Configure { options, extras: extras.clone(), creates: false }).unwrap();
    shard
}

#[test]
fn denied_deletes_and_purges_are_refused_and_stay_denied() {
    for (delete, purge) in [(false, false), (false, true), (true, false), (true, true)] {
        let metadata = format!(r#"{{"deny_delete":{delete},"deny_purge":{purge}}}"#).into();
        let mut shard = shard(&Extras { metadata, ..Extras::default() });
        let remove = |from, before| PullOp::Remove { from, before, filter: None };
        let (options, extras) = Default::default();
        for (op, is_denied) in [
            (remove(1, 2), delete && purge),
            (remove(4, 5), delete),
            (remove(1, 4), purge),
            (PullOp::Configure { options, extras, creates: false }, delete || purge),
        ] {
            assert_eq!(shard.pull(op.clone()).err(), REFUSED.filter(|_| is_denied), "{op:?}");
        }
    }
}

#[test]
fn sealed_stream_loses_no_message_by_a_removal_or_a_new_limit() {
    let extras = Extras { is_sealed: true, ..Extras::default() };
    let mut shard = shard(&extras);
    let mut update = StreamUpdate::default();
    update.max_messages = Some(1);
    let reply = shard.run(Op::Stream(StreamOp::Update { stream: STREAM, update }));
    assert!(matches!(reply, Reply::Failed(_)), "{reply:?}");
    let options = StreamOptions { max_messages: Some(1), ..StreamOptions::default() };
    assert_eq!(shard.pull(PullOp::Configure { options, extras, creates: false }).err(), REFUSED);
    assert_eq!(shard.pull(PullOp::Remove { from: 1, before: 2, filter: None }).err(), REFUSED);
    assert_eq!(shard.messages().len(), 5);
}

#[test]
fn work_queue_has_one_consumer_for_each_subject() {
    for (first, second, overlap) in [
        ("", "a", true),
        ("a", "", true),
        ("a.*", "*.b", true),
        ("x a.b.c", "y a.>", true),
        ("a.>", "a", false),
        ("a.*", "a.b.c b.*", false),
    ] {
        let mut shard = shard(&Extras { keep: Keep::UntilAcked, ..Extras::default() });
        let mut put = |name, filters: &'static str| {
            let filters = filters.split_whitespace().map(Into::into).collect();
            let options = PullOptions { filters, wait_ms: vec![1], ..PullOptions::default() };
            shard.put(name, options, Start::Offset(0)).err()
        };
        assert_eq!(put("first", first), None);
        assert_eq!(put("second", second), REFUSED.filter(|_| overlap), "{first} and {second}");
    }
}

#[test]
fn ttl_of_a_message_holds_in_a_publish_of_atolls_own_api() {
    let allowed = Extras { metadata: r#"{"allow_msg_ttl":true}"#.into(), ..Extras::default() };
    let with_markers = Extras { allows_ttl: true, marker_ttl_seconds: 5, ..Extras::default() };
    for (extras, kept) in [(Extras::default(), [6, 6]), (allowed, [5, 5]), (with_markers, [6, 5])] {
        let (mut shard, mut new) = (shard(&extras), message("a").message);
        new.headers.push(("Nats-TTL".into(), "1".into()));
        shard.run(Op::Stream(StreamOp::Publish { stream: STREAM, messages: vec![new] }));
        for count in kept {
            shard.advance(3000);
            assert_eq!(shard.messages().len(), count, "{extras:?}");
        }
    }
}

#[test]
fn sealed_stream_loses_no_message_through_its_consumers() {
    for keep in [Keep::UntilAcked, Keep::WhileWanted] {
        let options = StreamOptions::default();
        let mut shard = Shard::new(options, Extras { keep, ..Extras::default() });
        shard.run(Op::History(HistoryOp::UseFormat6Rules));
        let consumer = PullOptions { wait_ms: vec![1], ..PullOptions::default() };
        shard.put("c", consumer, Start::Offset(0)).unwrap();
        shard.publish(vec![message("a"); 3]);
        let extras = Extras { keep, is_sealed: true, ..Extras::default() };
        shard.pull(PullOp::Configure { options, extras, creates: false }).unwrap();
        assert_eq!(shard.fetch("c", 2), [1, 2]);
        shard.settle("c", &[(1, Verdict::Ack), (2, Verdict::Term)]);
        shard.advance(10);
        assert_eq!(shard.fetch("c", 9), [3]);
        shard.run(Op::Stream(StreamOp::DeleteConsumer { stream: STREAM, consumer: "c".into() }));
        assert_eq!(shard.messages().len(), 3, "{keep:?}");
    }
}
