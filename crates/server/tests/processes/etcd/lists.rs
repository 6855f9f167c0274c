//! Large ranges, read in pages or as a stream.

use atoll_wire::etcd::etcdserverpb as pb;
use pb::range_request::SortOrder;
use pb::request_op::Request;
use prost::Message as _;
use tonic::{Code, Status};

use super::store::{Kv, Store, prefix, put};
use crate::harness::{Cluster, done};

const KEYS: i64 = 60;
const VALUE_BYTES: usize = 50_000;

async fn filled_store(settings: &[&str]) -> (Cluster, Kv) {
    let cluster = Cluster::start(1, settings).await;
    let mut kv = Store::connect(&cluster.client_address(1)).await.kv();
    let mut rng = atoll_base::Rng::new(1);
    for n in 0..KEYS {
        let value = String::from_iter((0..VALUE_BYTES).map(|_| char::from(rng.below(128) as u8)));
        kv.put(put(&format!("k/{n:02}"), &value)).await.expect("a put");
    }
    (cluster, kv)
}

/// The chunks merged, and their number.
async fn streamed(
    kv: &mut Kv,
    range: pb::RangeRequest,
) -> Result<(pb::RangeResponse, u32), Status> {
    let mut chunks = kv.range_stream(range).await?.into_inner();
    let (mut all, mut count) = (pb::RangeStreamResponse::default(), 0);
    while let Some(chunk) = chunks.message().await? {
        assert!(
            all.range_response.as_ref().is_none_or(|it| it.header.is_none()),
            "a header is last"
        );
        all.merge(&chunk.encode_to_vec()[..]).expect("a chunk");
        count += 1;
    }
    Ok((all.range_response.expect("a chunk"), count))
}

fn bytes_read(cluster: &mut Cluster) -> usize {
    let io = std::fs::read_to_string(format!("/proc/{}/io", cluster.node(1).id())).expect("Linux");
    io.split_whitespace().nth(1).and_then(|it| it.parse().ok()).expect("rchar")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_have_their_counts_and_only_the_first_reads_the_rest() {
    let (mut cluster, mut kv) = filled_store(&["--engine-cache-bytes=1MiB"]).await;
    let mut maintenance = Store::connect(&cluster.client_address(1)).await.maintenance();
    maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    let first = kv.range(pb::RangeRequest { limit: 2, ..prefix("k/") }).await.unwrap().into_inner();
    assert_eq!((first.count, first.more), (KEYS, true));
    let revision = first.header.unwrap().revision;
    kv.put(put("k/later", "")).await.unwrap();
    let before = bytes_read(&mut cluster);
    // Other nodes have served the pages that are left out.
    for listed in (2..KEYS).step_by(2).filter(|it| it % 10 != 4) {
        let key = format!("k/{:02}\0", listed - 1).into();
        let range = pb::RangeRequest { key, limit: 2, revision, ..prefix("k/") };
        let page = kv.range(range).await.unwrap().into_inner();
        assert_eq!((page.count, page.more), (KEYS - listed, listed + 2 < KEYS));
        assert_eq!(page.kvs[0].key, format!("k/{listed:02}"));
    }
    let read = bytes_read(&mut cluster) - before;
    assert!(read < 4 * KEYS as usize * VALUE_BYTES, "{read} bytes were read");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_has_the_result_of_the_range_and_compacted_history_is_refused() {
    let (cluster, mut kv) = filled_store(&[]).await;
    let all = || prefix("k/");
    for (range, chunks) in [
        (all(), 3),
        (pb::RangeRequest { limit: 30, ..all() }, 2),
        (pb::RangeRequest { limit: KEYS, revision: 30, ..all() }, 2),
        (pb::RangeRequest { keys_only: true, ..all() }, 1),
        (pb::RangeRequest { count_only: true, limit: 1, ..all() }, 1),
        (pb::RangeRequest { key: "k/07".into(), ..Default::default() }, 1),
        (prefix("none"), 1),
    ] {
        let (found, count) = streamed(&mut kv, range.clone()).await.unwrap();
        let mut whole = kv.range(range.clone()).await.unwrap().into_inner();
        // The term may not have been known yet.
        whole.header.as_mut().unwrap().raft_term = found.header.as_ref().unwrap().raft_term;
        assert!(found == whole && count == chunks, "{range:?}: {count} chunks");
    }
    let descending = pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..all() };
    assert_eq!(streamed(&mut kv, descending).await.unwrap_err().code(), Code::Unimplemented);

    // The history stays for rewinds.
    done(&cluster, &["keyspace", "history", "etcd", "--keep=1h"]).await;
    kv.compact(pb::CompactionRequest { revision: 40, physical: false }).await.unwrap();
    let past = || pb::RangeRequest { revision: 39, ..all() };
    assert_eq!(streamed(&mut kv, past()).await.unwrap_err().code(), Code::OutOfRange);
    let read = || vec![pb::RequestOp { request: Some(Request::RequestRange(past())) }];
    let txn = pb::TxnRequest { success: read(), ..Default::default() };
    assert_eq!(kv.txn(txn).await.unwrap_err().code(), Code::OutOfRange);
    kv.txn(pb::TxnRequest { failure: read(), ..Default::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_history_is_compacted_for_other_nodes_and_for_transactions_that_write() {
    let cluster = Cluster::start(3, &[]).await;
    let [mut one, mut other] =
        [1, 2].map(|it| Store::connect_lazily(&cluster.client_address(it)).kv());
    other.put(put("k", "v")).await.unwrap();
    done(&cluster, &["keyspace", "history", "etcd", "--keep=1h"]).await;
    for round in 0..6 {
        let revision = one.put(put("k", "v")).await.unwrap().into_inner().header.unwrap().revision;
        one.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        let at = |revision| pb::RangeRequest { revision, ..prefix("k") };
        let txn = |revision| {
            let steps = [Request::RequestRange(at(revision)), Request::RequestPut(put("w", "v"))];
            let success = steps.map(|it| pb::RequestOp { request: Some(it) }).into();
            pb::TxnRequest { success, ..Default::default() }
        };
        let refusal = match round % 3 {
            0 => other.range(at(revision - 1)).await.unwrap_err(),
            1 => streamed(&mut other, at(revision - 1)).await.unwrap_err(),
            _ => other.txn(txn(revision - 1)).await.unwrap_err(),
        };
        assert!(refusal.message().contains("has been compacted"), "{refusal}");
        let written = other.txn(txn(revision)).await.unwrap().into_inner();
        assert_eq!(written.header.unwrap().revision, revision + 1, "a refusal writes nothing");
    }
}
