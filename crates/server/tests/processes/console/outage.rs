//! The headline and the plots while nodes fail.

use std::time::Duration;

use atoll_client::ShardId;
use serde_json::Value;

use super::api::sample;
use super::browser::{Browser, ENTER, TAB};
use crate::auth::{PASSWORD, enable};
use crate::harness::{Cluster, Signal, eventually};

const LONG: Duration = Duration::from_secs(60);

fn requests(sample: &Value) -> f64 {
    let points = sample["traffic"].as_array().into_iter().flatten();
    points.filter_map(|it| it["requests"].as_f64()).sum::<f64>() * 5.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plot_keeps_the_requests_of_a_failed_node_or_names_the_node() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    cluster.lead(&client, 3, ShardId(2)).await;
    for key in 0..100 {
        client.keyspace("default").put(key.to_string(), "").await.unwrap();
    }
    let until = async |console: &str, holds: fn(&Value) -> bool| {
        eventually("the plot is as expected", LONG, async || {
            let now = sample(console).await;
            if holds(&now) { Ok(requests(&now)) } else { Err(now.to_string()) }
        })
        .await
    };
    let (watched, unwatched) = (cluster.http_address(1), cluster.http_address(2));
    until(&watched, |it| requests(it) > 99.0 && it["unmeasured"].is_null()).await;
    cluster.kill_node(3);
    let names_it = |it: &Value| it["unmeasured"].as_str().is_some_and(|it| it.contains("node 3"));
    assert!(until(&watched, names_it).await > 99.0);
    until(&unwatched, names_it).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headline_has_the_findings_of_doctor_and_alarms_when_its_node_hangs() {
    let Some(page) = Browser::start().await else { return };
    let mut cluster = Cluster::start(3, &[]).await;
    enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    page.open(&format!("http://{}/", cluster.http_address(1)));
    page.press_on("#user", &format!("guest{TAB}{PASSWORD}{ENTER}")).await;
    // The disk of the test's host may cause a warning.
    page.shows("#health:not(.bad)", "").await;
    page.shows("#summary", "3 of 3 nodes").await;
    page.audit("healthy");

    cluster.send(1, Signal::Stop);
    page.shows("#health.bad", "Needs attention now").await;
    page.shows("#problems", "this node does not respond").await;
    page.shows("#summary", "outdated").await;
    page.audit("hung");
    cluster.send(1, Signal::Continue);
    page.shows("#summary", "3 of 3 nodes").await;

    cluster.kill_node(2);
    cluster.kill_node(3);
    page.shows("#problems", "no quorum").await;
    eventually("the page has what doctor tells this user", LONG, async || {
        let doctor = ["doctor", "-ojson", "--user=guest", "--password-file=pw"];
        let (_, report) = cluster.run(&doctor).await;
        // The cause of a failed connection, and the free space, depend on who asks and when.
        let begin = |text: &str| text.split(['(', ':']).next().unwrap_or_default().to_owned();
        let findings = report.lines().filter_map(|it| serde_json::from_str::<Value>(it).ok());
        let bad = findings.filter(|it| it["level"] == "bad");
        let bad: Vec<_> = bad.map(|it| begin(it["message"].as_str().unwrap())).collect();
        let script =
            "return [...document.querySelectorAll('#problems .bad')].map(it => it.innerText)";
        let shown: Vec<String> = serde_json::from_value(page.script(script)).unwrap();
        let is_same = bad.len() >= 3 && shown.iter().map(|it| begin(it)).eq(bad);
        if is_same { Ok(()) } else { Err(format!("{shown:?}\n{report}")) }
    })
    .await;
    page.shows("#unmeasured", "node 2, node 3").await;
    page.shows("#plots", "Requests").await;
    page.audit("outage");
    page.press_on("nav [href^='#watch']", ENTER).await;
    page.shows("#watch-tab", "").await;
    page.shows("#health.bad", "Needs attention now").await;
}
