//! A restore gives back what its backup has saved.
//!
//! Source: `docs/backup.md`. The streams of a shard are saved through a view, and loaded with its
//! keys into a new shard. Ordinary reads of both shards must then agree. The commands follow the
//! order of a backup's files, which `docs/formats/backup.md` describes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use atoll_api::control_op::{SavedSchedule, ScheduleRange};
use atoll_api::pull_load::PullLoad;
use atoll_api::pull_query::Described;
use atoll_api::stream_view::{ViewQuery, ViewResponse};
use atoll_api::{
    BatchWriter, Command, ConsumerInfo, ConsumerPosition, KeyRange, KeyValue, LoadData,
    LoadLeaseOp, LoadOp, Message, Op, PutOp, RangeQuery, Reply, Retention,
};
use atoll_base::{ClusterFormat, Entry, EntryKind, Revision, Rng, Timestamp, cov_mark};
use atoll_node::offline::Stored;
use atoll_state_machine::stream::StreamView;
use atoll_state_machine::{MachineLimits, StateMachine};
use atoll_storage::MemEngine;
use bytes::Bytes;

/// The cleanup of a shard's streams ends within this many entries.
const CLEANUP_ENTRIES_MAX: usize = 20_000;

/// A shard on an engine that no node uses.
pub(crate) type Shard = Stored<StateMachine>;
/// The error is a failed read or command, or a difference.
pub(crate) type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// What ordinary reads show of a stream.
struct Contents {
    messages: BTreeMap<u64, Message>,
    /// The offset of the next message.
    next: u64,
    consumers: Vec<ConsumerInfo>,
    /// The last errors of jobs, by consumer and offset.
    errors: BTreeMap<(Bytes, u64), String>,
    /// When postponed jobs are due, by consumer and offset.
    postponed: BTreeMap<(Bytes, u64), Timestamp>,
    /// A description of each setting of the stream, its consumers and its schedules.
    settings: Vec<String>,
}

/// The commands that load streams, by the files of a backup.
#[derive(Default)]
struct Files {
    streams: Vec<LoadData>,
    messages: Vec<LoadData>,
    positions: Vec<LoadData>,
    additions: Vec<LoadData>,
    errors: Vec<LoadData>,
    postponed: Vec<LoadData>,
    controls: Vec<LoadData>,
}

/// Backs `source` up, restores it and compares both. It applies further entries to `source`.
pub(crate) fn check(source: &mut Shard, rng: &mut Rng) -> Checked {
    let range = source.state.key_range().clone();
    let view = source.state.stream_view(&*source.engine, range.clone());
    // A restore changes the times that are in its future, as they are after a wrong clock.
    let mut time = source.state.clock();
    for name in source.state.stream_names() {
        for found in source.state.rescue_messages(&*source.engine.view(), name) {
            time = time.max(found?.0.appended_at);
        }
    }
    let saved = streams(source, time)?;
    for (name, contents) in &saved {
        check_times(contents).map_err(|it| format!("stream {name:?}: {it}"))?;
    }
    // The view must not see this cleanup. A restored shard may remove what it removes.
    clean_up(source, time)?;
    let cleaned = streams(source, time)?;
    let blocks = view.map(|view| save(&view, rng)).transpose()?.unwrap_or_default();
    let pairs = lasting_pairs(source, &range)?;
    let mut restored = restore(source, blocks, &pairs, time, rng)?;
    clean_up(&mut restored, time)?;
    restored.state.check(&*restored.engine)?;
    same("keys", &pairs, &lasting_pairs(&restored, &KeyRange::ALL)?)?;
    let found = streams(&restored, time)?;
    same("streams", &Vec::from_iter(saved.keys()), &Vec::from_iter(found.keys()))?;
    for (name, found) in &found {
        // An open transaction postpones the cleanup of the streams that it has locked.
        let kept = cleaned.get(name).filter(|_| !source.state.has_unsettled());
        compare(&saved[name], kept, found).map_err(|error| format!("stream {name:?}: {error}"))?;
    }
    let data = LoadData::Pairs(Vec::new());
    let late_load = Op::Load(LoadOp { revision: restored.state.revision(), data });
    apply(&mut restored, Some(Op::Put(PutOp { key: "k".into(), ..PutOp::default() })), time)?;
    let is_refused = apply(&mut restored, Some(late_load), time).is_err();
    same("LOAD-1: refusals of a load after a put", &true, &is_refused)
}

/// The keys in `range` that have no TTL. A restore writes the other ones with ordinary puts.
pub(crate) fn lasting_pairs(shard: &Shard, range: &KeyRange) -> Checked<Vec<KeyValue>> {
    let (mut pairs, mut next) = (Vec::new(), Some(range.start.clone()));
    while let Some(start) = next {
        let query = RangeQuery::new(start, range.key_end());
        let (page, expiries) = shard.state.expiring_range(&*shard.engine.view(), &query)?;
        pairs.extend(page.kvs.into_iter().filter(|kv| expiries.iter().all(|it| it.0 != kv.key)));
        next = page.more;
    }
    Ok(pairs)
}

/// An error unless both are equal.
pub(crate) fn same<T: PartialEq + Debug>(what: &str, expected: &T, found: &T) -> Checked {
    if expected == found {
        return Ok(());
    }
    Err(format!("{what} differ: expected {expected:?}, found {found:?}").into())
}

fn check_times(Contents { messages, .. }: &Contents) -> Checked {
    let times = Vec::from_iter(messages.values().map(|it| (it.offset, it.appended_at)));
    let decreases = Vec::from_iter(times.windows(2).filter(|pair| pair[1].1 < pair[0].1));
    if !decreases.is_empty() {
        return Err(format!("the times of its messages decrease: {decreases:?}").into());
    }
    Ok(())
}

fn compare(saved: &Contents, cleaned: Option<&Contents>, restored: &Contents) -> Checked {
    same("settings", &saved.settings, &restored.settings)?;
    let mut appended_at = Timestamp(0);
    for (offset, message) in &saved.messages {
        // A restore removes the decrease that `check_times` may have allowed.
        appended_at = appended_at.max(message.appended_at);
        let found = restored.messages.get(offset);
        if found.is_some() || cleaned.is_some_and(|it| it.messages.contains_key(offset)) {
            same("messages", &Some(&Message { appended_at, ..message.clone() }), &found)?;
        }
    }
    let offsets = || restored.messages.range(..saved.next).map(|(offset, _)| offset);
    same("added messages", &None, &offsets().find(|it| !saved.messages.contains_key(it)))?;
    // The cleanup may append markers for expired messages, and dead letters only to the original.
    let next_max = cleaned.map_or(u64::MAX, |it| it.next);
    same("next offsets", &restored.next.clamp(saved.next, next_max), &restored.next)?;
    for (before, after) in saved.consumers.iter().zip(&restored.consumers) {
        let work = |consumer: &ConsumerInfo, errors: &BTreeMap<_, String>| {
            let open = BTreeSet::from_iter(&consumer.unacknowledged);
            let left = offsets().filter(|it| **it >= consumer.cursor || open.contains(it));
            Vec::from_iter(left.map(|it| (*it, errors.get(&(consumer.name.clone(), *it)).cloned())))
        };
        let what = format!("the jobs of consumer {:?}", before.name);
        same(&what, &work(before, &saved.errors), &work(after, &restored.errors))?;
    }
    let mut postponed = saved.postponed.clone();
    postponed.retain(|(_, offset), _| restored.messages.contains_key(offset));
    same("times of postponed jobs", &postponed, &restored.postponed)?;
    cov_mark!("a restored stream was compared with its original");
    Ok(())
}

fn streams(shard: &Shard, time: Timestamp) -> Checked<BTreeMap<Bytes, Contents>> {
    let names = shard.state.stream_names();
    names.map(|name| Ok((name.clone(), contents(shard, name, time)?))).collect()
}

fn contents(Stored { state, engine }: &Shard, name: &Bytes, time: Timestamp) -> Checked<Contents> {
    let view = engine.view();
    let mut info = state.stream_info(name)?;
    state.list_deferred(&*view, name, &mut info, usize::MAX)?;
    let (described, pull) = state.describe(name)?;
    let mut settings = vec![format!("{:?}", (info.options, described.extras))];
    for it in &info.consumers {
        settings.push(format!("{:?}", (&it.name, it.by_key, it.tries, it.hold_ms)));
    }
    for mut it in pull {
        // A restore gives clients a day to find the consumer.
        it.options.idle_ms = it.options.idle_ms.min(1);
        settings.push(format!("{:?}", (it.name, it.options, it.sequence, it.last_until)));
    }
    for it in state.controls(name, None, time)?.consumers {
        let is_paused = it.is_paused && it.paused_until_ms.is_none_or(|end| end > time.0);
        let pause = is_paused.then_some(it.paused_until_ms);
        if is_paused || it.in_progress_max.is_some() || it.rate.is_some() {
            settings.push(format!("{:?}", (it.name, pause, it.in_progress_max, it.rate)));
        }
    }
    let mut range = ScheduleRange::default();
    while state.list_schedules(&*view, name, &range.clone(), |schedule, it| {
        let progress = (it.unused, it.published, it.skipped, it.is_paused);
        settings.push(format!("{:?}", (&schedule, it.schedule, progress)));
        range.after = schedule;
    })? {}
    let mut errors = BTreeMap::new();
    for (consumer, page) in state.saved_errors(&*view, name)? {
        errors.extend(page.into_iter().map(|it| ((consumer.clone(), it.offset), it.text)));
    }
    let mut postponed = BTreeMap::new();
    for (consumer, page) in state.saved_postponements(&*view, name)? {
        let waiting = page.into_iter().filter(|it| it.due > time);
        postponed.extend(waiting.map(|it| ((consumer.clone(), it.offset), it.due)));
    }
    let messages = state.rescue_messages(&*view, name).map(|it| it.map(|it| (it.0.offset, it.0)));
    let messages = messages.collect::<Result<_, _>>()?;
    Ok(Contents {
        messages,
        next: info.next,
        consumers: info.consumers,
        errors,
        postponed,
        settings,
    })
}

/// Reads all pages of a list. `query` gets the last item so far.
macro_rules! pages {
    ($view:expr, $response:ident, |$last:ident| $query:expr) => {{
        let mut all = Vec::new();
        while let ViewResponse::$response(page) = {
            let $last = all.last();
            $view.read(&$query)?
        } && !page.is_empty()
        {
            all.extend(page);
        }
        all
    }};
}

/// Returns the blocks of the backup, in the order in which they are loaded.
fn save(view: &StreamView, rng: &mut Rng) -> Checked<Vec<LoadData>> {
    let mut files = Files::default();
    let all = pages!(view, Streams, |last| ViewQuery::Streams {
        after: last.map_or(Bytes::new(), |(name, _): &(Bytes, _)| name.clone())
    });
    for (name, Described { options, extras, first, next, .. }) in all {
        let stream = || name.clone();
        files.streams.push(LoadData::Stream { stream: stream(), options, first });
        files.streams.extend(extras.clone().map(|it| PullLoad::Extras(it).to_data(&name)));
        let messages = pages!(view, Messages, |last| ViewQuery::Messages {
            stream: stream(),
            from: last.map_or(first, |it: &Message| it.offset + 1)
        });
        for some in messages.chunks(rng.range(5, 50) as usize) {
            files.messages.push(LoadData::Messages { stream: stream(), messages: some.to_vec() });
        }
        if options.retention == Retention::Work || extras.is_some() {
            files.positions.push(LoadData::Stream { stream: stream(), options, first: next });
        }
        save_consumers(view, &name, &mut files, rng)?;
        files.additions.extend(extras.map(|_| PullLoad::End.to_data(&name)));
        save_controls(view, &name, &mut files)?;
    }
    let Files { streams, messages, positions, additions, errors, postponed, controls } = files;
    Ok([streams, messages, positions, additions, errors, postponed, controls].concat())
}

fn save_consumers(view: &StreamView, name: &Bytes, files: &mut Files, rng: &mut Rng) -> Checked {
    let stream = || name.clone();
    let all = pages!(view, Consumers, |last| {
        let after = last.map_or(Bytes::new(), |(it, _): &(ConsumerInfo, _)| it.name.clone());
        ViewQuery::ConsumersWithoutDeferred { stream: stream(), after }
    });
    let (mut consumers, mut later) = (Vec::new(), Vec::new());
    for (mut info, pull) in all {
        let consumer = info.name.clone();
        if info.waiting + info.delayed > 0 {
            info.unacknowledged.extend(pages!(view, Offsets, |last| ViewQuery::Deferred {
                stream: stream(),
                consumer: consumer.clone(),
                from: last.map_or(0, |offset: &u64| offset + 1)
            }));
            info.unacknowledged.sort_unstable();
        }
        let mut next = info.unacknowledged.first().copied().filter(|_| pull.is_none());
        while let Some(from) = next {
            let query = ViewQuery::Errors { stream: stream(), consumer: consumer.clone(), from };
            let ViewResponse::Errors(page, rest) = view.read(&query)? else { break };
            let errors = (!page.is_empty()).then(|| PullLoad::Errors(consumer.clone(), page));
            files.errors.extend(errors.map(|it| it.to_data(name)));
            next = rest;
        }
        let mut next = info.unacknowledged.first().copied().filter(|_| pull.is_none());
        while let Some(from) = next {
            let query = ViewQuery::Postponed { stream: stream(), consumer: consumer.clone(), from };
            let ViewResponse::Postponed(page, rest) = view.read(&query)? else { break };
            let jobs = (!page.is_empty()).then(|| PullLoad::Postponed(consumer.clone(), page));
            files.postponed.extend(jobs.map(|it| it.to_data(name)));
            next = rest;
        }
        let mut position = ConsumerPosition::from(info);
        // A restore sends many offsets after the consumer, in one of two ways.
        if !position.unacknowledged.is_empty() && rng.chance(2, 3) {
            if rng.chance(1, 2) {
                later.push(LoadData::Consumers {
                    stream: stream(),
                    consumers: vec![position.clone()],
                });
            } else {
                files.additions.extend(offsets_in_parts(&position).map(|it| it.to_data(name)));
            }
            position.cursor = std::mem::take(&mut position.unacknowledged)[0];
        }
        consumers.push(position);
        files.additions.extend(pull.map(|it| PullLoad::Consumer(it).to_data(name)));
    }
    files.positions.push(LoadData::Consumers { stream: stream(), consumers });
    files.positions.append(&mut later);
    Ok(())
}

fn offsets_in_parts(position: &ConsumerPosition) -> impl Iterator<Item = PullLoad> {
    let all = &position.unacknowledged;
    let cursors = all.iter().copied().step_by(3).skip(1).chain([position.cursor]);
    all.chunks(3).zip(cursors).map(|(offsets, cursor)| PullLoad::Unacknowledged {
        consumer: position.name.clone(),
        offsets: offsets.to_vec(),
        cursor,
    })
}

fn save_controls(view: &StreamView, name: &Bytes, files: &mut Files) -> Checked {
    let schedules = pages!(view, Schedules, |last| ViewQuery::Schedules {
        stream: name.clone(),
        after: last.map_or(Bytes::new(), |it: &SavedSchedule| it.name.clone())
    });
    let query = ViewQuery::ControlsInMemory { stream: name.clone() };
    if let ViewResponse::Controls(all) = view.read(&query)? {
        files.controls.extend(all.into_iter().map(|it| PullLoad::Control(it).to_data(name)));
    }
    if !schedules.is_empty() {
        files.controls.push(PullLoad::Schedules(schedules).to_data(name));
    }
    Ok(())
}

/// Loads a new shard. The first attempt is interrupted, and some commands are sent twice.
fn restore(
    source: &Shard,
    mut blocks: Vec<LoadData>,
    pairs: &[KeyValue],
    time: Timestamp,
    rng: &mut Rng,
) -> Checked<Shard> {
    let (shard, keyspace) = (source.state.shard(), source.state.keyspace());
    let engine = MemEngine::new();
    let state =
        StateMachine::open(shard, keyspace, KeyRange::ALL, MachineLimits::default(), &engine)?;
    let mut restored = Stored { state, engine: std::sync::Arc::new(engine) };
    let upgrade = restored.state.rules_to_propose(ClusterFormat::NEWEST);
    apply(&mut restored, upgrade, time)?;
    let revision = Revision(source.state.revision().0 + 1_000_000_000);
    blocks.insert(0, LoadData::Pairs(Vec::new()));
    blocks.extend(pairs.chunks(20).map(|some| LoadData::Pairs(some.to_vec())));
    let interrupted = &blocks[..rng.below(blocks.len() as u64 + 1) as usize];
    let loads = interrupted.iter().chain(&blocks).cloned();
    let mut ops: Vec<_> = loads.map(|data| Op::Load(LoadOp { revision, data })).collect();
    // A restore of a snapshot of etcd has leases.
    for (id, lease) in source.state.leases_after(None, usize::MAX) {
        let keys = source.state.lease_keys(&*source.engine, id, None, usize::MAX)?;
        ops.push(Op::LoadLease(LoadLeaseOp { revision, id, ttl_ms: lease.ttl_ms, keys }));
    }
    for op in ops {
        if rng.chance(1, 4) {
            apply(&mut restored, Some(op.clone()), time)?;
        }
        apply(&mut restored, Some(op), time)?;
    }
    Ok(restored)
}

/// Switches to the newest rules, and applies entries until the cleanup has nothing left to do.
fn clean_up(shard: &mut Shard, time: Timestamp) -> Checked {
    let mut upgrade = shard.state.rules_to_propose(ClusterFormat::NEWEST);
    for _ in 0..CLEANUP_ENTRIES_MAX {
        apply(shard, upgrade.take(), time)?;
        if shard.state.next_stream_cleaning().is_none_or(|next| next > time) {
            return Ok(());
        }
    }
    Err("the cleanup of streams does not end".into())
}

/// Applies an entry with at most one command. A refusal is an error.
fn apply(Stored { state, engine }: &mut Shard, op: Option<Op>, time: Timestamp) -> Checked {
    let mut payload = BatchWriter::new(time);
    op.into_iter().for_each(|op| payload.push(&Command::anonymous(op)));
    let (term, index) = (state.applied_term(), state.applied().next());
    let entry = Entry { term, index, kind: EntryKind::Commands, payload: payload.finish() };
    let (mut batch, mut replies) = (state.begin(&**engine), Vec::new());
    batch.apply(&entry, &mut replies)?;
    engine.write(batch.finish()?.writes)?;
    match replies.pop().map(Reply::without_place) {
        Some(Reply::Failed(failure)) => Err(failure.into()),
        _ => Ok(()),
    }
}
