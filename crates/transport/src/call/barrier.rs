//! Encoding and decoding of the requests that find one moment of several shards.

use std::time::Duration;

use atoll_api::{KeyRange, OpenTxn, UserHash};
use atoll_base::{Failure, LogIndex, Revision, Term, Timestamp};
use atoll_cluster::pause::{Pause, Paused, Resume};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_wire::v1 as pb;

use super::op::intent::{decode_key, decode_name, encode_key, encode_name};
use super::read::millis;

pub(super) fn encode_barrier(KeyRange { start, end }: KeyRange) -> pb::BarrierRequest {
    pb::BarrierRequest { start, end }
}

pub(super) fn decode_barrier(pb::BarrierRequest { start, end }: pb::BarrierRequest) -> RequestBody {
    RequestBody::Barrier { range: KeyRange { start, end } }
}

pub(super) fn encode_revisions(parts: Vec<(KeyRange, Revision)>) -> pb::BarrierResponse {
    let part = |(KeyRange { start, end }, revision): (_, Revision)| pb::as_of_response::Part {
        start,
        end,
        revision: revision.0,
    };
    pb::BarrierResponse { parts: parts.into_iter().map(part).collect() }
}

pub(super) fn decode_revisions(wire: pb::BarrierResponse) -> ResponseBody {
    let part = |pb::as_of_response::Part { start, end, revision }| {
        (KeyRange { start, end }, Revision(revision))
    };
    ResponseBody::Barrier(wire.parts.into_iter().map(part).collect())
}

pub(super) fn encode_pause(Pause { id, range, time }: Pause) -> pb::PauseRequest {
    pb::PauseRequest { id, start: range.start, end: range.end, time_ms: millis(time) }
}

pub(super) fn decode_pause(wire: pb::PauseRequest) -> RequestBody {
    let pb::PauseRequest { id, start, end, time_ms } = wire;
    let (range, time) = (KeyRange { start, end }, Duration::from_millis(time_ms));
    RequestBody::Pause(Box::new(Pause { id, range, time }))
}

pub(super) fn encode_paused(paused: Paused) -> pb::PauseResponse {
    let Paused { applied: (term, index), held, intents, decisions } = paused;
    pb::PauseResponse {
        term: term.0,
        index: index.0,
        start: held.start,
        end: held.end,
        intents: intents.into_iter().map(|it| encode_open((it, None))).collect(),
        decisions: decisions.into_iter().map(encode_open).collect(),
    }
}

pub(super) fn decode_paused(wire: pb::PauseResponse) -> Result<ResponseBody, Failure> {
    let intents = wire.intents.into_iter().map(|it| decode_open(it).map(|(txn, _)| txn));
    Ok(ResponseBody::Paused(Box::new(Paused {
        applied: (Term(wire.term), LogIndex(wire.index)),
        held: KeyRange { start: wire.start, end: wire.end },
        intents: intents.collect::<Result<_, _>>()?,
        decisions: wire.decisions.into_iter().map(decode_open).collect::<Result<_, _>>()?,
    })))
}

fn encode_open((open, time): (OpenTxn, Option<Timestamp>)) -> pb::pause_response::Txn {
    pb::pause_response::Txn {
        txn: encode_name(open.txn),
        anchor: Some(encode_key(open.anchor)),
        owner: open.owner.map(|it| it.0),
        time_ms: time.map(|it| it.0),
    }
}

fn decode_open(wire: pb::pause_response::Txn) -> Result<(OpenTxn, Option<Timestamp>), Failure> {
    let open = OpenTxn {
        txn: decode_name(wire.txn)?,
        anchor: decode_key(wire.anchor.unwrap_or_default()),
        owner: wire.owner.map(UserHash),
    };
    Ok((open, wire.time_ms.map(Timestamp)))
}

pub(super) fn encode_resume(resume: Resume) -> pb::ResumeRequest {
    let Resume { id, applied: (term, index), commits } = resume;
    let commit = |(txn, time): (_, Option<Timestamp>)| pb::resume_request::Commit {
        txn: encode_name(txn),
        time_ms: time.map(|it| it.0),
    };
    let commits = commits.into_iter().map(commit).collect();
    pb::ResumeRequest { id, term: term.0, index: index.0, commits }
}

pub(super) fn decode_resume(wire: pb::ResumeRequest) -> Result<RequestBody, Failure> {
    let commit =
        |it: pb::resume_request::Commit| Ok((decode_name(it.txn)?, it.time_ms.map(Timestamp)));
    let commits = wire.commits.into_iter().map(commit).collect::<Result<_, Failure>>()?;
    let applied = (Term(wire.term), LogIndex(wire.index));
    Ok(RequestBody::Resume(Box::new(Resume { id: wire.id, applied, commits })))
}
