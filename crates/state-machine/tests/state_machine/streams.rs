//! Random stream commands. Checks the invariants of `atoll_state_machine::stream` against the
//! results that publishers and workers see.
//!
//! With the feature `injected-bugs`, also checks that each injected bug is detected.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{BTreeMap, BTreeSet};

use crate::support::{Replica, SHARD, plain_join};
use atoll_api::{
    Appended, Command, Delivery, DeliveryId, JoinOp, KeyRange, LeaseOp, Message, NewMessage, Op,
    PutOp, Reply, Retention, StreamOp, StreamOptions, StreamReply, StreamStep, Token, TxnOp,
    TxnResult, TxnStep, Worker, dead_letters_of,
};
use atoll_base::{KeyspaceId, LeaseId, Revision, Rng, Term, Timestamp};
use atoll_state_machine::stream::PageSize;
use atoll_state_machine::{Effect, MachineLimits, SnapshotWriter, StreamEffect};
use atoll_storage::{Engine, MemEngine};
use bytes::Bytes;

const WORK: Bytes = Bytes::from_static(b"jobs");
const LOG: Bytes = Bytes::from_static(b"log");
const PLAIN: Bytes = Bytes::from_static(b"plain");
const BY_KEY: Bytes = Bytes::from_static(b"by key");
const CONSUMERS: [(Bytes, Bytes); 3] = [(WORK, PLAIN), (WORK, BY_KEY), (LOG, PLAIN)];
const TRIES: u64 = 3;

/// The replica under test and the results that publishers and workers received.
struct World {
    replica: Replica,
    /// A replica that applies the same entries and is never restarted.
    twin: Replica,
    /// Off while a bug is injected, so that the invariant for that bug has to catch it.
    compares_hashes: bool,
    rng: Rng,
    now: u64,
    /// Bodies and keys by stream and offset.
    published: BTreeMap<(Bytes, u64), (Bytes, Bytes)>,
    ids: BTreeMap<(Bytes, Bytes), (u64, u64)>,
    settled: BTreeSet<(Bytes, Bytes, u64)>,
    /// Messages without tries left.
    dead: BTreeSet<(Bytes, Bytes, u64)>,
    workers: BTreeSet<(Bytes, Bytes, Worker)>,
    /// The start offset of each consumer.
    starts: BTreeMap<(Bytes, Bytes), u64>,
    /// Deliveries that are over.
    old: Vec<DeliveryId>,
    /// When delayed messages are due.
    due: BTreeMap<(Bytes, u64), u64>,
    /// Messages in the pause after their last try.
    last_pauses: BTreeSet<(Bytes, Bytes, u64)>,
    /// How far the leader's clock is behind.
    behind_ms: u64,
    steps: BTreeMap<&'static str, u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            replica: Replica::new(MachineLimits::default()),
            twin: Replica::new(MachineLimits::default()),
            compares_hashes: true,
            rng: Rng::new(seed),
            now: 1_000_000,
            published: BTreeMap::new(),
            ids: BTreeMap::new(),
            settled: BTreeSet::new(),
            dead: BTreeSet::new(),
            workers: BTreeSet::new(),
            starts: BTreeMap::new(),
            old: Vec::new(),
            due: BTreeMap::new(),
            last_pauses: BTreeSet::new(),
            behind_ms: 0,
            steps: BTreeMap::new(),
        };
        let work = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
        let log = StreamOptions { max_messages: Some(12), ..StreamOptions::default() };
        for (stream, options) in [(WORK, work), (LOG, log)] {
            world.done(StreamOp::Create { stream, options });
        }
        world
    }

    fn run(&mut self, op: Op) -> Reply {
        let stamp = self.now - self.behind_ms;
        let reply = self.replica.run(stamp, Command::anonymous(op.clone()));
        let is_publish = matches!(op, Op::Stream(StreamOp::Publish { .. }));
        let invariant = if is_publish { "STREAM-1" } else { "APPLY-1" };
        let twin = self.twin.run(stamp, Command::anonymous(op));
        assert_eq!(twin, reply, "{invariant}: replicas reply differently");
        for effect in std::mem::take(&mut self.replica.effects) {
            self.count(&effect);
        }
        reply
    }

    fn count(&mut self, effect: &Effect) {
        if let Effect::Stream(StreamEffect::Retrying { .. }) = effect {
            *self.steps.entry("pause").or_default() += 1;
        }
    }

    fn stream(&mut self, op: StreamOp) -> Result<StreamReply, String> {
        match self.run(Op::Stream(op)) {
            Reply::Stream(reply) => Ok(reply),
            Reply::Failed(failure) => Err(failure.message),
            other => panic!("{other:?}"),
        }
    }

    fn done(&mut self, op: StreamOp) {
        assert_eq!(self.stream(op), Ok(StreamReply::Done));
    }

    fn has(&self, (stream, consumer, worker): &(Bytes, Bytes, Worker)) -> Vec<Delivery> {
        let Replica { state_machine, engine, .. } = &self.replica;
        state_machine.deliveries(engine, stream, consumer, *worker, Token(0), u64::MAX).unwrap()
    }

    fn kept(&self, stream: &Bytes) -> BTreeSet<u64> {
        let Replica { state_machine, engine, .. } = &self.replica;
        let all = state_machine.messages(engine, stream, None, 0, PageSize::UNLIMITED).unwrap();
        all.messages.iter().map(|message| message.offset).collect()
    }

    fn is_upgraded(&self) -> bool {
        self.replica.has_upgraded_rules()
    }

    fn redrive(&mut self) {
        let Replica { state_machine, engine, .. } = &self.replica;
        let (dead, limit) = (dead_letters_of(&WORK), self.rng.range(1, 3));
        let Ok(letters) = state_machine.messages(
            engine,
            &dead,
            None,
            0,
            PageSize { messages: limit, bytes: u64::MAX },
        ) else {
            return;
        };
        let op = StreamOp::Redrive { stream: WORK, before: u64::MAX, limit };
        let Ok(StreamReply::Published(all)) = self.stream(op) else { panic!("not redriven") };
        assert_eq!(all.len(), letters.messages.len(), "STREAM-9");
        for (letter, Appended { offset, .. }) in letters.messages.into_iter().zip(all) {
            let (consumer, origin) = origin_of(&letter);
            let other = if consumer == PLAIN { BY_KEY } else { PLAIN };
            self.settled.insert((WORK, other, offset));
            self.dead.remove(&(WORK, consumer, origin));
            self.published.insert((WORK, offset), (letter.body, letter.key));
            *self.steps.entry("redrive").or_default() += 1;
        }
    }

    fn publish(&mut self) {
        let stream = if self.rng.chance(2, 3) { WORK } else { LOG };
        let count = self.rng.range(1, 4);
        let mut messages = Vec::new();
        for _ in 0..count {
            let id =
                self.rng.chance(1, 2).then(|| Bytes::from(format!("id {}", self.rng.below(9))));
            let key = Bytes::from(format!("k{}", self.rng.below(3)));
            let body = Bytes::from(self.rng.next_u64().to_string());
            let delay_ms = if self.rng.chance(1, 6) { self.rng.below(40_000) } else { 0 };
            messages.push(NewMessage { id, key, body, delay_ms, ..NewMessage::default() });
        }
        let op = StreamOp::Publish { stream: stream.clone(), messages: messages.clone() };
        let Ok(StreamReply::Published(all)) = self.stream(op) else { panic!("not published") };
        for (message, Appended { offset, duplicate }) in messages.into_iter().zip(all) {
            let known = message.id.clone().and_then(|id| self.ids.get(&(stream.clone(), id)));
            let known = known.filter(|(_, at)| self.now < at + 120_000).map(|(offset, _)| *offset);
            assert_eq!(known.is_some(), duplicate, "STREAM-1: {message:?} is at {offset}");
            if let Some(known) = known {
                assert_eq!(known, offset, "STREAM-1");
                *self.steps.entry("duplicate").or_default() += 1;
                continue;
            }
            if let Some(id) = message.id {
                self.ids.insert((stream.clone(), id), (offset, self.now));
            }
            self.due.insert((stream.clone(), offset), self.now + message.delay_ms);
            let content = (message.body, message.key);
            let before = self.published.insert((stream.clone(), offset), content);
            assert_eq!(before, None, "STREAM-1: offset {offset} was given twice");
        }
    }

    fn join(&mut self) {
        let (stream, consumer) = self.rng.pick(&CONSUMERS).unwrap().clone();
        let worker = Worker { lease: LeaseId(self.rng.range(1, 5)), number: self.rng.below(2) };
        let info = self.replica.state_machine.stream_info(&stream).unwrap();
        let from = self.rng.below(info.next + 3);
        let join = JoinOp {
            stream: stream.clone(),
            consumer: consumer.clone(),
            worker,
            prefetch: self.rng.range(1, 4),
            from: Some(from),
            by_key: consumer == BY_KEY,
            tries: Some(TRIES),
            hold_ms: None,
            reports: false,
            may_lapse: false,
            is_runner: false,
        };
        let kept = self.kept(&stream);
        if self.stream(StreamOp::Join(join)).is_ok() {
            if !self.starts.contains_key(&(stream.clone(), consumer.clone())) {
                // A new consumer doesn't get the messages that were removed before.
                let removed = (1..info.next).filter(|offset| !kept.contains(offset));
                self.settled.extend(removed.map(|at| (stream.clone(), consumer.clone(), at)));
            }
            self.starts
                .entry((stream.clone(), consumer.clone()))
                .or_insert(from.clamp(info.first, info.next));
            self.workers.insert((stream, consumer, worker));
        }
    }

    /// Runs a random worker action on a current or past delivery.
    fn work(&mut self) {
        let all: Vec<_> = self.workers.iter().cloned().collect();
        let Some(of) = self.rng.pick(&all).cloned() else { return };
        let has = self.has(&of);
        let (stream, consumer, worker) = of.clone();
        if self.rng.chance(1, 12) {
            self.done(StreamOp::Leave { stream, consumer, worker });
            self.workers.remove(&of);
            return;
        }
        if self.rng.chance(1, 5)
            && let Some(delivery) = self.rng.pick(&self.old).cloned()
        {
            let refused = self.stream(StreamOp::Ack(delivery.clone()));
            assert!(refused.is_err(), "STREAM-3: {delivery:?} is over and was acknowledged");
            return;
        }
        let Some(Delivery { token, failures, message, .. }) = self.rng.pick(&has).cloned() else {
            return;
        };
        let offset = message.offset;
        let delivery =
            DeliveryId { stream: stream.clone(), consumer: consumer.clone(), offset, token };
        self.old.push(delivery.clone());
        let name = (stream, consumer, offset);
        if self.rng.chance(2, 3) {
            self.done(StreamOp::Ack(delivery));
            assert!(self.settled.insert(name), "STREAM-4: {offset} was settled twice");
            *self.steps.entry("ack").or_default() += 1;
        } else {
            self.done(StreamOp::Nak { delivery, pause_ms: None });
            self.failed(name, failures + 1);
        }
    }

    fn failed(&mut self, name: (Bytes, Bytes, u64), failures: u64) {
        if failures == TRIES {
            assert!(self.settled.insert(name.clone()), "STREAM-4: {name:?} was settled twice");
            self.dead.insert(name);
            *self.steps.entry("dead letter").or_default() += 1;
        }
    }

    fn lease(&mut self) {
        let id = LeaseId(self.rng.range(1, 5));
        if self.replica.state_machine.lease(id).is_none() {
            let grant = LeaseOp::Grant { id: Some(id), ttl_ms: 5000, lock_delay_ms: 0 };
            self.run(Op::Lease(grant));
            return;
        }
        if self.rng.chance(2, 3) {
            return;
        }
        let ended: Vec<_> =
            self.workers.iter().filter(|(_, _, worker)| worker.lease == id).cloned().collect();
        let mut had = Vec::new();
        for of in &ended {
            for Delivery { token, failures, message, .. } in self.has(of) {
                let (stream, consumer, offset) = (of.0.clone(), of.1.clone(), message.offset);
                had.push(((stream.clone(), consumer.clone(), offset), failures + 1));
                self.old.push(DeliveryId { stream, consumer, offset, token });
            }
            self.workers.remove(of);
        }
        self.run(Op::Lease(LeaseOp::Revoke { id }));
        *self.steps.entry("lease end").or_default() += 1;
        for (name, failures) in had {
            match failures == TRIES && name.1 == BY_KEY && self.is_upgraded() {
                true => drop(self.last_pauses.insert(name)),
                false => self.failed(name, failures),
            }
        }
        for (stream, consumer, worker) in &ended {
            let Replica { state_machine, engine, .. } = &self.replica;
            let has = state_machine.deliveries(engine, stream, consumer, *worker, Token(0), 1);
            assert!(has.is_err(), "STREAM-7: {worker:?} is still joined");
        }
    }

    fn end_pause(&mut self) {
        let paused =
            self.replica.state_machine.timed().into_iter().filter_map(|effect| match effect {
                Effect::Stream(StreamEffect::Retrying { delivery, .. }) => Some(delivery),
                _ => None,
            });
        let paused: Vec<_> = paused.collect();
        if let Some(delivery) = self.rng.pick(&paused).cloned() {
            let name = (delivery.stream.clone(), delivery.consumer.clone(), delivery.offset);
            self.done(StreamOp::EndBackoff { delivery, term: Term(1) });
            if self.last_pauses.remove(&name) {
                self.failed(name, TRIES);
            }
        }
    }

    /// Replaces the replica with one installed from its snapshot.
    fn move_by_snapshot(&mut self) {
        let Replica { state_machine, engine, .. } = &self.replica;
        let hash = state_machine.state_hash(engine).unwrap();
        let other = MemEngine::new();
        let mut writer = SnapshotWriter::new(SHARD, KeyspaceId::DEFAULT, KeyRange::ALL);
        other.write(writer.begin()).unwrap();
        while let Some(batch) = writer.clear(&other).unwrap() {
            other.write(batch).unwrap();
        }
        for chunk in state_machine.snapshot_chunks(engine.view(), 200).unwrap() {
            other.write(writer.install(&chunk.unwrap()).unwrap()).unwrap();
        }
        other.write(writer.finish().unwrap()).unwrap();
        self.replica.engine = other;
        self.replica.reopen();
        if self.compares_hashes {
            assert_eq!(self.replica.hash(), hash);
        }
    }

    fn step(&mut self) {
        self.now += self.rng.below(2000);
        let choice = self.rng.below(21);
        // A message that is published by a clock that is behind comes early.
        self.behind_ms = if choice > 4 && self.rng.chance(1, 8) { 300_000 } else { 0 };
        match choice {
            0..=4 => self.publish(),
            20 if self.is_upgraded() && self.rng.chance(1, 3) => {
                self.run(Op::UseFormat4Rules);
                self.run(Op::History(atoll_api::HistoryOp::UseFormat5Rules));
            }
            20 if self.is_upgraded() => self.redrive(),
            20 if self.rng.chance(1, 4) => drop(self.run(Op::UpgradeRules)),
            5 | 6 => self.join(),
            7 | 8 => self.lease(),
            9..=11 => self.end_pause(),
            12 if self.rng.chance(1, 4) => self.move_by_snapshot(),
            12 => self.replica.reopen(),
            _ => self.work(),
        }
        self.check();
    }

    /// Checks the invariants.
    fn check(&mut self) {
        if self.compares_hashes {
            assert_eq!(
                self.replica.hash(),
                self.twin.state_machine.state_hash(&self.twin.engine).unwrap()
            );
        }
        let mut live = BTreeMap::new();
        for of in &self.workers {
            for Delivery { message, .. } in self.has(of) {
                let (stream, consumer, offset) = (&of.0, &of.1, message.offset);
                let name = (stream.clone(), consumer.clone(), offset);
                assert!(!self.settled.contains(&name), "STREAM-4: {name:?} came again");
                let due = self.due.get(&(stream.clone(), offset));
                assert!(due <= Some(&self.now), "{name:?} came at {}, not {due:?}", self.now);
                let (body, _) = &self.published[&(stream.clone(), offset)];
                assert_eq!(*body, message.body);
                let other = live.insert(name, of);
                assert_eq!(other, None, "STREAM-3: {offset} of {consumer:?} has two workers");
            }
        }
        for (stream, consumer, offset) in live.keys().filter(|(_, consumer, _)| *consumer == BY_KEY)
        {
            let key = &self.published[&(stream.clone(), *offset)].1;
            let start = self.starts[&(stream.clone(), consumer.clone())];
            let before = self.published.range((stream.clone(), start)..(stream.clone(), *offset));
            for ((_, other), _) in before.filter(|(_, (_, other))| other == key) {
                let name = (stream.clone(), consumer.clone(), *other);
                assert!(self.settled.contains(&name), "STREAM-5: {offset} came before {other}");
            }
        }
        self.check_kept();
        self.check_removed();
    }

    fn check_removed(&mut self) {
        let state_machine = &self.replica.state_machine;
        let (status, kept) = (state_machine.stream_status(&WORK).unwrap(), self.kept(&WORK));
        assert_eq!(status.messages, kept.len() as u64, "STREAM-8: the count is wrong");
        let is_cleaning = state_machine.next_stream_cleaning() == Some(Timestamp(0));
        if !self.is_upgraded() || is_cleaning || status.info.consumers.is_empty() {
            return;
        }
        let mut info = status.info.clone();
        state_machine
            .list_deferred(&*self.replica.engine.view(), &WORK, &mut info, usize::MAX)
            .unwrap();
        for offset in &kept {
            let mut consumers = info.consumers.iter();
            let is_needed =
                consumers.any(|it| it.cursor <= *offset || it.unacknowledged.contains(offset));
            assert!(is_needed, "STREAM-8: {offset} is settled and kept");
        }
        if status.messages < status.info.next - status.info.first {
            *self.steps.entry("gap").or_default() += 1;
        }
    }

    fn check_kept(&self) {
        let Replica { state_machine, engine, .. } = &self.replica;
        let info = state_machine.stream_info(&WORK).unwrap();
        let kept = self.kept(&WORK);
        for consumer in &info.consumers {
            let start = self.starts[&(WORK, consumer.name.clone())];
            for (_, offset) in self.published.range((WORK, start)..(WORK, u64::MAX)).map(|(k, _)| k)
            {
                let is_settled = self.settled.contains(&(WORK, consumer.name.clone(), *offset));
                assert!(is_settled || kept.contains(offset), "STREAM-2: {offset} was removed");
            }
        }
        for stream in [WORK, LOG] {
            let name = dead_letters_of(&stream);
            let Ok(letters) = state_machine.messages(engine, &name, None, 0, PageSize::UNLIMITED)
            else {
                continue;
            };
            let found = letters.messages.iter().map(origin_of);
            let found = found.map(|(consumer, offset)| (stream.clone(), consumer, offset));
            let found: BTreeSet<_> = found.collect();
            let wanted = self.dead.iter().filter(|(of, ..)| *of == stream).cloned().collect();
            assert_eq!(found, wanted, "STREAM-4: dead letters of {stream:?}");
            assert_eq!(found.len(), letters.messages.len(), "STREAM-4: a dead letter came twice");
        }
    }
}

/// The consumer at which a dead letter failed, and the offset that it had.
fn origin_of(letter: &Message) -> (Bytes, u64) {
    let header = |name: &str| &letter.headers.iter().find(|(header, _)| header == name).unwrap().1;
    let offset = std::str::from_utf8(header("atoll-offset")).unwrap().parse().unwrap();
    (header("atoll-consumer").clone(), offset)
}

#[test]
fn transaction_acknowledges_publishes_and_writes_at_once_or_not_at_all() {
    let mut world = World::new(1);
    let publish = |body: &'static str| {
        let message = NewMessage { body: Bytes::from(body), ..NewMessage::default() };
        TxnStep::Stream(StreamStep::Publish { stream: LOG, message })
    };
    let put = PutOp { key: Bytes::from("k"), value: Bytes::from("v"), ..PutOp::default() };
    let ack = |token| {
        let token = Token(token);
        let delivery = DeliveryId { stream: WORK, consumer: PLAIN, offset: 1, token };
        TxnStep::Stream(StreamStep::Ack(delivery))
    };
    world.run(Op::Lease(LeaseOp::Grant { id: Some(LeaseId(1)), ttl_ms: 5000, lock_delay_ms: 0 }));
    let worker = Worker { lease: LeaseId(1), number: 1 };
    let join = plain_join(WORK, PLAIN, worker, 1);
    world.stream(StreamOp::Join(join)).unwrap();
    let job = NewMessage { body: Bytes::from("job"), ..NewMessage::default() };
    world.stream(StreamOp::Publish { stream: WORK, messages: vec![job] }).unwrap();
    let token = world.has(&(WORK, PLAIN, worker))[0].token.0;

    let nowhere = TxnStep::Stream(StreamStep::Publish {
        stream: Bytes::from("none"),
        message: NewMessage::default(),
    });
    for refused in [ack(token + 1), nowhere] {
        let then = vec![TxnStep::Put(put.clone()), publish("no"), ack(token), refused];
        let reply = world.run(Op::Txn(TxnOp { then, ..TxnOp::default() }));
        assert!(matches!(reply, Reply::Failed(_)), "{reply:?}");
        let info = world.replica.state_machine.stream_info(&LOG).unwrap();
        assert_eq!((info.next, world.replica.state_machine.revision().0), (1, 1));
    }

    let then = vec![publish("done"), TxnStep::Put(put), ack(token), publish("and more")];
    let reply = world.run(Op::Txn(TxnOp { then, ..TxnOp::default() }));
    let at = |offset| {
        let all = vec![Appended { offset, duplicate: false }];
        TxnResult::Stream(StreamReply::Published(all))
    };
    let done = TxnResult::Stream(StreamReply::Done);
    let results = vec![at(1), TxnResult::Put { previous: None }, done, at(2)];
    assert_eq!(reply, Reply::Txn { revision: Revision(2), succeeded: true, results });
    assert_eq!(world.replica.state_machine.stream_info(&WORK).unwrap().consumers[0].held, 0);
}

#[test]
fn random_commands_keep_the_invariants_of_streams() {
    let mut steps: BTreeMap<&'static str, u64> = BTreeMap::new();
    for seed in 1..=8 {
        let mut world = World::new(seed);
        (0..350).for_each(|_| world.step());
        for (step, count) in world.steps {
            *steps.entry(step).or_default() += count;
        }
    }
    for step in ["ack", "pause", "duplicate", "dead letter", "lease end", "redrive", "gap"] {
        assert!(steps.get(step).is_some_and(|count| *count > 5), "{step} is rare: {steps:?}");
    }
}

#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};
    let bugs = [
        (InjectedBug::OldDeliveryAcked, "STREAM-3"),
        (InjectedBug::DeadLetterDropped, "STREAM-4"),
        (InjectedBug::OpenMessageRemoved, "STREAM-2"),
        (InjectedBug::KeyOrderIgnored, "STREAM-5"),
        (InjectedBug::OpenNotInSnapshot, "STREAM-"),
        (InjectedBug::IdsNotInSnapshot, "STREAM-1"),
    ];
    for (bug, invariant) in bugs {
        let caught = (1..=50).find_map(|seed| {
            let run = std::panic::catch_unwind(|| {
                inject(Some(bug));
                let mut world = World { compares_hashes: false, ..World::new(seed) };
                (0..250).for_each(|_| world.step());
            });
            inject(None);
            let panic = run.err()?;
            let text = panic.downcast_ref::<String>().cloned();
            Some((seed, text.unwrap_or_else(|| "a panic without text".to_owned())))
        });
        let (seed, text) = caught.unwrap_or_else(|| panic!("{bug:?} was not caught"));
        println!("{bug:?} caught by seed {seed}: {text:.120}");
        // Two deferred messages that are both the first of their key share an entry of an index.
        let is_in_backlog =
            matches!(bug, InjectedBug::KeyOrderIgnored) && text.contains("STREAM-14");
        assert!(text.contains(invariant) || is_in_backlog, "{bug:?} was caught as {text}");
    }
}
