//! Random commands against a model, through restarts, snapshots, splits, merges and restores
//! (STREAM-10 to STREAM-12).

use std::collections::BTreeMap;

use atoll_api::pull_op::{
    Acks, Conditional, Extras, Keep, PullOp, PullOptions, PullReply, Rejected, Rollup, Sent, Start,
    Verdict, matches,
};
use atoll_api::pull_query::{PullQuery, PullResponse};
use atoll_api::{
    AbsorbOp, Command, KeyRange, MergeOp, Message, Op, Reply, SplitOp, StreamOp, StreamOptions,
};
use atoll_base::{Code, Epoch, KeyspaceId, Rng, ShardId};
use atoll_state_machine::{MachineLimits, SnapshotWriter, StateMachine};
use atoll_storage::{Engine, MemEngine};
use bytes::Bytes;

use super::shard::{STREAM, Shard, message, offsets};
use crate::support::{Replica, SHARD};

const SUBJECTS: [&str; 4] = ["a", "a.x", "a.y", "b.x"];
const FILTERS: [&str; 5] = ["a", "a.x", "a.*", "*.x", ">"];
const CONSUMERS: [&str; 3] = ["c", "d", "e"];
const RIGHT: ShardId = ShardId(9);
const KEYS: KeyRange = KeyRange { start: Bytes::from_static(b"b"), end: None };

#[derive(Default)]
struct Consumer {
    options: PullOptions,
    cursor: u64,
    last_until: u64,
    sequence: u64,
    /// Due time and deliveries, by offset.
    open: BTreeMap<u64, (u64, u64)>,
}

impl Consumer {
    fn selects(&self, subject: &str) -> bool {
        let filters = &self.options.filters;
        filters.is_empty() || filters.iter().any(|filter| matches(filter, subject.as_bytes()))
    }

    fn has_deliveries_after(&self, deliveries: u64) -> bool {
        self.options.deliveries_max == 0 || deliveries < self.options.deliveries_max
    }

    fn due_after(&self, deliveries: u64, now: u64) -> u64 {
        now + self.options.wait_ms[(deliveries as usize).min(2) - 1]
    }
}

#[derive(Default)]
struct Model {
    extras: Extras,
    max_messages: Option<u64>,
    last: u64,
    messages: BTreeMap<u64, &'static str>,
    consumers: BTreeMap<&'static str, Consumer>,
}

impl Model {
    fn of(&self, filter: &str) -> Vec<u64> {
        let all = self.messages.iter();
        let all = all.filter(|(_, subject)| matches(filter.as_bytes(), subject.as_bytes()));
        all.map(|(offset, _)| *offset).collect()
    }

    fn publish(&mut self, subject: &'static str, one: &Conditional) -> Result<u64, Rejected> {
        let same = self.of(subject);
        let last_of_subject = same.last().copied().unwrap_or(0);
        let replaces = (1..=same.len() as u64).contains(&self.extras.per_subject_max);
        let is_full = self.max_messages.is_some_and(|max| self.messages.len() as u64 >= max);
        if one.last.is_some_and(|last| last != self.last) {
            return Err(Rejected::Last(self.last));
        } else if one.last_of_subject.is_some_and(|last| last != last_of_subject) {
            return Err(Rejected::Last(last_of_subject));
        } else if replaces && self.extras.discard_new_per_subject {
            return Err(Rejected::PerSubject);
        } else if is_full && !replaces && self.extras.discard_new {
            return Err(Rejected::Messages);
        }
        self.messages.retain(|_, other| match one.rollup {
            Rollup::None => true,
            Rollup::Subject => *other != subject,
            Rollup::All => false,
        });
        self.last += 1;
        self.messages.insert(self.last, subject);
        self.follow_consumers();
        self.limit_subjects();
        Ok(self.last)
    }

    fn limit_subjects(&mut self) {
        let max = self.extras.per_subject_max as usize;
        for subject in SUBJECTS.into_iter().filter(|_| max > 0) {
            for offset in self.of(subject).into_iter().rev().skip(max) {
                self.messages.remove(&offset);
            }
        }
    }

    fn follow_consumers(&mut self) {
        self.messages.retain(|offset, subject| {
            let all = self.consumers.values().filter(|consumer| consumer.selects(subject));
            let mut wanted = all.map(|it| *offset >= it.cursor || it.open.contains_key(offset));
            match self.extras.keep {
                Keep::Limits => true,
                Keep::UntilAcked => wanted.all(|is_wanted| is_wanted),
                Keep::WhileWanted => wanted.any(|is_wanted| is_wanted),
            }
        });
    }

    fn clean(&mut self) {
        self.follow_consumers();
        self.limit_subjects();
        while self.max_messages.is_some_and(|max| self.messages.len() as u64 > max) {
            self.messages.pop_first();
        }
        for consumer in self.consumers.values_mut() {
            consumer.open.retain(|offset, _| self.messages.contains_key(offset));
        }
    }

    /// The due messages, the fresh ones, and the matches after them.
    fn scan(&self, name: &str, limit: usize, now: u64) -> (Vec<u64>, Vec<u64>, Vec<u64>) {
        let it = &self.consumers[name];
        let mut due: Vec<_> =
            it.open.iter().map(|(at, (due, count))| (*due, *at, *count)).collect();
        due.retain(|(due, _, count)| *due > now || it.has_deliveries_after(*count));
        let room = match it.options.pending_max {
            0 => limit,
            max => (max as usize).saturating_sub(due.len()),
        };
        due.sort_unstable();
        let due: Vec<_> = due.iter().filter(|it| it.0 <= now).map(|it| it.1).take(limit).collect();
        let is_latest = |offset: u64, subject: &str| {
            !self.of(subject).iter().any(|other| (offset + 1..it.last_until).contains(other))
        };
        let ahead = self.messages.range(it.cursor..);
        let ahead = ahead.filter(|(at, subject)| it.selects(subject) && is_latest(**at, subject));
        let mut fresh: Vec<u64> = ahead.map(|(offset, _)| *offset).collect();
        let rest = fresh.split_off(fresh.len().min(room).min(limit - due.len()));
        (due, fresh, rest)
    }
}

struct Run {
    rng: Rng,
    shard: Shard,
    model: Model,
    /// Whether the replica is ever loaded from its engine or from a snapshot.
    reloads: bool,
    /// While the shard is split, its left half.
    left: Option<Replica>,
    epoch: u64,
    /// The messages that a backup has copied, and the stream's edits at that time.
    copied: (Vec<Message>, u64),
    redeliveries: u64,
}

impl Run {
    fn new(seed: u64, reloads: bool) -> Self {
        let mut rng = Rng::new(seed);
        let extras = Extras {
            keep: [Keep::Limits, Keep::UntilAcked, Keep::WhileWanted][seed as usize % 3],
            discard_new: rng.chance(1, 3),
            per_subject_max: rng.below(4),
            discard_new_per_subject: rng.chance(1, 6),
            allows_rollup: true,
            ..Extras::default()
        };
        let max_messages = rng.chance(1, 2).then_some(7);
        let options = StreamOptions { max_messages, ..StreamOptions::default() };
        let shard = Shard::new(options, extras.clone());
        let model = Model { extras, max_messages, ..Model::default() };
        let copied = (Vec::new(), 0);
        Self { rng, shard, model, reloads, left: None, epoch: 2, copied, redeliveries: 0 }
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        *self.rng.pick(all).unwrap()
    }

    fn step(&mut self) {
        let name = self.pick(&CONSUMERS);
        let exists = self.model.consumers.contains_key(name);
        match self.rng.below(40) {
            0..10 => self.publish(),
            10 => self.remove(),
            11 => self.configure(),
            12..15 => self.shard.advance(self.rng.below(150)),
            15 => {
                self.reload();
                // A loaded replica asks for an entry. Both runs must have the same log.
                let replica = &mut self.shard.replica;
                replica.apply(&[replica.entry(self.shard.now, &[])]);
            }
            16 => self.reshape(),
            17 | 18 => self.copy(),
            19 if self.left.is_none() => self.restore(),
            _ if !exists => self.create(name),
            20 => {
                self.shard.run(Op::Stream(StreamOp::DeleteConsumer {
                    stream: STREAM,
                    consumer: name.into(),
                }));
                self.model.consumers.remove(name);
            }
            21..31 => self.fetch(name),
            _ => self.settle(name),
        }
        self.model.clean();
        self.compare();
    }

    fn compare(&mut self) {
        let filter = self.pick(&FILTERS);
        let (shard, model) = (&self.shard, &self.model);
        assert_eq!(offsets(&shard.messages()), model.of(">"));
        assert_eq!(shard.describe().next, model.last + 1);
        let last = shard.query(PullQuery::Last { subject: filter.into() });
        let Ok(PullResponse::Last(last)) = last else { panic!("{last:?}") };
        assert_eq!(last.map(|it| it.offset), model.of(filter).pop(), "last of {filter}");
        let counts = SUBJECTS.map(|subject| (Bytes::from(subject), model.of(subject).len() as u64));
        let counts = counts.into_iter().filter(|it| it.1 > 0 && matches(filter.as_bytes(), &it.0));
        assert_eq!(
            shard.query(PullQuery::Subjects { filter: filter.into(), after: Bytes::new() }),
            Ok(PullResponse::Subjects { counts: counts.collect(), resume: None })
        );
        for (name, consumer) in &model.consumers {
            let (page, (due, fresh, rest)) = (shard.scan(name, 2), model.scan(name, 2, shard.now));
            assert_eq!((offsets(&page.due), offsets(&page.fresh)), (due, fresh), "{name}");
            assert_eq!(page.more, rest.len() as u64, "{name}");
            let all = model.scan(name, 0, shard.now).2;
            match shard.count(name) {
                Some((count, _)) => assert_eq!(count, all.len() as u64, "{name}"),
                // Only a scan finds the last message of each subject.
                None => assert!(consumer.cursor < consumer.last_until, "{name} has no count"),
            }
            assert_eq!(page.resume, rest.first().copied().unwrap_or(model.last + 1), "{name}");
        }
    }

    fn publish(&mut self) {
        let (mut all, mut expected) = (Vec::new(), Vec::new());
        for _ in 0..self.rng.range(1, 4) {
            let subject = self.pick(&SUBJECTS);
            let (mut one, near) =
                (message(subject), self.model.last.saturating_sub(self.rng.below(2)));
            match self.rng.below(40) {
                0..4 => one.last = Some(near),
                4..8 => one.last_of_subject = Some(self.pick(&[0, near])),
                8 | 9 => one.rollup = Rollup::Subject,
                10 => one.rollup = Rollup::All,
                _ => {}
            }
            expected.push(self.model.publish(subject, &one));
            all.push(one);
        }
        assert_eq!(self.shard.publish(all), expected);
    }

    fn remove(&mut self) {
        let from = self.model.last.saturating_sub(self.rng.below(8));
        let (before, filter) = (from + self.rng.below(6), self.pick(&FILTERS));
        let gone = self.model.of(filter).into_iter().filter(|at| (from..before).contains(at));
        let count = gone.filter_map(|offset| self.model.messages.remove(&offset)).count() as u64;
        let reply = self.shard.pull(PullOp::Remove { from, before, filter: Some(filter.into()) });
        assert_eq!(reply, Ok(PullReply::Removed { count, resume: before }));
    }

    fn configure(&mut self) {
        if self.model.extras.keep == Keep::Limits {
            self.model.extras.per_subject_max = self.rng.below(4);
            let (options, extras) = (self.shard.describe().options, self.model.extras.clone());
            self.shard.pull(PullOp::Configure { options, extras, creates: false }).unwrap();
        }
    }

    fn create(&mut self, name: &'static str) {
        let mut consumer = Consumer::default();
        let filters = (0..self.rng.below(3)).map(|_| self.pick(&FILTERS).into()).collect();
        let (deliveries_max, pending_max) = (self.rng.below(4), self.pick(&[0, 3]));
        let wait_ms = vec![100, 200];
        consumer.options =
            PullOptions { filters, wait_ms, deliveries_max, pending_max, ..PullOptions::default() };
        let mut start = Start::Offset(0);
        if self.model.extras.keep != Keep::UntilAcked {
            consumer.options.acks = self.pick(&[Acks::None, Acks::All, Acks::Explicit]);
            start = self.pick(&[start, Start::Last, Start::New, Start::LastPerSubject]);
        }
        let next = self.model.last + 1;
        let last = self.model.messages.iter().rfind(|(_, subject)| consumer.selects(subject));
        match start {
            Start::Last => consumer.cursor = last.map_or(next, |(offset, _)| *offset),
            Start::New => consumer.cursor = next,
            Start::LastPerSubject => consumer.last_until = next,
            Start::Offset(_) | Start::Time(_) => {}
        }
        self.shard.put(name, consumer.options.clone(), start).unwrap();
        self.model.consumers.insert(name, consumer);
    }

    fn fetch(&mut self, name: &'static str) {
        let (limit, now) = (self.rng.range(1, 5), self.shard.now);
        let (due, fresh, rest) = self.model.scan(name, limit as usize, now);
        let page = self.shard.scan(name, limit);
        let it = self.model.consumers.get_mut(name).unwrap();
        if self.model.extras.keep == Keep::Limits {
            let max = it.options.deliveries_max;
            it.open.retain(|_, (due, deliveries)| *due > now || max == 0 || *deliveries < max);
        }
        let mut expected = Vec::new();
        for offset in due.into_iter().chain(fresh) {
            let deliveries = it.open.remove(&offset).map_or(1, |open| open.1 + 1);
            if it.options.acks != Acks::None {
                it.open.insert(offset, (it.due_after(deliveries, now), deliveries));
            }
            it.sequence += 1;
            self.redeliveries += u64::from(deliveries > 1);
            expected.push(Some(Sent { sequence: it.sequence, deliveries }));
        }
        it.cursor = rest.first().copied().unwrap_or(self.model.last + 1);
        assert_eq!(self.shard.take(name, &page).as_ref(), Ok(&expected));
        if !expected.is_empty() {
            assert_eq!(self.shard.take(name, &page), Err(Code::PreconditionFailed));
        }
    }

    fn settle(&mut self, name: &'static str) {
        let nak = Verdict::Nak { delay_ms: self.pick(&[0, 50]) };
        let verdict =
            self.pick(&[Verdict::Ack, Verdict::Ack, Verdict::Term, Verdict::Progress, nak]);
        let (it, now) = (self.model.consumers.get_mut(name).unwrap(), self.shard.now);
        let delivered: Vec<_> = it.open.iter().filter(|(_, open)| open.1 > 0).collect();
        let Some(&(&offset, &(_, deliveries))) = self.rng.pick(&delivered) else { return };
        let stored = self.shard.messages().into_iter().find(|it| it.offset == offset).unwrap();
        let stamp = stored.appended_at.0;
        // Any other time is that of another message which had this offset.
        let time = *self
            .rng
            .pick(&[None, Some(0), Some(stamp), Some(stamp - 1), Some(stamp + 1)])
            .unwrap();
        let is_stale = time.is_some_and(|it| it.abs_diff(stamp) == 1);
        match verdict {
            _ if is_stale => {}
            Verdict::Ack if it.options.acks == Acks::All => {
                it.open.retain(|at, open| *at > offset || open.1 == 0);
            }
            Verdict::Ack | Verdict::Term => _ = it.open.remove(&offset),
            Verdict::Nak { delay_ms } => _ = it.open.insert(offset, (now + delay_ms, deliveries)),
            Verdict::Progress => {
                _ = it.open.insert(offset, (it.due_after(deliveries, now), deliveries))
            }
        }
        let verdicts = [(offset, verdict), (self.model.last + 1, Verdict::Ack)];
        let Some(time) = time else { return self.shard.settle(name, &verdicts) };
        let verdicts = verdicts.map(|(offset, verdict)| (offset, verdict, time)).into();
        self.shard.pull(PullOp::SettleDated { consumer: name.into(), verdicts }).unwrap();
    }

    fn reload(&mut self) {
        let by_snapshot = self.rng.chance(1, 2);
        if !self.reloads || self.left.is_some() {
            return;
        }
        let replica = &mut self.shard.replica;
        if by_snapshot {
            let other = MemEngine::new();
            let mut writer = SnapshotWriter::new(SHARD, KeyspaceId::DEFAULT, KeyRange::ALL);
            other.write(writer.begin()).unwrap();
            while let Some(batch) = writer.clear(&other).unwrap() {
                other.write(batch).unwrap();
            }
            for chunk in replica.state_machine.snapshot_chunks(replica.engine.view(), 200).unwrap()
            {
                other.write(writer.install(&chunk.unwrap()).unwrap()).unwrap();
            }
            other.write(writer.finish().unwrap()).unwrap();
            replica.engine = other;
        }
        replica.reopen();
    }

    /// Splits the stream off into another shard, or merges that back.
    fn reshape(&mut self) {
        self.epoch += 2;
        let (epoch, closed_at) = (Epoch(self.epoch), Epoch(self.epoch - 1));
        let Some(left) = self.left.take() else {
            let split = SplitOp { key: KEYS.start, child: RIGHT, epoch, record: Bytes::new() };
            assert!(matches!(self.shard.run(Op::Split(split)), Reply::Reshaped { .. }));
            let (mut right, limits) =
                (Replica::new(MachineLimits::default()), MachineLimits::default());
            right.engine = self.shard.replica.engine.clone();
            right.state_machine =
                StateMachine::open(RIGHT, KeyspaceId::DEFAULT, KEYS, limits, &right.engine)
                    .unwrap();
            self.left = Some(std::mem::replace(&mut self.shard.replica, right));
            return;
        };
        self.shard.run(Op::Merge(MergeOp::Close(closed_at)));
        self.shard.replica = left;
        let absorb = MergeOp::Absorb(AbsorbOp { epoch, right: RIGHT, closed_at, range: KEYS });
        assert!(matches!(self.shard.run(Op::Merge(absorb)), Reply::Reshaped { .. }));
    }

    /// Copies new messages as a backup does. Some of them are removed before it ends.
    fn copy(&mut self) {
        let edits = self.shard.describe().edits;
        if edits != self.copied.1 {
            self.copied = (Vec::new(), edits);
        }
        let last = self.copied.0.last().map_or(0, |message| message.offset);
        self.copied.0.extend(self.shard.messages().into_iter().filter(|it| it.offset > last));
    }

    fn restore(&mut self) {
        self.copy();
        self.shard = self.shard.restored(std::mem::take(&mut self.copied).0);
        for consumer in self.model.consumers.values_mut() {
            consumer.open.values_mut().for_each(|open| *open = (self.shard.now, 0));
        }
    }
}

#[test]
fn random_commands_match_the_model() {
    let mut redeliveries = 0;
    for seed in 0..15 {
        println!("seed {seed}");
        let hashes = [false, true].map(|reloads| {
            let mut run = Run::new(seed, reloads);
            (0..160).for_each(|_| run.step());
            redeliveries += run.redeliveries;
            run.shard.replica.hash()
        });
        assert_eq!(hashes[0], hashes[1]);
    }
    assert!(redeliveries > 50, "{redeliveries}");
}

/// Commands meet sweeps that are half done and streams that are over their limits, in one replica
/// that applies batches and in one that restarts after each entry.
#[test]
fn replicas_stay_equal_while_the_cleanup_is_behind() {
    for seed in 0..3 {
        let Run { mut rng, shard: mut restarted, model, .. } = Run::new(seed, true);
        let (mut steady, mut extras) = (Run::new(seed, false).shard.replica, model.extras);
        let (mut entries, mut behind) = (Vec::new(), 0);
        for _ in 0..80 {
            let name = *rng.pick(&CONSUMERS).unwrap();
            let (consumers, stream) =
                (restarted.replica.state_machine.describe(&STREAM).unwrap().1, STREAM);
            let op = match (rng.below(8), consumers.iter().find(|it| it.name == name)) {
                (0 | 1, _) => PullOp::Publish(
                    (0..70).map(|_| message(rng.pick(&SUBJECTS).unwrap())).collect(),
                ),
                (2, _) => {
                    let max_messages = Some(rng.range(50, 400));
                    extras.per_subject_max = *rng.pick(&[0, 0, 30]).unwrap();
                    let options = StreamOptions { max_messages, ..StreamOptions::default() };
                    PullOp::Configure { options, extras: extras.clone(), creates: false }
                }
                (_, None) => {
                    let filters = vec![(*rng.pick(&FILTERS).unwrap()).into()];
                    let options = PullOptions {
                        filters,
                        wait_ms: vec![50],
                        idle_ms: 150,
                        ..Default::default()
                    };
                    let (name, start) = (name.into(), Start::Offset(0));
                    PullOp::PutConsumer { name, options, start, replaces: None }
                }
                (3..6, Some(found)) => {
                    let page = restarted.scan(name, 40);
                    let offsets = [offsets(&page.due), offsets(&page.fresh)].concat();
                    let (consumer, version) = (name.into(), found.version);
                    PullOp::Take { consumer, version, offsets, cursor: page.resume }
                }
                (_, Some(found)) => {
                    let acks =
                        (found.floor.1..found.cursor).step_by(2).map(|at| (at, Verdict::Ack));
                    PullOp::Settle { consumer: name.into(), verdicts: acks.collect() }
                }
            };
            restarted.now += rng.below(30);
            let replica = &mut restarted.replica;
            let command = Command::anonymous(Op::Stream(StreamOp::Pull { stream, op }));
            let entry = [replica.entry(restarted.now, &[command])];
            replica.apply(&entry);
            entries.extend(entry);
            behind +=
                u64::from(replica.state_machine.next_stream_cleaning().is_some_and(|at| at.0 == 0));
            replica.reopen();
            if rng.chance(1, 4) {
                steady.apply(&std::mem::take(&mut entries));
                assert_eq!(steady.hash(), replica.hash(), "seed {seed}");
            }
        }
        assert!(behind > 0 || extras.keep == Keep::UntilAcked, "seed {seed}");
    }
}
