use atoll_api::{Token, Worker};
use atoll_base::LeaseId;
use atoll_cluster::StreamQuery;
use futures_util::FutureExt as _;

use super::*;
use crate::observer::{Observer, OnResponse, Response, observed};

/// Calls to this node stay in their queue.
struct SilentNode;

impl Link for SilentNode {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(std::future::pending())
    }
}

struct User(&'static str);

impl Observer for User {
    fn on_request(&self, _: ShardId, _: &RequestBody) -> Option<OnResponse> {
        None
    }

    fn on_end(&self, _: Option<&Response>, _: StageTimes) {}

    fn user_with_share(&self) -> Option<Arc<str>> {
        Some(self.0.into())
    }
}

#[tokio::test]
async fn user_of_a_gateway_leaves_places_for_the_waiting_calls_of_others() {
    let options = Options { waiting_max: 20, ..Options::default() };
    let connection = NodeConnection::start("other", Arc::new(SilentNode), false, &options);
    let wait = |user| {
        let worker = Worker { lease: LeaseId(1), number: 1 };
        let (stream, consumer, after) = ("s".into(), "c".into(), Token(0));
        let body = RequestBody::Stream(StreamQuery::Deliveries { stream, consumer, worker, after });
        let deadline = Instant::now() + Duration::from_secs(600);
        let request = CallSpec { shard: ShardId(2), epoch: Epoch(1), deadline, body };
        let mut call = Box::pin(observed(Some(Arc::new(User(user))), connection.call(request)));
        (&mut call).now_or_never().map_or(Ok(call), |ended| Err(ended.unwrap_err()))
    };
    let mut waiting: Vec<_> = (0..18).map(|_| wait("ann").unwrap()).collect();
    let refusal = wait("ann").err().unwrap();
    assert!(refusal.message.contains("user ann has 18 calls"), "{refusal}");
    assert!(wait("bob").is_ok());
    waiting.pop();
    assert!(wait("ann").is_ok());
}
