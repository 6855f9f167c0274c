//! Logs of every released format give the results that they gave in the release.
//!
//! The simulator of 0.5.0 wrote `tests/data/released-logs.zst`, and the state machine of 0.5.0 the
//! digests beside it. Each run begins in the format of its name, and most are upgraded on their way.
//! No later build can write such logs, and a digest must never change: a replica that applies its
//! log again would come to differ from its peers.
//!
//! The file is a list of names and runs. A run has the list of its tiny knobs, and then the entries
//! of all shards in the order in which they were first applied. The first entry of a shard has the
//! shard's keyspace, range and limits before it.

use std::collections::{BTreeMap, btree_map};
use std::error::Error;
use std::fmt::Write as _;
use std::io::Read as _;

use atoll_api::KeyRange;
use atoll_base::codec::{Reader, Writer};
use atoll_base::{Entry, EntryKind, KeyspaceId, LogIndex, ShardId, Term};
use atoll_storage::{Engine as _, MemEngine};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::{MachineLimits, StateMachine, knobs};

const ENTRIES_PER_HASH: u64 = 32;
/// No knob has more tiny values.
const TINY_VALUES_MAX: u64 = 8;

#[test]
fn released_logs_give_the_released_results() -> Result<(), Box<dyn Error>> {
    let (archive, mut bytes) = (include_bytes!("../../tests/data/released-logs.zst"), Vec::new());
    ruzstd::decoding::StreamingDecoder::new(&archive[..])?.read_to_end(&mut bytes)?;
    let runs =
        Reader::new(bytes.into()).list("runs", |r| Ok((r.string("name")?, r.bytes("run")?)))?;
    let mut expected = include_str!("../../tests/data/released-logs.txt").lines();
    for (name, run) in runs {
        replay(&name, run)?.lines().for_each(|line| assert_eq!(Some(line), expected.next()));
    }
    assert_eq!(expected.next(), None);
    Ok(())
}

/// Replays one run. Returns a line for each shard, with the digest of its replies and states.
fn replay(name: &str, run: Bytes) -> Result<String, Box<dyn Error>> {
    let mut r = Reader::new(run);
    set_knobs(&r.list("knobs", |r| r.string("knob"))?);
    let (engine, mut shards) = (MemEngine::new(), BTreeMap::new());
    while r.remaining() > 0 {
        let shard = ShardId(r.varint("shard")?);
        let (machine, digest) = match shards.entry(shard) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => {
                new.insert((open(shard, &mut r, &engine)?, Sha256::new()))
            }
        };
        let entry = Entry {
            index: LogIndex(r.varint("index")?),
            term: Term(r.varint("term")?),
            kind: EntryKind::from_u8(r.u8("kind")?).ok_or("an unknown kind of entry")?,
            payload: r.bytes("payload")?,
        };
        let (mut batch, mut replies) = (machine.begin(&engine), Vec::new());
        batch.apply(&entry, &mut replies)?;
        engine.write(batch.finish()?.writes)?;
        let mut results = Writer::default();
        replies.iter().for_each(|reply| reply.encode(&mut results));
        if entry.index.0.is_multiple_of(ENTRIES_PER_HASH) {
            results.u64_fixed(machine.state_hash(&engine)?);
        }
        digest.update(results.finish());
    }
    let mut lines = String::new();
    for (shard, (machine, digest)) in shards {
        let digest = digest.chain_update(machine.state_hash(&engine)?.to_be_bytes()).finalize();
        let digest = u64::from_be_bytes(digest[..8].try_into()?);
        writeln!(lines, "{name} shard {shard} entries {} digest {digest:016x}", machine.applied())?;
    }
    Ok(lines)
}

fn open(
    shard: ShardId,
    r: &mut Reader,
    engine: &MemEngine,
) -> Result<StateMachine, Box<dyn Error>> {
    let keyspace = KeyspaceId(r.varint_u32("keyspace")?);
    let range = KeyRange { start: r.bytes("start")?, end: r.optional("end", Reader::bytes)? };
    let limits = MachineLimits::decode(r.bytes("limits")?)?;
    Ok(StateMachine::open(shard, keyspace, range, limits, engine)?)
}

/// Gives the knobs the tiny values that a run had, each written as `name=value`.
fn set_knobs(wanted: &[String]) {
    let choice_of = |knob: &String| {
        let choice = (0..TINY_VALUES_MAX).find(|it| knobs::set(&|_| Some(*it)).contains(knob));
        (knob.split('=').next().map(str::to_owned), choice.expect("the knob keeps that tiny value"))
    };
    let choices: BTreeMap<_, _> = wanted.iter().map(choice_of).collect();
    knobs::set(&|name| choices.get(&Some(name.to_owned())).copied());
}
