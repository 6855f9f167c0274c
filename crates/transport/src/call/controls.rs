//! The response to a query for the controls of a stream. Released clients refuse further bytes in its
//! encoding, so what format 6 adds travels beside that.

use atoll_api::control_op::StreamControls;
use atoll_base::{Code, Failure};
use atoll_cluster::StreamQueryResponse;
use atoll_wire::v1 as pb;
use bytes::Bytes;
use pb::stream_query_response::Response;

use super::encoded::{decode, encode};

pub(super) fn encode_response(controls: &StreamControls) -> pb::StreamQueryResponse {
    pb::StreamQueryResponse {
        started_at_ms: Vec::new(),
        response: Some(Response::Controls(encode(|w| controls.encode(w)))),
        schedule_list: Some(pb::StreamScheduleList {
            count: controls.schedule_count,
            has_more: controls.has_more_schedules,
            paused: controls.schedules.iter().map(|it| it.is_paused).collect(),
        }),
    }
}

pub(super) fn decode_response(
    encoded: Bytes,
    list: Option<pb::StreamScheduleList>,
) -> Result<StreamQueryResponse, Failure> {
    let mut controls = decode("controls", encoded, StreamControls::decode, Code::Internal)?;
    if let Some(list) = list {
        controls.schedule_count = list.count;
        controls.has_more_schedules = list.has_more;
        for (status, is_paused) in controls.schedules.iter_mut().zip(list.paused) {
            status.is_paused = is_paused;
        }
    }
    Ok(StreamQueryResponse::Controls(controls))
}
