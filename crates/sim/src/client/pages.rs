//! Joins the pages of a read, as the client library does. A tiny knob can end a page after one item.

use atoll_base::Direction;
use atoll_cluster::{ReadFrom, RequestBody, ResponseBody, StreamQuery, StreamQueryResponse};

/// Appends `response` to the `earlier` pages of its read.
pub(super) fn join(earlier: Option<ResponseBody>, mut response: ResponseBody) -> ResponseBody {
    match (earlier, &mut response) {
        (Some(ResponseBody::Range { page: earlier, .. }), ResponseBody::Range { page, .. }) => {
            page.kvs.splice(..0, earlier.kvs);
        }
        (
            Some(ResponseBody::Stream(StreamQueryResponse::Messages { page: earlier, .. })),
            ResponseBody::Stream(StreamQueryResponse::Messages { page, .. }),
        ) => drop(page.messages.splice(..0, earlier.messages)),
        _ => {}
    }
    response
}

/// Makes `request` ask for the page after `response`. Returns false if the read is complete.
pub(super) fn ask_for_next(request: &mut RequestBody, response: &ResponseBody) -> bool {
    match (request, response) {
        (RequestBody::Range { query, .. }, ResponseBody::Range { page, .. })
            if query.direction == Direction::Forward =>
        {
            let Some(more) = &page.more else { return false };
            query.start = more.clone();
            query.at = Some(page.revision);
            query.limit = query.limit.map(|limit| limit - page.kvs.len() as u64);
            query.limit != Some(0)
        }
        (
            RequestBody::Stream(StreamQuery::Messages(query)),
            ResponseBody::Stream(StreamQueryResponse::Messages { page, .. }),
        ) if !query.waits => {
            let Some(last) = page.messages.last() else { return false };
            query.from = ReadFrom::Offset(last.offset + 1);
            query.limit -= page.messages.len() as u64;
            query.limit > 0 && last.offset + 1 < page.next
        }
        _ => false,
    }
}
