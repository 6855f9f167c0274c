//! The calls behind JetStream's API. They travel in the encoding of `atoll_api`.

use atoll_api::pull_op::{PullOp, PullReply};
use atoll_api::pull_query::{PullQuery, PullResponse};
use atoll_api::{Reply, StreamOp};
use atoll_base::{Code, Failure};
use atoll_cluster::{ResponseBody, StreamQuery};
use atoll_wire::v1 as pb;
use bytes::Bytes;

use super::encoded::{decode, encode};

const WHAT: &str = "stream call";

pub(super) fn encode_command(stream: Bytes, op: &PullOp) -> pb::StreamPull {
    pb::StreamPull { stream, encoded: encode(|w| op.encode(w)) }
}

pub(super) fn decode_command(wire: pb::StreamPull) -> Result<StreamOp, Failure> {
    let op = decode(WHAT, wire.encoded, PullOp::decode, Code::InvalidArgument)?;
    Ok(StreamOp::Pull { stream: wire.stream, op })
}

pub(super) fn encode_reply(reply: &PullReply) -> pb::StreamReply {
    pb::StreamReply { reply: Some(pb::stream_reply::Reply::Pull(encode(|w| reply.encode(w)))) }
}

pub(super) fn decode_reply(encoded: Bytes) -> Result<ResponseBody, Failure> {
    Ok(ResponseBody::Command(Reply::Pull(decode(
        WHAT,
        encoded,
        PullReply::decode,
        Code::Internal,
    )?)))
}

pub(super) fn encode_query(stream: Bytes, query: &PullQuery) -> pb::StreamPull {
    pb::StreamPull { stream, encoded: encode(|w| query.encode(w)) }
}

pub(super) fn decode_query(wire: pb::StreamPull) -> Result<StreamQuery, Failure> {
    let query = decode(WHAT, wire.encoded, PullQuery::decode, Code::InvalidArgument)?;
    Ok(StreamQuery::Pull { stream: wire.stream, query })
}

pub(super) fn encode_response(response: &PullResponse) -> Bytes {
    encode(|w| response.encode(w))
}

pub(super) fn decode_response(encoded: Bytes) -> Result<PullResponse, Failure> {
    decode(WHAT, encoded, PullResponse::decode, Code::Internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_pull_messages() {
        atoll_fuzz::check(decode_reply);
        atoll_fuzz::check(decode_response);
        atoll_fuzz::check(|bytes| decode(WHAT, bytes, PullQuery::decode, Code::InvalidArgument));
    }
}
