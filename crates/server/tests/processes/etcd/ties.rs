//! Normalizes ties in sorted ranges. Atoll orders them by key; etcd's order depends on its Go
//! version, so even 3.5.1 and 3.4.23 differ.

use atoll_wire::etcd::etcdserverpb::request_op::Request;
use atoll_wire::etcd::etcdserverpb::response_op::Response;
use atoll_wire::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, range_request::SortTarget,
};
use atoll_wire::etcd::mvccpb::KeyValue;
use bytes::Bytes;

/// Orders ties by key. Of a tie that the limit truncates, only the sort value and count are kept.
pub(super) fn untie(request: &RangeRequest, answer: &mut RangeResponse) {
    let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
    let value_of = |kv: &KeyValue| match target {
        // Keys never tie. Ties of values can't be identified in a keys-only response.
        SortTarget::Key => (0, kv.key.clone()),
        SortTarget::Value => (0, kv.value.clone()),
        SortTarget::Version => (kv.version, Bytes::new()),
        SortTarget::Create => (kv.create_revision, Bytes::new()),
        SortTarget::Mod => (kv.mod_revision, Bytes::new()),
    };
    let ties = answer.kvs.chunk_by_mut(|a, b| value_of(a) == value_of(b));
    let mut ties: Vec<&mut [KeyValue]> = ties.collect();
    for tie in &mut ties {
        tie.sort_by(|a, b| a.key.cmp(&b.key));
    }
    let Some(last) = ties.pop().filter(|_| answer.more && target != SortTarget::Key) else {
        return;
    };
    for pair in last {
        let value = value_of(pair);
        *pair = KeyValue { version: value.0, value: value.1, ..KeyValue::default() };
    }
}

/// The same in all ranges of a transaction, at any depth.
pub(super) fn untie_all(request: &TxnRequest, answer: &mut TxnResponse) {
    let done = if answer.succeeded { &request.success } else { &request.failure };
    for (asked, reply) in done.iter().zip(&mut answer.responses) {
        match (&asked.request, &mut reply.response) {
            (Some(Request::RequestRange(asked)), Some(Response::ResponseRange(reply))) => {
                untie(asked, reply);
            }
            (Some(Request::RequestTxn(asked)), Some(Response::ResponseTxn(reply))) => {
                untie_all(asked, reply);
            }
            _ => {}
        }
    }
}
