//! Workers that report which messages their programs have received (STREAM-13).

use atoll_api::{
    Command, DeliveryId, JoinOp, LeaseOp, NewMessage, Op, Reply, StreamOp, StreamOptions, Token,
    Worker, WorkerReport, WorkerState,
};
use atoll_base::{Code, LeaseId, Term};
use atoll_state_machine::{Effect, MachineLimits, StreamEffect};
use bytes::Bytes;

use crate::support::{Replica, plain_join};

const JOBS: Bytes = Bytes::from_static(b"jobs");
const CONSUMER: Bytes = Bytes::from_static(b"c");

/// A replica that restarts after every command. Worker 1 has the messages 1 to 3, with the tokens 1
/// to 3.
struct Shard(Replica);

fn worker(number: u64) -> Worker {
    Worker { lease: LeaseId(1), number }
}

impl Shard {
    fn new() -> Self {
        let mut shard = Self(Replica::new(MachineLimits::default()));
        let grant = LeaseOp::Grant { id: Some(LeaseId(1)), ttl_ms: 5000, lock_delay_ms: 0 };
        for op in [Op::Lease(grant), Op::UpgradeRules] {
            shard.0.run(1000, Command::anonymous(op));
        }
        shard.run(StreamOp::Create { stream: JOBS, options: StreamOptions::default() }).unwrap();
        shard.join(1, 3);
        let messages = vec![NewMessage::default(); 3];
        shard.run(StreamOp::Publish { stream: JOBS, messages }).unwrap();
        shard
    }

    fn run(&mut self, op: StreamOp) -> Result<(), Code> {
        let reply = self.0.run(1000, Command::anonymous(Op::Stream(op)));
        let hash = self.0.hash();
        self.0.reopen();
        assert_eq!(self.0.hash(), hash);
        if let Reply::Failed(failure) = reply { Err(failure.code) } else { Ok(()) }
    }

    fn join(&mut self, number: u64, prefetch: u64) {
        let plain = plain_join(JOBS, CONSUMER, worker(number), prefetch);
        let join = JoinOp { hold_ms: Some(500), reports: true, ..plain };
        self.run(StreamOp::Join(join)).unwrap();
    }

    fn report(
        &mut self,
        (of, number): (u64, u64),
        started: u64,
        state: WorkerState,
    ) -> Result<(), Code> {
        let (stream, consumer, worker, started) = (JOBS, CONSUMER, worker(of), Token(started));
        self.run(StreamOp::Report(WorkerReport {
            stream,
            consumer,
            worker,
            number,
            started,
            state,
        }))
    }

    /// The offset, the failures and the suspicion of each message of a worker.
    fn has(&self, number: u64) -> Vec<(u64, u64, bool)> {
        let Replica { state_machine, engine, .. } = &self.0;

        let all =
            state_machine.deliveries(engine, &JOBS, &CONSUMER, worker(number), Token(0), u64::MAX);
        all.unwrap().iter().map(|it| (it.message.offset, it.failures, it.is_suspect)).collect()
    }

    /// The deliveries whose holds run, and those that are paused.
    fn timers(&self) -> (Vec<u64>, Vec<DeliveryId>) {
        let (mut held, mut paused) = (Vec::new(), Vec::new());
        for effect in self.0.state_machine.timed() {
            match effect {
                Effect::Stream(StreamEffect::Held { delivery, .. }) => held.push(delivery.offset),
                Effect::Stream(StreamEffect::Retrying { delivery, .. }) => paused.push(delivery),
                _ => {}
            }
        }
        (held, paused)
    }

    fn end_pauses(&mut self) {
        for delivery in self.timers().1 {
            self.run(StreamOp::EndBackoff { delivery, term: Term(1) }).unwrap();
        }
    }
}

#[test]
fn holds_run_only_for_started_messages() {
    let mut shard = Shard::new();
    assert_eq!(shard.timers().0, [0; 0]);
    shard.report((1, 1), 1, WorkerState::Reserving(Token(2))).unwrap();
    assert_eq!(shard.timers().0, [1]);
}

#[test]
fn crash_fails_started_messages_and_reserved_suspects() {
    let mut shard = Shard::new();
    shard.report((1, 1), 1, WorkerState::Crashed).unwrap();
    shard.join(2, 3);
    shard.end_pauses();
    assert_eq!(shard.has(2), [(1, 1, true), (2, 0, true), (3, 0, true)]);

    shard.report((2, 1), 0, WorkerState::Reserving(Token(5))).unwrap();
    shard.report((2, 2), 0, WorkerState::Crashed).unwrap();
    shard.join(3, 3);
    shard.end_pauses();
    assert_eq!(shard.has(3), [(3, 0, true), (1, 2, true), (2, 1, true)]);
}

#[test]
fn idle_worker_takes_the_oldest_waiting_message_of_a_busy_one() {
    let mut shard = Shard::new();
    shard.join(2, 1);
    shard.report((1, 1), 1, WorkerState::Busy).unwrap();
    assert_eq!((shard.has(1).len(), shard.has(2)), (2, vec![(2, 0, false)]));
    let lost = shard.report((1, 2), 1, WorkerState::Reserving(Token(2)));
    assert_eq!(lost, Err(Code::PreconditionFailed));
    shard.report((1, 3), 1, WorkerState::Reserving(Token(3))).unwrap();
    shard.report((1, 4), 1, WorkerState::Busy).unwrap();
    shard.join(3, 1);
    assert_eq!(shard.has(3), [], "a reserved message stays");
}

#[test]
fn late_report_does_not_make_a_worker_busy() {
    let mut shard = Shard::new();
    shard.report((1, 2), 0, WorkerState::Reserving(Token(1))).unwrap();
    shard.report((1, 1), 0, WorkerState::Busy).unwrap();
    shard.join(2, 1);
    assert_eq!((shard.has(1).len(), shard.has(2).len()), (3, 0));
}
