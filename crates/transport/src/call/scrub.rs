//! Steps of a check of files and replicas.

use atoll_api::KeyRange;
use atoll_base::{Failure, KeyspaceId, LogIndex, VersionVector};
use atoll_cluster::scrub::{ScrubPosition, ScrubRequest, ScrubResponse};
use atoll_wire::v1 as pb;
use pb::scrub_request::{Empty, Read, Step};
use pb::scrub_response::{Damaged, Hash, State};

use super::malformed;

pub(super) fn encode_request(request: ScrubRequest) -> pb::ScrubRequest {
    let step = match request {
        ScrubRequest::Begin(check) => Step::Begin(check),
        ScrubRequest::Mark => Step::Mark(Empty {}),
        ScrubRequest::Read(check, at) => Step::Read(Read { check, at: Some(encode_position(&at)) }),
        ScrubRequest::Rebuild(KeyRange { start, end }) => {
            Step::Rebuild(pb::ScrubRange { start, end })
        }
        ScrubRequest::VerifyFiles(check) => Step::VerifyFiles(check),
        ScrubRequest::ReplaceEngine => Step::ReplaceEngine(Empty {}),
    };
    pb::ScrubRequest { step: Some(step) }
}

pub(super) fn decode_request(wire: pb::ScrubRequest) -> Result<ScrubRequest, Failure> {
    Ok(match wire.step.ok_or_else(|| malformed("the scrub request has no step"))? {
        Step::Begin(check) => ScrubRequest::Begin(check),
        Step::Mark(Empty {}) => ScrubRequest::Mark,
        Step::Read(it) => ScrubRequest::Read(it.check, decode_position(it.at.unwrap_or_default())?),
        Step::Rebuild(pb::ScrubRange { start, end }) => {
            ScrubRequest::Rebuild(KeyRange { start, end })
        }
        Step::VerifyFiles(check) => ScrubRequest::VerifyFiles(check),
        Step::ReplaceEngine(Empty {}) => ScrubRequest::ReplaceEngine,
    })
}

pub(super) fn encode_response(response: ScrubResponse) -> pb::ScrubResponse {
    let state = match response {
        ScrubResponse::At(at) => Some(State::At(encode_position(&at))),
        ScrubResponse::Pending(bytes) => Some(State::Pending(bytes)),
        ScrubResponse::Hash(hash, KeyRange { start, end }) => {
            Some(State::Hash(Hash { hash, range: Some(pb::ScrubRange { start, end }) }))
        }
        ScrubResponse::Damaged(file, keyspace) => {
            Some(State::Damaged(Damaged { file, keyspace_id: keyspace.map(|id| id.0) }))
        }
        ScrubResponse::Done => None,
    };
    pb::ScrubResponse { state }
}

pub(super) fn decode_response(wire: pb::ScrubResponse) -> Result<ScrubResponse, Failure> {
    Ok(match wire.state {
        Some(State::At(at)) => ScrubResponse::At(decode_position(at)?),
        Some(State::Pending(bytes)) => ScrubResponse::Pending(bytes),
        Some(State::Hash(it)) => {
            let pb::ScrubRange { start, end } = it.range.unwrap_or_default();
            ScrubResponse::Hash(it.hash, KeyRange { start, end })
        }
        Some(State::Damaged(it)) => ScrubResponse::Damaged(it.file, it.keyspace_id.map(KeyspaceId)),
        None => ScrubResponse::Done,
    })
}

fn encode_position(at: &ScrubPosition) -> pb::ScrubPosition {
    pb::ScrubPosition { index: at.index.0, updates: at.updates.encode() }
}

fn decode_position(wire: pb::ScrubPosition) -> Result<ScrubPosition, Failure> {
    let updates = VersionVector::decode(wire.updates);
    let updates = updates.map_err(|_| malformed("the position has no valid version vector"))?;
    Ok(ScrubPosition { index: LogIndex(wire.index), updates })
}
