//! The record `in_sync/<shard>` of a primary-backup shard.

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{InSyncRecord, NodeId, Revision, Term};

pub(super) fn write(w: &mut Writer, record: &InSyncRecord) {
    w.varint(record.term.0).varint(record.primary.map_or(0, |node| node.0));
    w.u64_fixed(record.request).varint(u64::from(record.min_in_sync));
    w.list(&record.nodes, |node, w| _ = w.varint(node.0));
}

/// The revision is the key's, and is left at zero.
pub(super) fn read(r: &mut Reader) -> Result<InSyncRecord, DecodeError> {
    let term = Term(r.varint("term")?);
    let primary = Some(r.varint("primary")?).filter(|id| *id != 0).map(NodeId);
    let request = r.u64_fixed("request id")?;
    let min_in_sync = r.varint_u32("minimum in sync")?;
    let count = r.varint("replicas in sync")?;
    let nodes = (0..count).map(|_| r.varint("node").map(NodeId)).collect::<Result<_, _>>()?;
    Ok(InSyncRecord { revision: Revision::ZERO, term, primary, nodes, min_in_sync, request })
}

#[cfg(test)]
mod tests {
    use atoll_base::ShardId;

    use super::*;
    use crate::catalog::Record;

    #[test]
    fn record_has_documented_bytes() {
        let (term, primary, nodes) = (Term(300), Some(NodeId(2)), [NodeId(2), NodeId(3)].into());
        let (revision, request) = (Revision::ZERO, 0x0707_0707_0707_0707);
        let record = InSyncRecord { revision, term, primary, nodes, min_in_sync: 1, request };
        let record = Record::InSync(ShardId(9), record);
        let (key, value) = (record.key().to_bytes(), record.encode());
        assert_eq!(key, "in_sync/0000000000000009");
        assert_eq!(value[..], [1, 0xac, 2, 2, 7, 7, 7, 7, 7, 7, 7, 7, 1, 2, 2, 3]);
        assert_eq!(Record::decode(&key, &value), Ok(Some(record)));
        for length in 0..value.len() {
            assert!(Record::decode(&key, &value.slice(..length)).is_err(), "{length} bytes");
        }
    }
}
