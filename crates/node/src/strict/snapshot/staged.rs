//! Stages the chunks of an incoming snapshot in the engine until they can be installed.
//!
//! A replica that has staged all chunks can finish the installation alone, even if the sender fails
//! or power is lost. The cost is that they are written twice; `receiver` says when that is worth it.
//!
//! A key in `Tree::Meta` is `fd`, the shard and the chunk number. The key without a chunk number
//! holds the completion record. Engine batches survive a crash as a prefix, so that record implies
//! all chunks. Formats: `docs/formats/replica.md`.

use atoll_base::codec::{Reader, Writer};
use atoll_base::ordkey::KeyWriter;
use atoll_base::{LogIndex, ShardId, Term};
use atoll_raft::Membership;
use atoll_storage::{Engine, EngineError, Tree, WriteBatch};
use bytes::Bytes;

use crate::records::{self, RecordsError};

const PREFIX: u8 = 0xfd;
const VERSION: u8 = 1;

/// The metadata of a staged snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StagedSnapshot {
    /// The snapshot's last entry.
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    /// The configuration at that entry.
    pub(crate) membership: Membership,
    /// How many chunks it has; a witness needs none.
    pub(crate) chunks: u64,
}

fn whole_key(shard: ShardId) -> Vec<u8> {
    KeyWriter::with_capacity(9).u8(PREFIX).u64(shard.0).finish()
}

fn chunk_key(shard: ShardId, chunk: u64) -> Vec<u8> {
    KeyWriter::with_capacity(17).u8(PREFIX).u64(shard.0).u64(chunk).finish()
}

pub(crate) fn put_chunk(batch: &mut WriteBatch, shard: ShardId, chunk: u64, data: Bytes) {
    batch.put(Tree::Meta, chunk_key(shard, chunk), data);
}

/// Reads a staged chunk.
pub(crate) fn chunk(
    engine: &dyn Engine,
    shard: ShardId,
    chunk: u64,
) -> Result<Option<Bytes>, EngineError> {
    engine.get(Tree::Meta, &chunk_key(shard, chunk))
}

/// Writes the completion record.
pub(crate) fn put_whole(batch: &mut WriteBatch, shard: ShardId, staged_snapshot: &StagedSnapshot) {
    let StagedSnapshot { index, term, membership, chunks } = staged_snapshot;
    let mut w = Writer::default();
    w.u8(VERSION).varint(index.0).varint(term.0).varint(*chunks).bytes(&membership.encode());
    batch.put(Tree::Meta, whole_key(shard), Bytes::from(w.finish()));
}

/// Reads the completion record.
pub(crate) fn whole(
    engine: &dyn Engine,
    shard: ShardId,
) -> Result<Option<StagedSnapshot>, RecordsError> {
    let found = records::read(engine, shard, &whole_key(shard), |bytes| {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "snapshot version")?;
        let (index, term) = (r.varint("snapshot index")?, r.varint("snapshot term")?);
        Ok((LogIndex(index), Term(term), r.varint("snapshot chunks")?, r.bytes("configuration")?))
    })?;
    let Some((index, term, chunks, membership)) = found else { return Ok(None) };
    let membership = Membership::decode(&membership).map_err(|e| records::damaged(shard, &e))?;
    Ok(Some(StagedSnapshot { index, term, membership, chunks }))
}

/// Deletes the shard's staged snapshot, complete or not.
pub(crate) fn forget(engine: &dyn Engine, batch: &mut WriteBatch, shard: ShardId) {
    // After a read error the chunks only waste space: the completion record is deleted.
    let chunks = count(engine, shard).unwrap_or(0);
    if chunks > 0 || !matches!(engine.get(Tree::Meta, &whole_key(shard)), Ok(None)) {
        remove(batch, shard, chunks);
    }
}

/// Deletes the completion record and the first `chunks` chunks.
pub(crate) fn remove(batch: &mut WriteBatch, shard: ShardId, chunks: u64) {
    batch.delete(Tree::Meta, whole_key(shard));
    for chunk in 0..chunks {
        batch.delete(Tree::Meta, chunk_key(shard, chunk));
    }
}

/// Counts the staged chunks by binary search; their numbers are consecutive.
pub(crate) fn count(engine: &dyn Engine, shard: ShardId) -> Result<u64, EngineError> {
    let is_there = |n: u64| chunk(engine, shard, n).map(|found| found.is_some());
    let (mut there, mut gone) = (0, 1);
    while is_there(gone - 1)? {
        (there, gone) = (gone, gone * 2);
    }
    while gone - there > 1 {
        let middle = there + (gone - there) / 2;
        match is_there(middle - 1)? {
            true => there = middle,
            false => gone = middle,
        }
    }
    Ok(there)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_base::NodeId;
    use atoll_storage::MemEngine;

    const S: ShardId = ShardId(7);

    fn write(engine: &MemEngine, fill: impl FnOnce(&mut WriteBatch)) {
        let mut batch = WriteBatch::new();
        fill(&mut batch);
        engine.write(batch).expect("in-memory write");
    }

    #[test]
    fn chunks_are_counted_and_removed() {
        let engine = MemEngine::default();
        for n in 0..21 {
            assert_eq!(count(&engine, S).expect("memory"), n);
            write(&engine, |b| put_chunk(b, S, n, Bytes::from_static(b"data")));
        }
        assert_eq!(count(&engine, ShardId(8)).expect("memory"), 0);
        write(&engine, |b| remove(b, S, 21));
        assert_eq!(count(&engine, S).expect("memory"), 0);
    }

    #[test]
    fn staged_snapshot_record_has_documented_bytes() {
        let engine = MemEngine::default();
        let membership = Membership::of_voters([NodeId(1)]);
        let staged_snapshot =
            StagedSnapshot { index: LogIndex(300), term: Term(5), membership, chunks: 2 };
        assert_eq!(whole(&engine, S).expect("memory"), None);
        write(&engine, |b| put_whole(b, S, &staged_snapshot));
        assert_eq!(whole(&engine, S).expect("memory"), Some(staged_snapshot.clone()));
        let name = [0xfd, 0, 0, 0, 0, 0, 0, 0, 7];
        let bytes = engine.get(Tree::Meta, &name).expect("memory").expect("it is there");
        assert_eq!(bytes[..5], [1, 0xac, 0x02, 5, 2]);
        let encoded = staged_snapshot.membership.encode();
        assert_eq!(usize::from(bytes[5]), encoded.len());
        assert_eq!(bytes[6..], encoded[..]);
        write(&engine, |b| remove(b, S, 2));
        assert_eq!(whole(&engine, S).expect("memory"), None);
    }

    #[test]
    fn fuzz_staged_snapshot() {
        let (engine, shard) = (atoll_storage::MemEngine::default(), ShardId(2));
        let mut sample = Writer::default();
        sample.raw(&[VERSION, 1, 1, 1]).bytes(&Membership::of_voters([NodeId(1)]).encode());
        atoll_fuzz::check_from([sample.finish()], |bytes| {
            let mut batch = WriteBatch::new();
            batch.put(Tree::Meta, whole_key(shard), bytes);
            engine.write(batch).unwrap();
            whole(&engine, shard)
        });
    }
}
