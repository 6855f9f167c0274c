//! A user is deleted, and another one gets its name. Nothing of the first one goes on.

use atoll_client::{Keys, Received, StreamOptions};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1 as pb;

use super::grpc::Caller;
use super::*;
use crate::harness::{Ports, within};
use crate::jetstream::Nats;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_and_open_calls_do_not_pass_to_a_new_user_of_the_same_name() {
    let mut ports = Ports::new();
    let (cluster, nats_address, root) = nats::start(&mut ports).await;
    open_subjects(&root).await;
    let app = log_in(&cluster, "app").await;
    let jobs = app.stream("app/jobs");
    jobs.create(StreamOptions::default()).await.unwrap();
    let mut watch = app.keyspace("default").watch(Keys::prefix("app/")).start().await.unwrap();
    let mut worker = jobs.consumer("c").start().await.unwrap();
    let mut reader = jobs.read().follow().start();
    let mut subscription = app.subscribe("news").start().await.unwrap();
    let mut connection = Nats::connect(&nats_address, "app").await;
    let caller = Caller::log_in(&cluster.client_address(1), "app").await;
    let request = caller.request(pb::WatchRequest { start: "app/1".into(), ..Default::default() });
    let mut kv = KvClient::new(caller.channel.clone());
    let mut events = kv.watch(request).await.unwrap().into_inner();
    assert!(events.message().await.unwrap().unwrap().started);

    let password = password::hash(&Secret::new("another-password")).unwrap();
    root.change_auth(&AuthChange::DeleteUser { user: "app".into() }).await.unwrap();
    let new = AuthChange::AddUser { user: "app".into(), password, roles: vec!["app".into()] };
    root.change_auth(&new).await.unwrap();

    let subscription_ends = async {
        loop {
            match subscription.next().await {
                Ok(received) => assert!(matches!(received, Received::Lost(_)), "{received:?}"),
                Err(failure) => break Some(failure),
            }
        }
    };
    let told = [
        within("the watch ends", LONG, watch.next()).await.unwrap().err(),
        within("the worker ends", LONG, worker.next()).await.unwrap().err(),
        within("the reader ends", LONG, reader.next()).await.unwrap().err(),
        within("the subscription ends", LONG, subscription_ends).await,
        app.keyspace("default").put("app/1", "v").await.err(),
    ];
    let codes = told.each_ref().map(|failure| failure.as_ref().map(|it| it.code));
    assert_eq!(codes, [Some(Code::Unauthenticated); 5], "{told:?}");
    let ended = within("the gRPC watch ends", LONG, events.message()).await.unwrap_err();
    for status in [ended, caller.put("app/1").await.unwrap_err()] {
        assert_eq!(status.code(), tonic::Code::Unauthenticated, "{status}");
    }
    assert!(connection.try_next("reply").await.is_none());
    // The node remembers that the old password was right a moment ago.
    let refusal = caller.authenticate("app", PASSWORD).await.err().unwrap();
    assert!(refusal.message().contains("authentication failed"), "{refusal}");
}
