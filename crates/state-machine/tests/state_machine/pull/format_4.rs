//! What format 4 changes for pull consumers: expiry, overwritten messages, reports, and views.

use atoll_api::pull_op::{
    Acks, Extras, Keep, PullOp, PullOptions, PullReply, REPORT_WAIT_MS, REPORTED_MAX, Sent, Start,
    Verdict,
};
use atoll_api::pull_query::{PullQuery, PullResponse};
use atoll_api::stream_view::{ViewQuery, ViewResponse};
use atoll_api::{KeyRange, Op, StreamOp, StreamOptions};

use super::shard::{STREAM, Shard, message};

/// A stream with the consumer `c`, under the rules of format 3 or 4.
fn shard(rules: &Op, extras: Extras, options: PullOptions) -> Shard {
    let mut shard = Shard::new(StreamOptions::default(), extras);
    shard.run(rules.clone());
    shard.put("c", options, Start::Offset(0)).unwrap();
    shard
}

fn report(shard: &mut Shard, reported: &[u64]) -> Vec<(u64, u64)> {
    match shard.pull(PullOp::Report { consumer: "c".into(), reported: reported.to_vec() }) {
        Ok(PullReply::UsedUp(all)) => all,
        other => panic!("{other:?}"),
    }
}

fn next_report(shard: &Shard) -> Option<u64> {
    match shard.query(PullQuery::NextReport { consumer: "c".into() }) {
        Ok(PullResponse::NextReport(ms)) => ms,
        other => panic!("{other:?}"),
    }
}

fn slow() -> PullOptions {
    PullOptions { wait_ms: vec![1050], idle_ms: 100, ..PullOptions::default() }
}

#[test]
fn the_idle_time_of_a_consumer_begins_after_the_waits_of_its_messages() {
    for (rules, lifetime) in [(Op::UpgradeRules, 100), (Op::UseFormat4Rules, 1150)] {
        for deliveries_max in [0, 1] {
            let mut shard =
                shard(&rules, Extras::default(), PullOptions { deliveries_max, ..slow() });
            shard.publish(vec![message("a")]);
            assert_eq!(shard.fetch("c", 1), [1]);
            for _ in 0..lifetime / 50 {
                assert_eq!(shard.describe().consumers, 1, "at {}", shard.now);
                shard.replica.reopen();
                shard.advance(50);
            }
            assert_eq!(shard.describe().consumers, 0, "{rules:?}");
        }
    }
}

#[test]
fn a_restart_does_not_change_when_a_consumer_expires_whose_message_was_removed() {
    let lifetimes = [false, true].map(|restarts| {
        let mut shard = shard(&Op::UseFormat4Rules, Extras::default(), slow());
        shard.publish(vec![message("a")]);
        shard.fetch("c", 1);
        shard.advance(300);
        shard.pull(PullOp::Remove { from: 1, before: 2, filter: None }).unwrap();
        while shard.describe().consumers == 1 {
            if restarts {
                shard.replica.reopen();
            }
            shard.advance(10);
        }
        shard.now - 1000
    });
    assert_eq!(lifetimes, [400, 400]);
}

#[test]
fn a_consumer_without_acknowledgements_gets_a_message_that_is_overwritten_after_the_scan() {
    for (rules, acks, expected) in [
        (Op::UseFormat4Rules, Acks::None, [Some(1), Some(2), Some(3)]),
        (Op::UseFormat4Rules, Acks::Explicit, [None, Some(1), None]),
        (Op::UpgradeRules, Acks::None, [None, Some(1), None]),
    ] {
        let extras = Extras { per_subject_max: 1, ..Extras::default() };
        let mut shard = shard(&rules, extras, PullOptions { acks, ..slow() });
        shard.publish(["a", "b", "c"].map(message).into());
        let page = shard.scan("c", 9);
        shard.publish(["a", "c"].map(message).into());
        let expected = expected.map(|it| it.map(|sequence| Sent { sequence, deliveries: 1 }));
        assert_eq!(shard.take("c", &page).unwrap(), expected, "{rules:?} {acks:?}");
        assert_eq!(shard.fetch("c", 9), [4, 5]);
    }
}

#[test]
fn a_used_up_message_is_handed_out_until_its_report_is_confirmed() {
    for (keep, kept, open) in [(Keep::Limits, 3, 0), (Keep::UntilAcked, 2, 2)] {
        let options = PullOptions { wait_ms: vec![100], deliveries_max: 2, ..Default::default() };
        let mut shard = shard(&Op::UseFormat4Rules, Extras { keep, ..Extras::default() }, options);
        shard.publish(vec![message("a"); 3]);
        shard.fetch("c", 9);
        shard.advance(100);
        assert_eq!((next_report(&shard), report(&mut shard, &[1])), (None, vec![]));
        assert_eq!(shard.fetch("c", 9), [1, 2, 3]);
        assert_eq!((next_report(&shard), report(&mut shard, &[])), (Some(100), vec![]));
        shard.settle("c", &[(2, Verdict::Nak { delay_ms: 0 }), (3, Verdict::Ack)]);
        assert_eq!((next_report(&shard), report(&mut shard, &[])), (Some(0), vec![(2, 2)]));

        shard.advance(100);
        assert!(shard.fetch("c", 9).is_empty(), "a claim of no messages keeps those to report");
        assert_eq!(report(&mut shard, &[2]), [(1, 2)]);
        shard.replica.reopen();
        assert_eq!((next_report(&shard), report(&mut shard, &[])), (Some(REPORT_WAIT_MS), vec![]));
        shard.advance(REPORT_WAIT_MS);
        assert_eq!(report(&mut shard, &[]), [(1, 2)], "the first caller has stopped");
        assert_eq!(report(&mut shard, &[1]), []);

        shard.settle("c", &[(1, Verdict::Nak { delay_ms: 0 }), (2, Verdict::Progress)]);
        shard.replica.reopen();
        assert_eq!(next_report(&shard), None);
        assert_eq!((shard.describe().messages, shard.scan("c", 0).seen.open), (kept, open));
    }
}

#[test]
fn reports_come_in_pages_also_after_the_clock_went_back() {
    let options = PullOptions { wait_ms: vec![100], deliveries_max: 1, ..Default::default() };
    let mut shard = shard(&Op::UseFormat4Rules, Extras::default(), options);
    shard.publish(vec![message("a"); REPORTED_MAX + 1]);
    shard.fetch("c", 1000);
    shard.now -= 900;
    assert_eq!((next_report(&shard), report(&mut shard, &[])), (Some(0), vec![]));
    assert_eq!(next_report(&shard), Some(100));
    shard.advance(100);
    let first: Vec<_> = report(&mut shard, &[]).into_iter().map(|(offset, _)| offset).collect();
    assert_eq!(report(&mut shard, &first), [(REPORTED_MAX as u64 + 1, 1)]);
}

#[test]
fn a_view_keeps_its_moment_and_only_commands_count_as_changes() {
    let options = StreamOptions { max_age_ms: Some(500), ..StreamOptions::default() };
    let mut shard = Shard::new(options, Extras::default());
    let options = PullOptions { wait_ms: vec![100], ..PullOptions::default() };
    for name in ["c", "d"] {
        let (options, start) = (options.clone(), Start::Offset(0));
        shard
            .pull(PullOp::PutConsumer { name: name.into(), options, start, replaces: None })
            .unwrap();
    }
    shard.publish(["a", "b"].map(message).to_vec());
    let (messages, state_machine) = (shard.messages(), &shard.replica.state_machine);
    let (info, pull) =
        (state_machine.stream_info(&STREAM).unwrap(), state_machine.describe(&STREAM).unwrap().1);
    let changed_at = state_machine.streams_changed_at();
    let view = state_machine.stream_view(&shard.replica.engine, KeyRange::ALL).unwrap();

    shard.advance(500);
    assert_eq!(shard.messages(), []);
    assert_eq!(shard.replica.state_machine.streams_changed_at(), changed_at);
    shard.run(Op::Stream(StreamOp::Delete { stream: STREAM }));
    assert!(shard.replica.state_machine.streams_changed_at() > changed_at);

    let page = view.read(&ViewQuery::Messages { stream: STREAM, from: 0 });
    assert_eq!(page, Ok(ViewResponse::Messages(messages)));
    let consumers: Vec<_> = info.consumers.into_iter().zip(pull.into_iter().map(Some)).collect();
    for (after, rest) in [("", 0), ("c", 1), ("d", 2)] {
        let page =
            view.read(&ViewQuery::ConsumersWithoutDeferred { stream: STREAM, after: after.into() });
        assert_eq!(page, Ok(ViewResponse::Consumers(consumers[rest..].to_vec())));
    }
    let page = view.read(&ViewQuery::Streams { after: "".into() });
    assert!(matches!(&page, Ok(ViewResponse::Streams(all)) if all[0].1.messages == 2), "{page:?}");
    assert_eq!(view.read(&ViewQuery::Streams { after: STREAM }), Ok(ViewResponse::Streams(vec![])));
}
