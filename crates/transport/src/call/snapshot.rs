//! Encoding and decoding of cross-shard snapshot queries, condition checks and reservations.

use std::time::Duration;

use atoll_api::{Compare, KeyRange, ShardHistory, TxnId};
use atoll_base::{ClientId, Failure, Revision, Sequence, Timestamp};
use atoll_cluster::RequestBody;
use atoll_cluster::reservation::{Reservation, ReservedKeys, Seniority};
use atoll_wire::v1 as pb;
use pb::call::Body as CallBody;

use super::op::{decode_compare, encode_compare};

pub(super) fn decode_check(wire: pb::CheckRequest) -> Result<RequestBody, Failure> {
    let compares = wire.compare.into_iter().map(decode_compare).collect::<Result<_, _>>()?;
    Ok(RequestBody::Check { compares })
}

pub(super) fn encode_check(compares: Vec<Compare>) -> CallBody {
    let compare = compares.into_iter().map(encode_compare).collect();
    CallBody::Check(pb::CheckRequest { compare })
}

pub(super) fn decode_revision(wire: pb::RevisionRequest) -> RequestBody {
    RequestBody::Revision { range: KeyRange { start: wire.start, end: wire.end } }
}

pub(super) fn encode_revision(range: KeyRange) -> CallBody {
    CallBody::Revision(pb::RevisionRequest { start: range.start, end: range.end })
}

pub(super) fn decode_keep_history(wire: pb::KeepHistoryRequest) -> RequestBody {
    let range = KeyRange { start: wire.start, end: wire.end };
    RequestBody::KeepHistory { range, from: Revision(wire.from_revision) }
}

pub(super) fn encode_keep_history(range: KeyRange, from: Revision) -> CallBody {
    let KeyRange { start, end } = range;
    CallBody::KeepHistory(pb::KeepHistoryRequest { start, end, from_revision: from.0 })
}

pub(super) fn encode_history(history: &ShardHistory) -> pb::HistoryResponse {
    let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    pb::HistoryResponse {
        revisions_max: history.limits.revisions,
        bytes_max: history.limits.bytes,
        age_max_ms: history.limits.age.map(millis),
        is_default: history.is_default,
        oldest_revision: history.oldest.0,
        revision: history.revision.0,
        bytes: history.bytes,
        is_collecting: history.is_collecting,
        undo_window_ms: millis(history.undo_window),
        has_own_undo_window: !history.is_undo_window_default,
        earliest_ms: history.earliest_ms,
        is_shortened: history.is_shortened,
        oldest_for_etcd: history.oldest_for_etcd.0,
    }
}

pub(super) fn decode_history(wire: pb::HistoryResponse) -> ShardHistory {
    let mut history = ShardHistory::default();
    (history.limits.revisions, history.limits.bytes) = (wire.revisions_max, wire.bytes_max);
    history.limits.age = wire.age_max_ms.map(Duration::from_millis);
    (history.oldest, history.revision) = (Revision(wire.oldest_revision), Revision(wire.revision));
    (history.is_default, history.is_collecting) = (wire.is_default, wire.is_collecting);
    (history.bytes, history.is_shortened) = (wire.bytes, wire.is_shortened);
    history.undo_window = Duration::from_millis(wire.undo_window_ms);
    history.is_undo_window_default = !wire.has_own_undo_window;
    history.earliest_ms = wire.earliest_ms;
    history.oldest_for_etcd = Revision(wire.oldest_for_etcd);
    history
}

pub(super) fn decode_delay_writes(wire: &pb::DelayWritesRequest) -> RequestBody {
    RequestBody::DelayWrites { time: Duration::from_millis(u64::from(wire.time_ms)) }
}

pub(super) fn encode_delay_writes(time: Duration) -> CallBody {
    let time_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    CallBody::DelayWrites(pb::DelayWritesRequest { time_ms })
}

pub(super) fn decode_reserve(wire: pb::ReserveRequest) -> RequestBody {
    let (client, sequence) = (ClientId(wire.attempt_client), Sequence(wire.attempt_sequence));
    let range = |pb::reserve_request::Range { start, end }| KeyRange { start, end };
    let keys = |ranges: Vec<_>| ReservedKeys::new(ranges.into_iter().map(range).collect());
    RequestBody::Reserve(Box::new(Reservation {
        seniority: Seniority { began: Timestamp(wire.began_ms), number: wire.number },
        attempt: (sequence.0 > 0).then_some(TxnId { client, sequence }),
        keys: keys(wire.ranges),
        read_only: keys(wire.read_only),
        duration: Duration::from_millis(wire.duration_ms),
    }))
}

pub(super) fn encode_reserve(reservation: &Reservation) -> CallBody {
    let Reservation { seniority, attempt, keys, read_only, duration } = reservation;
    let range = |KeyRange { start, end }| pb::reserve_request::Range { start, end };
    CallBody::Reserve(pb::ReserveRequest {
        began_ms: seniority.began.0,
        number: seniority.number,
        attempt_client: attempt.map_or(0, |it| it.client.0),
        attempt_sequence: attempt.map_or(0, |it| it.sequence.0),
        ranges: keys.ranges().iter().cloned().map(range).collect(),
        read_only: read_only.ranges().iter().cloned().map(range).collect(),
        duration_ms: duration.as_millis().try_into().unwrap_or(u64::MAX),
    })
}

pub(super) fn encode_at(revision: Revision) -> pb::RevisionResponse {
    pb::RevisionResponse { revision: revision.0 }
}
