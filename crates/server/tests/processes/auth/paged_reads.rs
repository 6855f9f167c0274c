//! The shares of users in the reads whose next page a replica expects.

use atoll_transport::status::from_status;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;

use super::grpc::Caller;
use super::transact::enable_two_users;
use super::*;

/// Reads one key: the first one, or that after an earlier page.
async fn page(
    caller: &Caller,
    after: Option<pb::RangeResponse>,
) -> Result<pb::RangeResponse, Failure> {
    let earlier = after.unwrap_or_default();
    let request = caller.request(pb::RangeRequest {
        start: earlier.next.unwrap_or("app/".into()),
        end: Some(pb::RangeEnd { end: Some(pb::range_end::End::Until("app/z".into())) }),
        at_revision: earlier.revision,
        limit: 1,
        ..Default::default()
    });
    let response = KvClient::new(caller.channel.clone()).range(request).await;
    response.map(tonic::Response::into_inner).map_err(|it| from_status(&it))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_reads_displace_none_of_another_user_of_the_gateway() {
    let cluster = Cluster::start(2, &[]).await;
    let root = enable_two_users(&cluster).await.keyspace("default");
    root.put("app/a", "").await.unwrap();
    // One of the nodes forwards the reads to the leader.
    for node in [1, 2] {
        let app = Caller::log_in(&cluster.client_address(node), "app").await;
        let guest = Caller::log_in(&cluster.client_address(node), "guest").await;
        // On a slow machine, a read may expire before its next page.
        eventually("the read outlasts the compaction", LONG, async || {
            root.put("app/b", "").await.unwrap();
            let kept = page(&app, None).await.unwrap();
            let displaced = page(&guest, None).await.unwrap();
            root.put("app/b", "").await.unwrap();
            for _ in 0..64 {
                page(&guest, None).await.unwrap();
            }
            root.compact(0).await.unwrap();
            assert_eq!(page(&guest, Some(displaced)).await.unwrap_err().code, Code::Compacted);
            page(&app, Some(kept)).await.map(drop).map_err(|it| it.to_string())
        })
        .await;
    }
}
