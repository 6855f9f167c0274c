//! Permissions on subjects.

use atoll_client::{Received, StreamOptions, Subscription};
use atoll_transport::stub::v1::subjects_client::SubjectsClient;
use atoll_wire::v1 as pb;

use super::nats::{connect, exchange, login_line};
use super::*;
use crate::harness::{Ports, within};

/// A client whose subscriptions are on one node.
async fn log_in_at(cluster: &Cluster, node: usize, user: &str) -> Client {
    let builder = Client::builder().addresses([cluster.client_address(node)]);
    let builder = builder.options(Options { timeout: LONG, ..Options::default() });
    builder.login(user, Secret::new(PASSWORD)).connect().await.expect("a login")
}

/// Returns the subject of the next message.
async fn next(subscription: &mut Subscription) -> Result<String, Failure> {
    loop {
        if let Received::Message(message) = within("a message", LONG, subscription.next()).await? {
            return Ok(message.subject);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protected_subjects_reach_only_their_readers_on_any_node() {
    let cluster = Cluster::start(2, &[]).await;
    let root = enable(&cluster).await;
    open_subjects(&root).await;
    root.stream("app/pay")
        .create_with_subjects(StreamOptions::default(), &["pay.>"])
        .await
        .unwrap();
    let permission = Permission::for_subjects("news.*", Action::ReadWrite);
    root.change_auth(&AuthChange::Grant { role: "app".into(), permission }).await.unwrap();
    let app = log_in_at(&cluster, 1, "app").await;
    for node in [1, 2] {
        let guest = log_in_at(&cluster, node, "guest").await;
        let mut own = app.subscribe(">").queue("q").start().await.unwrap();
        let mut other = guest.subscribe(">").start().await.unwrap();
        assert_denied(guest.subscribe("pay.1").start().await);
        assert_denied(guest.subscribe(">").queue("q").start().await);
        assert_denied(guest.request("news.1", "forged").await);
        for (subject, reply) in [("pay.1", ""), ("news.1", ""), ("open", "news.1")] {
            guest.publish(subject, "forged").reply(reply).await.unwrap();
            assert_denied(guest.flush().await);
        }
        for subject in ["pay.2", "news.2", "last"] {
            app.publish(subject, "").await.unwrap();
            assert_eq!(next(&mut own).await.unwrap(), subject);
        }
        assert_eq!(next(&mut other).await.unwrap(), "last");
        app.flush().await.unwrap();
    }

    // A client that does not know the frame `denied` gets an error.
    let old = grpc::Caller::log_in(&cluster.client_address(1), "guest").await;
    let publish = pb::subjects_request::Publish { subject: "pay.1".into(), ..Default::default() };
    let frame = Some(pb::subjects_request::Frame::Publish(publish));
    let frames = old.request(tokio_stream::once(pb::SubjectsRequest { frame }));
    let mut responses =
        SubjectsClient::new(old.channel.clone()).open(frames).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap_err().code(), tonic::Code::PermissionDenied);

    // A permission on a subject that feeds a stream also stores its messages.
    let (guest, permission) =
        (log_in(&cluster, "guest").await, Permission::for_subjects("pay.eu", Action::ReadWrite));
    grant_guest(&root, permission.clone()).await;
    let mut granted = guest.subscribe("pay.eu").start().await.unwrap();
    let stored = guest.request("pay.eu", "").await.unwrap().payload;
    assert_eq!(stored, r#"{"stream":"app/pay","seq":3}"#);
    assert_eq!(next(&mut granted).await.unwrap(), "pay.eu");
    let role = atoll_cluster::auth::OPEN_SUBJECTS.to_owned();
    root.change_auth(&AuthChange::DeleteRole { role }).await.unwrap();
    root.change_auth(&AuthChange::revoke("guest", permission)).await.unwrap();
    assert_denied(next(&mut granted).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_clients_get_permissions_violations_and_stay_connected() {
    let mut ports = Ports::new();
    let (cluster, address, root) = nats::start(&mut ports).await;
    open_subjects(&root).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    let run = async |line: &str, user: &str, code, text: &str| {
        let line = format!("{line} --user={user} --password-file=pw --timeout=60");
        expect(&cluster, &line, code, text).await;
    };
    let (mut guest, _) = connect(&address);
    let subscribe = login_line("guest") + "SUB pay.* q 1\r\nSUB *.* 2\r\nPING\r\n";
    assert_eq!(exchange(&mut guest, &subscribe), "PONG");
    run("role grant app readwrite --subjects pay..1", "root", 2, "empty token").await;
    run("role grant app readwrite --subjects pay.>", "root", 0, "granted").await;
    for (text, expected) in [
        ("", r#"Subscription to "pay.*" using queue "q""#),
        ("SUB pay.1 3\r\n", r#"Subscription to "pay.1""#),
        ("PUB pay.1 0\r\n\r\n", r#"Publish to "pay.1""#),
    ] {
        assert_eq!(
            exchange(&mut guest, text),
            format!("-ERR 'Permissions Violation for {expected}'")
        );
    }
    run("pub pay.1 x", "guest", 3, "no write permission for subject").await;
    run("sub pay.1", "guest", 3, "no read permission for subject").await;
    run("pub pay.1 x", "app", 0, "").await;
    assert_eq!(exchange(&mut guest, "PING\r\n"), "PONG");
    run("role list", "root", 0, "--subjects pay.>").await;
    run("role revoke app --subjects pay.>", "root", 3, "would open the subjects").await;
    run("role grant atoll.open-subjects read --subjects pay.>", "root", 0, "granted").await;
    root.publish("pay.1", "").await.unwrap();
    assert_eq!(exchange(&mut guest, ""), "MSG pay.1 2 0");
}
