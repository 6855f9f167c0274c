//! Commands and replies that travel in the log's encoding, as all do that are newer than format 3.

use atoll_api::stream_view::{ViewRequest, ViewResponse};
use atoll_api::{Command, Proposer, Reply, ValidTokens};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;

use super::malformed;

pub(super) fn encode(write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut w = Writer::default();
    write(&mut w);
    w.finish().into()
}

/// Decodes all of `encoded`, or fails with `code`. `what` names the value in the failure.
pub(super) fn decode<T>(
    what: &'static str,
    encoded: Bytes,
    read: fn(&mut Reader) -> Result<T, DecodeError>,
    code: Code,
) -> Result<T, Failure> {
    let mut r = Reader::new(encoded);
    let decoded = read(&mut r).and_then(|value| r.finish(what).map(|()| value));
    decoded.map_err(|error| Failure::new(code, format!("{what} is malformed: {error}")))
}

/// Refuses an older command, which would bypass the checks of its protobuf message.
pub(super) fn decode_command(encoded: Bytes) -> Result<Command, Failure> {
    let command = decode("command", encoded, Command::decode, Code::InvalidArgument)?;
    let description = command.op.describe();
    if description.is_sent_encoded() && description.proposer == Proposer::Client {
        return Ok(command);
    }
    Err(malformed("command refused: clients do not send it in the log's encoding"))
}

pub(super) fn decode_reply(encoded: Bytes) -> Result<Reply, Failure> {
    match decode("reply", encoded, Reply::decode, Code::Internal)? {
        Reply::Failed(failure) | Reply::FailedAt(failure, _) => Err(failure),
        reply => Ok(reply),
    }
}

pub(super) fn decode_valid_tokens(encoded: Bytes) -> Result<ResponseBody, Failure> {
    let valid = decode("valid tokens", encoded, ValidTokens::decode, Code::Internal)?;
    Ok(ResponseBody::ValidTokens(Box::new(valid)))
}

pub(super) fn decode_view_request(encoded: Bytes) -> Result<RequestBody, Failure> {
    let request = decode("view request", encoded, ViewRequest::decode, Code::InvalidArgument)?;
    Ok(RequestBody::StreamView(Box::new(request)))
}

pub(super) fn decode_view_response(encoded: Bytes) -> Result<ResponseBody, Failure> {
    decode("view response", encoded, ViewResponse::decode, Code::Internal)
        .map(ResponseBody::StreamView)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_encoded_calls() {
        atoll_fuzz::check(decode_reply);
        atoll_fuzz::check(decode_valid_tokens);
        atoll_fuzz::check(decode_view_request);
        atoll_fuzz::check(decode_view_response);
        // Commands of the released formats are decoded and then refused.
        atoll_fuzz::check(|bytes| {
            decode("command", bytes.clone(), Command::decode, Code::Internal)
                .map(|_| decode_command(bytes))
        });
    }
}
