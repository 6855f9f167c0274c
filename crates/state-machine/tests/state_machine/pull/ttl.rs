//! A time to live per message, markers, and sealed streams.

use atoll_api::pull_op::{Conditional, Extras, PullOp, Rejected};
use atoll_api::{HistoryOp, NewMessage, Op, Reply, StreamOp, StreamOptions};
use atoll_base::codec::{Reader, Writer};
use atoll_base::{ClusterFormat, Code};

use super::shard::{STREAM, Shard, message, offsets};

fn with_ttl(subject: &'static str, ttl: &'static str) -> Conditional {
    let mut one = message(subject);
    one.message.headers.push(("Nats-TTL".into(), ttl.into()));
    one
}

fn with_markers(marker_ttl_seconds: u64) -> Extras {
    Extras { allows_ttl: true, marker_ttl_seconds, ..Extras::default() }
}

/// Lets time pass on the shard and on a copy that has restarted. Returns the offsets that are left.
fn after(shard: &mut Shard, ms: u64) -> Vec<u64> {
    let mut restarted = Shard { replica: shard.replica.installed(), now: shard.now, earlier_ms: 0 };
    shard.now += ms;
    while shard.replica.state_machine.next_stream_cleaning().is_some_and(|at| at.0 <= shard.now) {
        let entry = [shard.replica.entry(shard.now, &[])];
        shard.replica.apply(&entry);
        restarted.replica.apply(&entry);
        assert_eq!(shard.replica.hash(), restarted.replica.hash());
        restarted.replica.reopen();
    }
    offsets(&shard.messages())
}

#[test]
fn messages_expire_by_their_own_ttl_or_the_maximum_age() {
    let options = StreamOptions { max_age_ms: Some(5000), ..StreamOptions::default() };
    let mut shard = Shard::new(options, Extras::default());
    shard.pull(PullOp::AllowTtl).unwrap();
    shard.pull(PullOp::Configure { options, extras: Extras::default(), creates: false }).unwrap();
    shard.publish(vec![
        with_ttl("a", "never"),
        message("b"),
        with_ttl("c", "2s"),
        with_ttl("d", "1h"),
    ]);
    assert_eq!(after(&mut shard, 1999), [1, 2, 3, 4]);
    let mut restored = shard.restored(shard.messages());
    for shard in [&mut shard, &mut restored] {
        assert_eq!(after(shard, 1), [1, 2, 4]);
        shard.publish(vec![message("e")]);
        assert_eq!(after(shard, 3000), [1, 5]);
        assert_eq!(after(shard, 2000), [1]);
        assert_eq!(after(shard, 3_600_000), [1]);
        assert_eq!(shard.replica.state_machine.next_stream_cleaning(), None);
    }
}

#[test]
fn marker_follows_the_last_message_of_a_subject_and_expires_too() {
    let mut shard = Shard::new(StreamOptions::default(), with_markers(60));
    shard.publish(vec![with_ttl("a", "1"), with_ttl("b", "1"), message("b")]);
    assert_eq!(after(&mut shard, 1000), [3, 4]);
    let marker = shard.messages().remove(1);
    let headers = [("Nats-Marker-Reason", "MaxAge"), ("Nats-TTL", "1m0s"), ("Nats-Rollup", "sub")];
    assert_eq!(marker.subject, "a");
    assert_eq!(marker.headers, headers.map(|(name, value)| (name.into(), value.into())));
    assert_eq!(after(&mut shard, 60_000), [3]);

    let subjects = (0..200).map(|number| with_ttl(number.to_string().leak(), "1"));
    shard.publish(subjects.collect());
    assert_eq!(after(&mut shard, 1000).len(), 201);
    assert_eq!(after(&mut shard, 60_000), [3]);
}

#[test]
fn ttl_runs_after_a_fast_clock_is_corrected() {
    let mut shard = Shard::new(StreamOptions::default(), with_markers(60));
    let now = shard.now;
    shard.now += 86_400_000;
    shard.publish(vec![message("a")]);
    shard.now = now;
    shard.publish(vec![with_ttl("b", "2s")]);
    assert_eq!(after(&mut shard, 1999), [1, 2]);
    assert_eq!(after(&mut shard, 1), [1, 3]);
    assert_eq!(after(&mut shard, 60_000), [1]);
}

#[test]
fn replaced_or_displaced_message_leaves_the_index() {
    let options = StreamOptions { max_messages: Some(2), ..StreamOptions::default() };
    let mut shard = Shard::new(options, Extras { per_subject_max: 1, ..with_markers(1) });
    shard.publish(vec![with_ttl("a", "1"), with_ttl("b", "1"), message("b"), message("c")]);
    assert_eq!(after(&mut shard, 1000), [3, 4]);
}

#[test]
fn sealed_stream_takes_no_messages() {
    let (options, extras) =
        (StreamOptions::default(), Extras { is_sealed: true, ..Extras::default() });
    let mut shard = Shard::new(options, extras);
    assert_eq!(shard.publish(vec![message("a")]), [Err(Rejected::Sealed)]);
    let publish = StreamOp::Publish { stream: STREAM, messages: vec![NewMessage::default()] };
    assert!(matches!(shard.run(Op::Stream(publish)), Reply::Failed(_)));
    let unseal = PullOp::Configure { options, extras: Extras::default(), creates: false };
    assert_eq!(shard.pull(unseal), Err(Code::InvalidArgument));
}

#[test]
fn options_need_format_5_and_have_golden_bytes() {
    let extras = Extras { is_sealed: true, ..with_markers(9) };
    let mut w = Writer::default();
    extras.encode(&mut w);
    PullOp::AllowTtl.encode(&mut w);
    let bytes = w.finish();
    assert_eq!(bytes, [0, 0, 0, 0, 0, 0, 0, 6, 0, 9, 8]);
    assert_eq!(Extras::decode(&mut Reader::new(bytes.into())).unwrap(), extras);
    let options = StreamOptions::default();
    for op in [PullOp::AllowTtl, PullOp::Configure { options, extras, creates: true }] {
        assert_eq!(StreamOp::Pull { stream: STREAM, op }.describe().format(), ClusterFormat::V5);
    }
}

#[test]
fn messages_of_a_sealed_stream_do_not_expire_from_format_6_on() {
    let options = StreamOptions::default();
    let mut shard = Shard::new(options, with_markers(0));
    shard.publish(vec![with_ttl("a", "1"), with_ttl("b", "2")]);
    let extras = Extras { is_sealed: true, ..with_markers(0) };
    shard.pull(PullOp::Configure { options, extras, creates: false }).unwrap();
    assert_eq!(after(&mut shard, 1000), [2]);
    shard.run(Op::History(HistoryOp::UseFormat6Rules));
    assert_eq!(after(&mut shard, 60_000), [2]);
    assert_eq!(shard.replica.state_machine.next_stream_cleaning(), None);
}
