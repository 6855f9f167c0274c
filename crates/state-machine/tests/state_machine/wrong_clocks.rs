//! A disputed time ends nothing, and a read of the past is right or refused.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use atoll_api::control_op::ControlOp;
use atoll_api::{
    Command, Decision, Expiry, HistoryLimits, HistoryOp, IntentOp, JoinOp, LeaseOp, NewMessage, Op,
    PartKey, PutOp, Reply, StreamOp, StreamOptions, StreamStep, TimeDispute, Token, TxnId, TxnOp,
    TxnStep, Worker,
};
use atoll_base::{ClientId, Code, EntryKind, KeyspaceId, LeaseId, Sequence, Term, Timestamp};
use atoll_state_machine::MachineLimits;
use atoll_state_machine::stream::PageSize;
use bytes::Bytes;

use crate::support::Replica;

const DAY: u64 = 86_400_000;
const NOW: u64 = 100 * DAY;
const NAME: Bytes = Bytes::from_static(b"jobs");
const WORKER: Worker = Worker { lease: LeaseId(1), number: 1 };
const CORRECT: Op = Op::History(HistoryOp::CorrectTime);
const MAY_BE_AHEAD: TimeDispute = TimeDispute { earlier_ms: DAY, later_ms: 0 };
const MAY_BE_BEHIND: TimeDispute = TimeDispute { earlier_ms: 0, later_ms: DAY };
const REFUSED: Result<u64, Code> = Err(Code::PreconditionFailed);

fn put_op() -> PutOp {
    PutOp { key: "k".into(), ..PutOp::default() }
}

fn put() -> Op {
    Op::Put(put_op())
}

/// A shard with revision 2 at `NOW`, and revision 3 two seconds later.
fn shard() -> Replica {
    let mut shard = Replica::new(MachineLimits::default());
    shard.succeed(NOW, Op::History(HistoryOp::UseFormat6Rules));
    shard.succeed(NOW, put());
    shard.succeed(NOW + 2000, put());
    shard
}

fn run(shard: &mut Replica, stamp: u64, dispute: TimeDispute, ops: &[Op]) {
    let commands: Vec<_> = ops.iter().cloned().map(Command::anonymous).collect();
    let mut entry = shard.entry(stamp, &commands);
    entry.payload = dispute.add_to(entry.payload);
    let (replies, _) = shard.apply(&[entry]);
    assert!(!replies.iter().any(|it| matches!(it, Reply::Failed(_))), "{replies:?}");
    shard.reopen();
}

fn revision_as_of(shard: &Replica, time: u64, wall: u64) -> Result<u64, Code> {
    let (time, wall) = (Timestamp(time), Timestamp(wall));
    let found = shard.state_machine.revisions_as_of(&shard.engine, &shard.range(), time, wall);
    found.map(|it| it.parts[0].1.0).map_err(|failure| failure.code)
}

/// Proposes the empty entries that a leader would.
fn idle_until(shard: &mut Replica, end: u64) {
    let dispute = TimeDispute::default();
    while let Some(at) = shard.state_machine.next_date_check(dispute).filter(|at| at.0 < end) {
        run(shard, at.0, dispute, &[]);
    }
}

/// Lets most clocks jump ahead at `now`, with the entries that a leader would propose in a short
/// transition. Returns the time at its end.
fn jump_ahead(shard: &mut Replica, now: u64, by_ms: u64) -> u64 {
    let end = now + by_ms + 2000;
    let transition = TimeDispute { earlier_ms: by_ms, later_ms: 0 };
    for (stamp, dispute) in [(now + by_ms, transition), (end, TimeDispute::default())] {
        if shard.state_machine.next_date_check(dispute).is_some_and(|at| at.0 <= stamp) {
            run(shard, stamp, dispute, &[]);
        }
    }
    end
}

/// A shard with revision 4 whose dates a clock that is a day behind has overwritten, and its time.
fn shard_set_back() -> (Replica, u64) {
    let mut shard = shard();
    let now = NOW - DAY + 70_000;
    shard.succeed(NOW - DAY + 9000, put());
    shard.succeed(now, CORRECT);
    (shard, now)
}

fn publish(delay_ms: u64) -> Op {
    let messages = vec![NewMessage { delay_ms, ..NewMessage::default() }];
    Op::Stream(StreamOp::Publish { stream: NAME, messages })
}

fn create_stream(shard: &mut Replica, max_age_ms: Option<u64>) {
    let options = StreamOptions { max_age_ms, ..StreamOptions::default() };
    let join = JoinOp {
        stream: NAME,
        consumer: NAME,
        worker: WORKER,
        prefetch: 9,
        from: None,
        by_key: false,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    };
    let grant = LeaseOp::Grant { id: Some(WORKER.lease), ttl_ms: 5000, lock_delay_ms: 0 };
    shard.succeed(NOW + 2000, Op::Lease(grant));
    shard.succeed(NOW + 2000, Op::Stream(StreamOp::Create { stream: NAME, options }));
    shard.succeed(NOW + 2000, Op::Stream(StreamOp::Join(join)));
}

fn delivered(shard: &Replica) -> Vec<u64> {
    let held =
        shard.state_machine.deliveries(&shard.engine, &NAME, &NAME, WORKER, Token(0), u64::MAX);
    held.unwrap().iter().map(|it| it.message.offset).collect()
}

#[test]
fn durations_end_by_the_earliest_time() {
    let mut shard = shard();
    create_stream(&mut shard, Some(DAY / 2));
    shard.succeed(NOW + 2000, Op::ExpiringPut(put_op(), Expiry::After(9000)));
    shard.succeed(NOW + 2000, publish(9000));
    let has_key = |it: &Replica| it.state_machine.get(&it.engine, b"k", None).unwrap().is_some();

    run(
        &mut shard,
        NOW + DAY + 3000,
        MAY_BE_AHEAD,
        &[Op::ExpireKeys, publish(1000), publish(DAY / 4)],
    );
    assert_eq!((has_key(&shard), delivered(&shard)), (true, vec![]));
    run(&mut shard, NOW + DAY + 11_000, MAY_BE_AHEAD, &[Op::ExpireKeys]);
    assert_eq!((has_key(&shard), delivered(&shard)), (false, vec![1]));
    // The later time is accepted: the first message is too old, and the third still waits.
    run(&mut shard, NOW + DAY + 70_000, TimeDispute::default(), &[]);
    assert_eq!(delivered(&shard), [2]);
}

#[test]
fn delay_that_began_in_the_future_restarts_and_outlasts_a_clock_that_is_behind() {
    let mut shard = shard();
    create_stream(&mut shard, None);
    run(&mut shard, NOW + DAY + 3000, MAY_BE_AHEAD, &[publish(8000)]);
    run(&mut shard, NOW + 4000, TimeDispute::default(), &[]);
    // Most clocks go back for a moment.
    run(&mut shard, NOW + 5000, MAY_BE_AHEAD, &[]);
    run(&mut shard, NOW + 11_999, TimeDispute::default(), &[]);
    assert_eq!(delivered(&shard), [0; 0]);
    run(&mut shard, NOW + 12_000, TimeDispute::default(), &[]);
    assert_eq!(delivered(&shard), [1]);
}

#[test]
fn only_commands_that_begin_a_duration_depend_on_the_time() {
    let in_txn = |step| {
        let inner = TxnOp { otherwise: vec![step], ..TxnOp::default() };
        Op::Txn(TxnOp { then: vec![TxnStep::Txn(inner)], ..TxnOp::default() })
    };
    let pause = |until| {
        Op::Stream(StreamOp::Control { stream: NAME, name: NAME, op: ControlOp::Pause(until) })
    };
    let message =
        TxnStep::Stream(StreamStep::Publish { stream: NAME, message: NewMessage::default() });
    for max_age_ms in [None, Some(DAY)] {
        let mut shard = shard();
        create_stream(&mut shard, max_age_ms);
        for (op, expected) in [
            (put(), false),
            (Op::ExpiringPut(put_op(), Expiry::At(Timestamp(5))), false),
            (Op::ExpiringPut(put_op(), Expiry::After(5)), true),
            (in_txn(TxnStep::Put(put_op())), false),
            (in_txn(TxnStep::ExpiringPut(put_op(), Expiry::After(5))), true),
            (in_txn(message.clone()), max_age_ms.is_some()),
            (publish(0), max_age_ms.is_some()),
            (publish(5), true),
            (pause(None), false),
            (pause(Some(Expiry::After(5))), true),
        ] {
            assert_eq!(shard.state_machine.begins_duration(&op), expected, "{op:?}");
        }
    }
}

#[test]
fn dates_that_a_wrong_correction_has_overwritten_are_refused() {
    let mut shard = shard();
    shard.succeed(NOW - DAY + 9000, put());
    let ask = |time| revision_as_of(&shard, time, NOW - DAY + 9000);
    assert_eq!([NOW + 1000, NOW + 3000].map(ask), [Ok(2), REFUSED]);
    shard.succeed(NOW - DAY + 70_000, CORRECT);
    // The clock is set. The refusal needs no further entry, and outlasts one.
    assert_eq!(revision_as_of(&shard, NOW + 1000, NOW + 80_000), REFUSED);
    run(&mut shard, NOW + 81_000, TimeDispute::default(), &[put()]);
    let ask = |time| revision_as_of(&shard, time, NOW + 90_000);
    assert_eq!([NOW + 1000, NOW + 80_000, NOW + 81_000].map(ask), [REFUSED, REFUSED, Ok(5)]);

    let mut limits = HistoryLimits::default();
    limits.age = Some(Duration::from_secs(3600));
    assert_eq!(shard.state_machine.history_excess(limits, Timestamp(NOW + 90_000)), None);
}

#[test]
fn overwritten_dates_are_refused_after_a_return_in_several_jumps() {
    for jumps in [2, 3, 5, 24] {
        let (mut shard, mut now) = shard_set_back();
        for _ in 0..jumps {
            now = jump_ahead(&mut shard, now, DAY / jumps);
        }
        assert_eq!(revision_as_of(&shard, NOW + 1000, now), REFUSED, "{jumps} jumps");
        // The clocks are right again, so a sleep spares the times since their return.
        let woken = jump_ahead(&mut shard, now + 9000, DAY / 2);
        assert_eq!(revision_as_of(&shard, now, woken), Ok(4), "{jumps} jumps");
    }
}

#[test]
fn overwritten_dates_are_refused_after_several_jumps_in_one_transition() {
    let (mut shard, now) = shard_set_back();
    for jumps in 1..=8 {
        let earlier_ms = jumps * DAY / 8;
        run(&mut shard, now + earlier_ms, TimeDispute { earlier_ms, later_ms: 0 }, &[]);
    }
    assert_eq!(revision_as_of(&shard, NOW + 1000, now + DAY), REFUSED);
}

#[test]
fn overwritten_dates_are_refused_after_steps_that_no_leader_has_seen() {
    for steps in [2, 3] {
        let (mut shard, now) = shard_set_back();
        for step in 1..=steps {
            run(&mut shard, now + step * DAY / steps, TimeDispute::default(), &[]);
        }
        assert_eq!(revision_as_of(&shard, NOW + 1000, now + DAY), REFUSED, "{steps} steps");
    }
}

#[test]
fn short_sleeps_after_a_right_correction_leave_the_past_readable() {
    let (mut shard, corrected) = shard_set_back();
    let mut now = corrected;
    for _ in 0..12 {
        idle_until(&mut shard, now + DAY);
        now = jump_ahead(&mut shard, now + DAY, DAY / 24);
    }
    assert!(!shard.state_machine.has_suspect_dates());
    assert_eq!(revision_as_of(&shard, corrected + 1000, now), Ok(4));
}

#[test]
fn changes_under_a_clock_that_was_behind_without_a_correction_are_refused() {
    let mut shard = shard();
    shard.succeed(NOW - DAY + 9000, put());
    shard.succeed(NOW + 20_000, put());
    let ask = |time| revision_as_of(&shard, time, NOW + 30_000);
    assert_eq!([NOW + 1000, NOW + 5000, NOW + 20_000].map(ask), [Ok(2), REFUSED, Ok(5)]);
}

#[test]
fn dates_that_a_clock_has_overwritten_on_its_way_back_from_the_future_are_refused() {
    let mut shard = shard();
    shard.succeed(NOW + 20 * DAY, put());
    shard.succeed(NOW - DAY, CORRECT);
    shard.succeed(NOW + 20_000, put());
    let ask = |time| revision_as_of(&shard, time, NOW + 30_000);
    assert_eq!([NOW + 1000, NOW + 20_000].map(ask), [REFUSED, Ok(5)]);
}

#[test]
fn dates_between_two_jumps_ahead_are_refused() {
    let mut shard = shard();
    run(&mut shard, NOW + DAY + 3000, MAY_BE_AHEAD, &[put()]);
    run(&mut shard, NOW + 2 * DAY + 9000, TimeDispute { earlier_ms: 2 * DAY, later_ms: 0 }, &[]);
    run(&mut shard, NOW + 2 * DAY + 11_000, TimeDispute::default(), &[]);
    let ask = |time| revision_as_of(&shard, time, NOW + 3 * DAY);
    assert_eq!([NOW + 2500, NOW + 8000, NOW + 2 * DAY].map(ask), [Ok(3), REFUSED, Ok(4)]);
}

#[test]
fn dates_of_a_transition_that_ends_in_an_outage_are_refused() {
    let mut shard = shard();
    run(&mut shard, NOW + DAY + 3000, MAY_BE_AHEAD, &[put()]);
    run(&mut shard, NOW + 2 * DAY, TimeDispute::default(), &[]);
    let ask = |time| revision_as_of(&shard, time, NOW + 3 * DAY);
    assert_eq!([NOW + 2500, NOW + 8000, NOW + DAY + 4000].map(ask), [Ok(3), REFUSED, Ok(4)]);
}

#[test]
fn outage_that_is_as_long_as_the_jump_is_noticed_by_its_new_leader() {
    for (dispute, expected) in [(TimeDispute::default(), REFUSED), (MAY_BE_AHEAD, Ok(3))] {
        let mut shard = shard();
        run(&mut shard, NOW + DAY + 3000, MAY_BE_AHEAD, &[put()]);
        let stamps = [
            (EntryKind::Empty, dispute),
            (EntryKind::Commands, dispute),
            (EntryKind::Commands, TimeDispute::default()),
        ];
        for (kind, dispute) in stamps {
            let mut entry = shard.entry(NOW + DAY + 5000, &[]);
            (entry.term, entry.kind) = (Term(2), kind);
            entry.payload = dispute.add_to(entry.payload);
            shard.apply(&[entry]);
            shard.reopen();
        }
        assert_eq!(revision_as_of(&shard, NOW + 8000, NOW + 2 * DAY), expected);
    }
}

#[test]
fn idle_shard_notices_that_its_dates_were_a_little_ahead() {
    let mut shard = shard();
    let ahead = TimeDispute { earlier_ms: 15_000, later_ms: 0 };
    run(&mut shard, NOW + 18_000, ahead, &[put()]);
    while let Some(at) = shard.state_machine.next_date_check(ahead).filter(|at| at.0 < NOW + 55_000)
    {
        run(&mut shard, at.0, ahead, &[]);
    }
    run(&mut shard, NOW + 40_000, TimeDispute::default(), &[]);
    assert_eq!(revision_as_of(&shard, NOW + 10_000, NOW + DAY), REFUSED);
}

#[test]
fn times_after_a_right_correction_stay_readable() {
    let mut shard = shard();
    shard.succeed(NOW + DAY, put());
    shard.succeed(NOW + 9000, CORRECT);
    idle_until(&mut shard, NOW + 20 * DAY);
    assert!(!shard.state_machine.has_suspect_dates());
    // A second fault spares the times in between.
    shard.succeed(NOW + 20 * DAY, put());
    shard.succeed(NOW + 30 * DAY, put());
    shard.succeed(NOW + 21 * DAY, CORRECT);
    let ask = |time| revision_as_of(&shard.installed(), time, NOW + 21 * DAY);
    let times = [NOW + 1000, NOW + 5000, NOW + DAY / 2, NOW + 20 * DAY + 1];
    assert_eq!(times.map(ask), [Ok(2), REFUSED, Ok(4), REFUSED]);
}

#[test]
fn dates_that_were_briefly_ahead_are_refused_without_a_correction() {
    let mut shard = shard();
    run(&mut shard, NOW + 13_000, TimeDispute { earlier_ms: 9000, later_ms: 0 }, &[put()]);
    assert_eq!(shard.state_machine.next_date_check(TimeDispute::default()), Some(Timestamp(0)));
    run(&mut shard, NOW + 6000, TimeDispute::default(), &[]);
    let ask = |time| revision_as_of(&shard, time, NOW + 20_000);
    assert_eq!([NOW + 3000, NOW + 5000, NOW + 13_000].map(ask), [Ok(3), REFUSED, Ok(4)]);
}

#[test]
fn dates_that_a_transaction_has_moved_ahead_are_refused() {
    for (ahead_ms, expected) in [(4000, Ok(3)), (9000, REFUSED)] {
        let mut shard = shard();
        let txn = TxnId { client: ClientId(5), sequence: Sequence(1) };
        let anchor = PartKey { keyspace: KeyspaceId(9), key: "z".into() };
        let part = TxnOp { then: vec![TxnStep::Put(put_op())], ..TxnOp::default() };
        let prepare = IntentOp::Prepare { txn, key: "k".into(), anchor, part, guards: Vec::new() };
        shard.succeed(NOW + 3000, Op::Intent(prepare));
        let (decision, time) = (Decision::Commit, Some(Timestamp(NOW + 3000 + ahead_ms)));
        let resolve = IntentOp::Resolve { txn, key: "k".into(), decision, time };
        run(&mut shard, NOW + 3000, TimeDispute::default(), &[Op::Intent(resolve), put()]);
        let ask = |time| revision_as_of(&shard, time, NOW + 20_000);
        assert_eq!([NOW + 2500, NOW + 6000, NOW + 12_000].map(ask), [Ok(3), expected, Ok(5)]);
    }
}

#[test]
fn sleep_is_refused_only_if_a_change_got_a_date_from_before_it() {
    for has_early_change in [false, true] {
        let mut shard = shard();
        if has_early_change {
            run(&mut shard, NOW + 3000, MAY_BE_BEHIND, &[put()]);
        }
        run(&mut shard, NOW + DAY + 4000, MAY_BE_AHEAD, &[put()]);
        for ms in (6000..70_000).step_by(2000) {
            run(&mut shard, NOW + DAY + ms, MAY_BE_AHEAD, &[]);
        }
        run(&mut shard, NOW + DAY + 70_000, TimeDispute::default(), &[]);
        let ask = |time| revision_as_of(&shard, time, NOW + DAY + 70_000);
        let in_sleep = if has_early_change { REFUSED } else { Ok(3) };
        assert_eq!([NOW + 2500, NOW + DAY / 2].map(ask), [Ok(3), in_sleep]);
    }
}

#[test]
fn restart_changes_nothing_when_only_the_latest_time_goes_back() {
    let hashes = [false, true].map(|restarts| {
        let mut shard = shard();
        create_stream(&mut shard, None);
        run(&mut shard, NOW + DAY + 3000, MAY_BE_AHEAD, &[publish(60_000)]);
        for earlier_ms in [DAY, DAY / 2] {
            let mut entry = shard.entry(NOW + earlier_ms + 4000, &[]);
            entry.payload = TimeDispute { earlier_ms, later_ms: 0 }.add_to(entry.payload);
            if restarts {
                shard.reopen();
            }
            shard.apply(&[entry]);
        }
        shard.state_machine.state_hash(&shard.engine).unwrap()
    });
    assert_eq!(hashes[0], hashes[1]);
}

#[test]
fn read_since_a_time_misses_nothing_after_format_2_has_dated_messages_too_late() {
    for misdated in 1..8 {
        let mut shard = Replica::new(MachineLimits::default());
        let options = StreamOptions::default();
        shard.succeed(NOW, Op::Stream(StreamOp::Create { stream: NAME, options }));
        // The true time of each message is `NOW` plus its offset.
        for offset in 1..=misdated {
            shard.succeed(NOW + DAY + offset, publish(0));
        }
        shard.succeed(NOW + misdated, CORRECT);
        for offset in misdated + 1..=8 {
            shard.succeed(NOW + offset, publish(0));
        }
        let Replica { state_machine, engine, .. } = &shard;
        let page = state_machine
            .messages(engine, &NAME, None, misdated, PageSize { messages: 2, bytes: u64::MAX })
            .unwrap();
        let stamps = Vec::from_iter(page.messages.iter().map(|it| it.appended_at.0));
        assert_eq!(stamps, [NOW + DAY + misdated, NOW + misdated + 1]);
        for offset in 1..=8 {
            let found = state_machine.offset_since(engine, &NAME, Timestamp(NOW + offset)).unwrap();
            // With inherited times, each of these reads would begin at the first message.
            assert!([1, offset].contains(&found), "{found} for {offset}, {misdated} misdated");
        }
    }
}

#[test]
fn dispute_that_ends_without_a_jump_leaves_no_doubt() {
    let mut shard = shard();
    run(&mut shard, NOW + 3000, MAY_BE_BEHIND, &[put()]);
    run(&mut shard, NOW + 9000, TimeDispute::default(), &[]);
    assert!(!shard.state_machine.has_suspect_dates());
    assert_eq!(revision_as_of(&shard, NOW + 4000, NOW + 2 * DAY), Ok(4));
}

#[test]
#[cfg(feature = "injected-bugs")]
fn bug_that_reads_overwritten_dates_is_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};

    let is_refused = |bug| {
        inject(bug);
        let (mut shard, now) = shard_set_back();
        run(&mut shard, now + DAY, TimeDispute::default(), &[]);
        revision_as_of(&shard, NOW + 1000, now + DAY) == REFUSED
    };
    assert_eq!([Some(InjectedBug::OverwrittenDatesRead), None].map(is_refused), [false, true]);
}
