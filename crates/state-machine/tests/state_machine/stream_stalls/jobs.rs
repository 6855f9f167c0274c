//! Single jobs are listed, cancelled and run at once, wherever they wait.

use atoll_api::queue_op::{FoundJobs, JobsQuery, QueueOp, QueueReply, SelectJobs};
use atoll_api::queued_job::{JobOutcome, QueuedJob, QueuedJobId, QueuedJobState as State};
use atoll_api::{
    Decision, IntentOp, IntentReply, PartKey, StreamStep, TxnId, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{ClientId, KeyspaceId, Sequence};
use atoll_state_machine::stream::{Now, PendingWork, UnopenedIndex};

use super::*;

fn job(offset: u64) -> QueuedJobId {
    QueuedJobId::new(None, offset)
}

impl Shard {
    fn on_jobs(&mut self, op: QueueOp) -> QueueReply {
        match self.entry(&[Op::Stream(StreamOp::Queue { stream: JOBS, op })]).remove(0) {
            Reply::Queue(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn change(&mut self, op: QueueOp) -> JobOutcome {
        let QueueReply::Changed(outcome) = self.on_jobs(op) else { panic!("it is a purge") };
        outcome
    }

    fn pages(&self, select: SelectJobs) -> Vec<FoundJobs> {
        let Replica { state_machine, engine, .. } = &self.restarted;
        let now = Now { earliest: Timestamp(self.now), latest: Timestamp(self.now) };
        let read = |from| {
            let query = JobsQuery { consumer: "a".into(), from, select };
            state_machine.queued_jobs(engine, &JOBS, &query, now, &mut 0).unwrap()
        };
        std::iter::successors(Some(read(0)), |page| page.resume.map(read)).collect()
    }

    /// Also checks their count.
    pub(super) fn jobs(&self, state: State) -> Vec<QueuedJob> {
        let pages = self.pages(SelectJobs::List(state, 700));
        let jobs = Vec::from_iter(pages.into_iter().flat_map(|it| it.jobs));
        let pages = [SelectJobs::Count, SelectJobs::CountDead].map(|it| self.pages(it)).concat();
        let counts = pages.into_iter().flat_map(|it| it.counts).filter(|it| it.0 == state);
        assert_eq!(counts.map(|it| it.1).sum::<u64>(), jobs.len() as u64);
        jobs
    }

    pub(super) fn offsets_in(&self, state: State) -> Vec<u64> {
        self.jobs(state).iter().map(|it| it.id.offset).collect()
    }
}

#[test]
fn jobs_are_changed_before_and_after_a_consumer_has_reached_them() {
    for joins_first in [false, true] {
        let mut shard = Shard::of_format_6(Retention::Work);
        if joins_first {
            shard.join("a", 9);
        }
        let messages = vec![NewMessage::default(); 5];
        let op = QueueOp::PublishAt { messages, due: Timestamp(START + DAY) };
        shard.run(StreamOp::Queue { stream: JOBS, op }).unwrap();
        for offset in [3, 1, 5] {
            assert!(shard.change(QueueOp::Cancel(job(offset))).is_done());
        }
        assert!(shard.change(QueueOp::RunNow(job(4))).is_done());
        let (described, _) = shard.restarted.state_machine.describe(&JOBS).unwrap();
        assert_eq!(described.edits, 1, "an incremental backup must copy the job again");
        assert_eq!(shard.offsets_in(State::Delayed), [2]);
        assert_eq!(shard.jobs(State::Delayed)[0].due_at_ms, Some(START + DAY));
        shard.join("a", 9);
        assert_eq!(shard.jobs(State::InProgress)[0].worker, Some(WORKER.lease));
        assert_eq!(shard.change(QueueOp::Cancel(job(4))), JobOutcome::InProgress);
        assert_eq!(shard.change(QueueOp::Cancel(job(3))), JobOutcome::Gone);
        assert_eq!(shard.held_at(START + DAY), [4, 2]);
    }
}

#[test]
fn cancel_frees_the_key_of_its_job() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join("by key", 9);
    shard.publish("k", DAY, 1).unwrap();
    shard.publish("k", 0, 3).unwrap();
    shard.change(QueueOp::Cancel(job(2)));
    shard.change(QueueOp::Cancel(job(1)));
    assert_eq!(shard.held("by key"), [3]);
}

#[test]
fn cancel_needs_a_work_stream_and_a_published_job() {
    let mut shard = Shard::of_format_6(Retention::Limits);
    let cancel = StreamOp::Queue { stream: JOBS, op: QueueOp::Cancel(job(1)) };
    assert_eq!(shard.run(cancel.clone()), Err(Code::NotFound));
    shard.publish("", 0, 1).unwrap();
    assert_eq!(shard.run(cancel), Err(Code::PreconditionFailed));
}

#[test]
fn last_error_follows_a_job_to_its_dead_letter() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join_with_tries("a", 9, 2);
    shard.publish("", 0, 1).unwrap();
    shard.settle_all("a", |delivery| StreamOp::Fail {
        delivery,
        pause_ms: None,
        reason: "€".repeat(400),
    });
    assert_eq!(shard.jobs(State::Retrying)[0].last_error, Some("€".repeat(341)));
    assert_eq!(shard.restarted.state_machine.backlog_bytes(), 132 + 1023);
    shard.change(QueueOp::RunNow(job(1)));
    assert_eq!(shard.restarted.state_machine.backlog_bytes(), 1024);
    assert_eq!(shard.jobs(State::InProgress)[0].last_error, Some("€".repeat(341)));
    shard.settle_all("a", |delivery| StreamOp::EndHold { delivery, term: Term(1) });
    let dead = shard.jobs(State::Dead).remove(0);
    assert!(dead.failures == 2 && dead.last_error.unwrap().contains("in time"));

    assert_eq!(shard.change(QueueOp::RunNow(dead.id)), JobOutcome::Done(job(2)));
    assert_eq!(shard.change(QueueOp::RunNow(dead.id)), JobOutcome::Gone);
    shard.entry(&[Op::Lease(LeaseOp::Revoke { id: WORKER.lease })]);
    assert!(shard.jobs(State::Retrying).remove(0).last_error.unwrap().contains("session"));
}

#[test]
fn long_queue_is_listed_and_purged_in_parts() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join("a", 1);
    for delay_ms in [DAY, DAY, 0, DAY] {
        shard.publish("", delay_ms, 600).unwrap();
    }
    assert_eq!(shard.offsets_in(State::Waiting), Vec::from_iter(1202..=1800));
    assert_eq!(shard.offsets_in(State::Delayed), Vec::from_iter((1..=1200).chain(1801..=2400)));
    let mut next = Some((0, 2400));
    while let Some((from, before)) = next {
        let reply = shard.on_jobs(QueueOp::Purge { from: job(from), before });
        let QueueReply::Purged { count: ..=1000, rest } = reply else { panic!("{reply:?}") };
        next = rest;
    }
    assert_eq!((shard.held("a"), shard.status().messages), (vec![1201], 2));
}

#[test]
fn prepared_cancel_keeps_only_its_job_from_the_workers() {
    for (decision, held) in [(Decision::Abort, vec![1, 3, 2]), (Decision::Commit, vec![1, 3])] {
        let mut shard = Shard::of_format_6(Retention::Work);
        shard.join("a", 9);
        shard.publish("", 0, 1).unwrap();
        shard.publish("", 1000, 2).unwrap();
        let cancel =
            |offset| TxnStep::Stream(StreamStep::Cancel { stream: JOBS, job: job(offset) });
        let part = TxnOp { then: vec![cancel(1), cancel(2)], ..TxnOp::default() };
        let txn = TxnId { client: ClientId(1), sequence: Sequence(1) };
        let anchor = PartKey { keyspace: KeyspaceId(9), key: "z".into() };
        let prepare = IntentOp::Prepare { txn, key: JOBS, anchor, part, guards: Vec::new() };
        let reply = shard.entry(&[Op::Intent(prepare)]).remove(0);
        let Reply::Intent(IntentReply::Prepared { results, .. }) = &reply else {
            panic!("{reply:?}")
        };
        assert_eq!(*results, [0, 1].map(|deleted| TxnResult::Delete { deleted, previous: vec![] }));
        assert_eq!(shard.held_at(START + 1000), [1, 3]);
        shard.entry(&[Op::Intent(IntentOp::Resolve { txn, key: JOBS, decision, time: None })]);
        assert_eq!(shard.held("a"), held);
    }
}

#[test]
fn delayed_jobs_without_a_worker_are_no_work_until_one_is_due() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.publish("", DAY, 1).unwrap();
    shard.publish("", 1000, 1).unwrap();
    let Replica { state_machine, engine, .. } = &shard.steady;
    assert_eq!(state_machine.pending_work(&JOBS, Timestamp(START))[0].unopened_from, Some(1));
    let search = |now, bytes_max| {
        let search =
            state_machine.find_due(engine, &JOBS, &Bytes::new(), 1, Timestamp(now), bytes_max);
        (search.is_found, search.resume)
    };
    assert_eq!(search(START, u64::MAX), (false, 0));
    assert_eq!(search(START + 1000, 0), (false, 2));
    assert_eq!(search(START + 1000, u64::MAX), (true, 2));
}

#[test]
fn job_that_is_redriven_for_another_consumer_is_no_work_and_not_waiting() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join("a", 9);
    shard.join("b", 9);
    shard.publish("", 0, 1).unwrap();
    shard.settle_all("a", StreamOp::Ack);
    shard.settle_all("b", nak);
    for consumer in ["a", "b"].map(Bytes::from) {
        shard.run(StreamOp::Leave { stream: JOBS, consumer, worker: WORKER }).unwrap();
    }
    shard.redrive(9).unwrap();
    let Replica { state_machine, engine, .. } = &shard.steady;
    let wall = Timestamp(START);
    let has_work = |work: &PendingWork| {
        let search = |from| state_machine.find_due(engine, &JOBS, &work.consumer, from, wall, 9999);
        work.unopened_from.is_none_or(|from| search(from).is_found)
    };
    let pending = state_machine.pending_work(&JOBS, wall);
    assert_eq!(Vec::from_iter(pending.iter().map(has_work)), [false, true]);
    let now = Now { earliest: wall, latest: wall };
    let mut index = UnopenedIndex::default();
    state_machine.update_unopened_index(engine, &JOBS, &mut index, now, 9999, &mut 0);
    let status = state_machine.stream_status_at(&JOBS, Some(&index), now).unwrap().unwrap();
    assert_eq!(Vec::from_iter(status.info.consumers.iter().map(|it| it.waiting)), [0, 1]);
}

impl Shard {
    pub(super) fn transact_on_jobs(&mut self, steps: [StreamStep; 2]) -> Result<(), String> {
        let txn = TxnOp { then: steps.map(TxnStep::Stream).into(), ..TxnOp::default() };
        match self.entry(&[Op::Txn(txn)]).remove(0) {
            Reply::Failed(failure) => Err(failure.to_string()),
            _ => Ok(()),
        }
    }
}

#[test]
fn rescheduled_job_needs_a_new_message_id() {
    let mut shard = Shard::of_format_6(Retention::Work);
    let message = |id: &'static str| NewMessage { id: Some(id.into()), ..NewMessage::default() };
    let first = StreamOp::Publish { stream: JOBS, messages: vec![message("x")] };
    shard.run(first.clone()).unwrap();
    let cancel = || StreamStep::Cancel { stream: JOBS, job: job(1) };
    let publish = |id| StreamStep::Publish { stream: JOBS, message: message(id) };
    assert!(shard.transact_on_jobs([cancel(), publish("x")]).unwrap_err().contains("a new id"));
    assert_eq!(shard.offsets_in(State::Waiting), [1]);
    shard.transact_on_jobs([cancel(), publish("y")]).unwrap();
    shard.run(first).unwrap();
    assert_eq!(shard.offsets_in(State::Waiting), [2]);
}

#[test]
fn finished_retry_goes_to_nobody_after_its_consumer_is_deleted() {
    for (retention, behind) in [(Retention::Work, 0), (Retention::Work, 1), (Retention::Limits, 0)]
    {
        let mut shard = Shard::of_format_6(retention);
        let leave = |name: &'static str| StreamOp::Leave {
            stream: JOBS,
            consumer: name.into(),
            worker: WORKER,
        };
        shard.join("a", 9);
        shard.join("b", 9);
        shard.publish("", 0, 1).unwrap();
        shard.settle_all("a", StreamOp::Ack);
        shard.run(leave("a")).unwrap();
        shard.settle_all("b", nak);
        for _ in 0..behind {
            shard.publish("", 0, 1).unwrap();
        }
        shard.redrive(9).unwrap();
        shard.settle_all("b", StreamOp::Ack);
        assert_eq!(shard.status().info.consumers[0].waiting, behind);
        shard.run(leave("b")).unwrap();
        shard.run(StreamOp::DeleteConsumer { stream: JOBS, consumer: "b".into() }).unwrap();
        shard.join("a", 9);
        assert_eq!(shard.held("a"), Vec::from_iter(2..2 + behind));
    }
}

#[test]
fn job_says_that_it_waits_for_room_among_the_dead_letters() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.update(|update| update.max_bytes = Some(2000)).unwrap();
    shard.join("a", 9);
    shard.publish("", 0, 3).unwrap();
    shard.settle_all("a", |delivery| StreamOp::Fail {
        delivery,
        pause_ms: None,
        reason: "x".repeat(1000),
    });
    let error = shard.jobs(State::Retrying).remove(0).last_error.unwrap();
    assert!(error.contains("room in the dead-letter stream: x"), "{error}");
}

#[test]
fn refusals_of_job_calls_name_their_causes() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join("a", 1);
    shard.publish("", DAY, 1).unwrap();
    let cancel = |job| StreamStep::Cancel { stream: JOBS, job };
    let due = Timestamp(START + 400 * DAY);
    for (step, cause) in [
        (cancel(job(1)), "at offset 1 of jobs twice"),
        (cancel(job(2)), "never had job 2"),
        (cancel(QueuedJobId::new(Some(3), 1)), "has no partitions"),
        (StreamStep::PublishAt { stream: JOBS, message: NewMessage::default(), due }, "365 days"),
    ] {
        let text = shard.transact_on_jobs([cancel(job(1)), step]).unwrap_err();
        assert!(text.contains(cause), "{text}");
    }
    let Replica { state_machine, engine, .. } = &shard.steady;
    let query = JobsQuery { consumer: Bytes::new(), from: 0, select: SelectJobs::Count };
    let now = Now { earliest: due, latest: due };
    let failure = state_machine.queued_jobs(engine, &JOBS, &query, now, &mut 0).unwrap_err();
    assert!(failure.message.contains("the consumer is missing"));
}

#[test]
fn unfinished_retry_of_a_deleted_consumer_goes_to_another() {
    let mut shard = Shard::of_format_6(Retention::Work);
    shard.join("a", 9);
    shard.join("b", 9);
    shard.publish("", 0, 1).unwrap();
    shard.settle_all("a", StreamOp::Ack);
    shard.settle_all("b", nak);
    for name in ["a", "b"] {
        shard.run(StreamOp::Leave { stream: JOBS, consumer: name.into(), worker: WORKER }).unwrap();
    }
    shard.redrive(9).unwrap();
    shard.run(StreamOp::DeleteConsumer { stream: JOBS, consumer: "b".into() }).unwrap();
    shard.join("a", 9);
    assert_eq!(shard.held("a"), [2]);
}
