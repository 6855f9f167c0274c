//! The fields that set and report when keys expire.

use std::time::Duration;

use atoll_api::{Expiries, Expiry, RangePage};
use atoll_base::{Failure, ShardId, Timestamp};
use atoll_cluster::ResponseBody;
use atoll_wire::v1 as pb;

use super::malformed;
use super::read::{decode_page, encode_page};

pub(super) fn decode_expiry(ttl_ms: u64, expires_at_ms: u64) -> Result<Option<Expiry>, Failure> {
    match (ttl_ms, expires_at_ms) {
        (0, 0) => Ok(None),
        (ms, 0) => Ok(Some(Expiry::After(ms))),
        (0, time) => Ok(Some(Expiry::At(Timestamp(time)))),
        _ => Err(malformed("put refused: it has both ttl_ms and expires_at_ms")),
    }
}

/// Returns `ttl_ms` and `expires_at_ms`, where zero stands for none.
pub(super) fn encode_expiry(expiry: Expiry) -> (u64, u64) {
    match expiry {
        Expiry::After(ms) => (ms.max(1), 0),
        Expiry::At(time) => (0, time.0.max(1)),
    }
}

pub(super) fn encode_expiring_page(
    page: RangePage,
    expiries: Expiries,
    staleness: Duration,
) -> pb::RangeResponse {
    let mut wire = encode_page(page, staleness, ShardId(0));
    let mut expiries = expiries.into_iter().peekable();
    for kv in &mut wire.kvs {
        kv.expires_at_ms = expiries.next_if(|(key, _)| *key == kv.key).map_or(0, |(_, at)| at.0);
    }
    wire
}

pub(super) fn decode_expiring_page(wire: pb::RangeResponse) -> (RangePage, Expiries) {
    let expiring = wire.kvs.iter().filter(|kv| kv.expires_at_ms != 0);
    let expiries = expiring.map(|kv| (kv.key.clone(), Timestamp(kv.expires_at_ms))).collect();
    (decode_page(wire), expiries)
}

pub(super) fn decode_expiring_range(wire: pb::RangeResponse) -> ResponseBody {
    let staleness = Duration::from_millis(wire.staleness_ms);
    let (page, expiries) = decode_expiring_page(wire);
    ResponseBody::ExpiringRange { page, expiries, staleness }
}
