//! Encoding and decoding of lease calls.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::{CommandId, KeyRange, LeaseOp, LeaseReply, Reply};
use atoll_base::{Code, Failure, LeaseId, Revision};
use atoll_cluster::lease_walk::LeaseExtent;
use atoll_cluster::{Include, KeepAliveResponse, LeaseStatus, RequestBody, ResponseBody};
use atoll_wire::v1 as pb;
use pb::call::Body as CallBody;
use pb::lease_show_request::{Outside, Range};
use pb::response::Body as WireResponse;

use super::id::encode_id;
use super::malformed;
use super::read::{lease, millis};

/// Decodes a required lease id. 0 means no lease and could not be decoded from the log.
pub(super) fn named(id: u64, what: &str) -> Result<LeaseId, Failure> {
    lease(id).ok_or_else(|| malformed(format!("{what} 0 is not a valid lease id")))
}

/// Decodes a lease grant request.
#[must_use]
pub fn decode_lease_grant(wire: &pb::LeaseGrantRequest) -> LeaseOp {
    LeaseOp::Grant { id: lease(wire.lease), ttl_ms: wire.ttl_ms, lock_delay_ms: wire.lock_delay_ms }
}

pub(super) fn decode_grant_copy(wire: pb::LeaseCopyRequest) -> LeaseOp {
    let pb::LeaseCopyRequest { ttl_ms, lock_delay_ms, start, .. } = wire;
    LeaseOp::GrantCopy { id: lease(wire.lease), ttl_ms, lock_delay_ms, start }
}

/// Decodes a lease revoke request.
///
/// # Errors
/// `InvalidArgument` if the lease id is 0.
pub fn decode_lease_revoke(wire: &pb::LeaseRevokeRequest) -> Result<LeaseOp, Failure> {
    Ok(LeaseOp::Revoke { id: named(wire.lease, "revocation refused: lease")? })
}

/// Decodes the lease ids of a keepalive request.
///
/// # Errors
/// `InvalidArgument` if an id is 0.
pub fn decode_keep_alive(wire: pb::KeepAliveRequest) -> Result<Vec<LeaseId>, Failure> {
    wire.leases.into_iter().map(|id| named(id, "keep-alive refused: lease")).collect()
}

pub(super) fn decode_show(wire: pb::LeaseShowRequest) -> Result<RequestBody, Failure> {
    let id = named(wire.lease, "lease")?;
    if let Some(Outside { ranges }) = wire.outside {
        let range =
            |Range { start, end }| KeyRange { start, end: Some(end).filter(|end| !end.is_empty()) };
        return Ok(RequestBody::LeaseOutside {
            id,
            ranges: ranges.into_iter().map(range).collect(),
        });
    }
    Ok(RequestBody::Lease { id, keys: if wire.keys { Include::Yes } else { Include::No } })
}

pub(super) fn decode_list(wire: &pb::LeaseListRequest) -> RequestBody {
    let limit = match wire.limit {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    RequestBody::Leases { after: lease(wire.after), limit }
}

/// Returns `None` for operations that only the leader proposes.
pub(super) fn encode_lease_op(id: Option<CommandId>, op: &LeaseOp) -> Option<CallBody> {
    let command = id.map(encode_id);
    match *op {
        LeaseOp::Grant { id, ttl_ms, lock_delay_ms } => {
            Some(CallBody::LeaseGrant(pb::LeaseGrantRequest {
                lease: id.unwrap_or_default().0,
                ttl_ms,
                lock_delay_ms,
                id: command,
                ..Default::default()
            }))
        }
        LeaseOp::GrantCopy { id, ttl_ms, lock_delay_ms, ref start } => {
            Some(CallBody::LeaseCopy(pb::LeaseCopyRequest {
                lease: id.unwrap_or_default().0,
                ttl_ms,
                lock_delay_ms,
                start: start.clone(),
                id: command,
            }))
        }
        LeaseOp::Revoke { id } => Some(CallBody::LeaseRevoke(pb::LeaseRevokeRequest {
            lease: id.0,
            id: command,
            ..Default::default()
        })),
        LeaseOp::Expire { .. } => None,
    }
}

pub(super) fn encode_keep_alive(leases: Vec<LeaseId>) -> CallBody {
    let leases = leases.into_iter().map(|id| id.0).collect();
    CallBody::KeepAlive(pb::KeepAliveRequest { leases, ..Default::default() })
}

pub(super) fn encode_show(id: LeaseId, keys: Include) -> CallBody {
    let keys = keys == Include::Yes;
    CallBody::LeaseShow(pb::LeaseShowRequest { lease: id.0, keys, ..Default::default() })
}

pub(super) fn encode_outside(LeaseId(lease): LeaseId, ranges: Vec<KeyRange>) -> CallBody {
    let range = |KeyRange { start, end }| Range { start, end: end.unwrap_or_default() };
    let outside = Some(Outside { ranges: ranges.into_iter().map(range).collect() });
    CallBody::LeaseShow(pb::LeaseShowRequest { lease, outside, ..Default::default() })
}

pub(super) fn encode_list(after: Option<LeaseId>, limit: usize) -> CallBody {
    let limit = if limit == usize::MAX { 0 } else { limit as u64 };
    let after = after.unwrap_or_default().0;
    CallBody::LeaseList(pb::LeaseListRequest { after, limit, ..Default::default() })
}

pub(super) fn encode_lease_reply(reply: LeaseReply) -> WireResponse {
    match reply {
        LeaseReply::Granted { id, ttl_ms } => {
            WireResponse::LeaseGrant(pb::LeaseGrantResponse { lease: id.0, ttl_ms })
        }
        LeaseReply::CopyGranted { id, ttl_ms, end } => {
            let end = end.unwrap_or_default();
            WireResponse::LeaseCopy(pb::LeaseCopyResponse { lease: id.0, ttl_ms, end })
        }
        LeaseReply::Ended { revision, deleted } => {
            WireResponse::LeaseRevoke(pb::LeaseRevokeResponse { revision: revision.0, deleted })
        }
    }
}

pub(super) fn decode_granted(wire: &pb::LeaseGrantResponse) -> Reply {
    Reply::Lease(LeaseReply::Granted { id: LeaseId(wire.lease), ttl_ms: wire.ttl_ms })
}

pub(super) fn decode_copy_granted(wire: pb::LeaseCopyResponse) -> Reply {
    let end = Some(wire.end).filter(|end| !end.is_empty());
    Reply::Lease(LeaseReply::CopyGranted { id: LeaseId(wire.lease), ttl_ms: wire.ttl_ms, end })
}

pub(super) fn decode_ended(wire: &pb::LeaseRevokeResponse) -> Reply {
    let revision = Revision(wire.revision);
    Reply::Lease(LeaseReply::Ended { revision, deleted: wire.deleted })
}

/// Encodes the results of a keepalive.
#[must_use]
pub fn encode_kept_alive(kept: Vec<KeepAliveResponse>) -> pb::KeepAliveResponse {
    let one = |kept: KeepAliveResponse| pb::keep_alive_response::Kept {
        lease: kept.id.0,
        ttl_ms: kept.ttl.map_or(0, millis),
    };
    pb::KeepAliveResponse { leases: kept.into_iter().map(one).collect(), ..Default::default() }
}

pub(super) fn decode_kept_alive(mut wire: pb::KeepAliveResponse) -> ResponseBody {
    for (kept, ttl_ms) in wire.leases.iter_mut().zip(wire.copy_ttl_ms) {
        kept.ttl_ms = ttl_ms;
    }
    let one = |kept: pb::keep_alive_response::Kept| KeepAliveResponse {
        id: LeaseId(kept.lease),
        ttl: (kept.ttl_ms != 0).then(|| Duration::from_millis(kept.ttl_ms)),
    };
    with_extent(ResponseBody::KeptAlive(wire.leases.into_iter().map(one).collect()), wire.extent)
}

/// Encodes a lease's status.
#[must_use]
pub fn encode_lease_status(status: LeaseStatus) -> pb::LeaseShowResponse {
    pb::LeaseShowResponse {
        lease: status.id.0,
        ttl_ms: millis(status.ttl),
        remaining_ms: millis(status.left),
        attached: status.attached,
        keys: status.keys,
        owner: None,
        extent: None,
    }
}

pub(super) fn decode_lease_status(wire: pb::LeaseShowResponse) -> ResponseBody {
    let status = LeaseStatus {
        id: LeaseId(wire.lease),
        ttl: Duration::from_millis(wire.ttl_ms),
        left: Duration::from_millis(wire.remaining_ms),
        attached: wire.attached,
        keys: wire.keys,
    };
    let body = match wire.owner {
        Some(owner) => ResponseBody::OwnedLease(status, owner),
        None => ResponseBody::Lease(status),
    };
    with_extent(body, wire.extent)
}

pub(super) fn encode_lease_copies(
    (body, extent): (ResponseBody, LeaseExtent),
) -> Result<WireResponse, Failure> {
    let ids = |leases: Vec<LeaseId>| leases.into_iter().map(|id| id.0).collect();
    let extent = pb::LeaseExtent {
        start: extent.keys.start,
        end: extent.keys.end.unwrap_or_default(),
        before: ids(extent.before),
        after: ids(extent.after),
    };
    match body {
        ResponseBody::KeptAlive(kept) => {
            let mut leases = encode_kept_alive(kept).leases;
            let copy_ttl_ms = leases.iter().map(|kept| kept.ttl_ms).collect();
            // Clients of format 1 renew this copy only, and must not rely on the lease.
            let copied: BTreeSet<&u64> = extent.before.iter().chain(&extent.after).collect();
            for kept in leases.iter_mut().filter(|kept| copied.contains(&kept.lease)) {
                kept.ttl_ms = 0;
            }
            let extent = Some(extent);
            Ok(WireResponse::KeepAlive(pb::KeepAliveResponse { leases, extent, copy_ttl_ms }))
        }
        ResponseBody::OwnedLease(status, owner) => {
            Ok(WireResponse::LeaseShow(pb::LeaseShowResponse {
                extent: Some(extent),
                owner: Some(owner),
                ..encode_lease_status(status)
            }))
        }
        ResponseBody::Lease(status) => {
            let extent = Some(extent);
            Ok(WireResponse::LeaseShow(pb::LeaseShowResponse {
                extent,
                ..encode_lease_status(status)
            }))
        }
        other => Err(Failure::new(Code::Internal, format!("{other:?} is not a lease response"))),
    }
}

fn with_extent(body: ResponseBody, extent: Option<pb::LeaseExtent>) -> ResponseBody {
    let Some(pb::LeaseExtent { start, end, before, after }) = extent else { return body };
    let keys = KeyRange { start, end: Some(end).filter(|end| !end.is_empty()) };
    let [before, after] = [before, after].map(|ids| ids.into_iter().map(LeaseId).collect());
    ResponseBody::LeaseCopies(Box::new((body, LeaseExtent { keys, before, after })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_lease_has_ended_for_old_clients_only() {
        let ttl = Some(Duration::from_secs(1));
        let kept = [1, 2].map(|id| KeepAliveResponse { id: LeaseId(id), ttl });
        let extent = LeaseExtent { keys: KeyRange::ALL, before: vec![], after: vec![LeaseId(2)] };
        let copies = (ResponseBody::KeptAlive(kept.into()), extent);
        let Ok(WireResponse::KeepAlive(wire)) = encode_lease_copies(copies.clone()) else {
            panic!()
        };
        assert_eq!([wire.leases[0].ttl_ms, wire.leases[1].ttl_ms], [1000, 0]);
        let sent = ResponseBody::LeaseCopies(Box::new(copies));
        assert_eq!(format!("{:?}", decode_kept_alive(wire)), format!("{sent:?}"));
    }
}
