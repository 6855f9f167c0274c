//! The Usage tab, and the holders in the list of locks.

use serde_json::json;

use super::browser::{Browser, ENTER};
use crate::harness::{DevCluster, http_json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_shows_usage_quotas_and_the_holder_of_an_etcd_lock() {
    let Some(page) = Browser::start().await else { return };
    let dev = DevCluster::start(1).await;
    dev.run("keyspace create orders");
    let orders = dev.client().await.keyspace("orders");
    for key in ["eu/de/1", "eu/de/2", "eu/fr/1", "<img src=x>/1", "flat"] {
        orders.put(key, vec![b'v'; 30_000]).await.unwrap();
    }
    dev.run("keyspace quota orders --bytes 100KiB --rate 5000");
    page.open(&format!("http://{}/", dev.console));
    page.press_on("nav [href^='#usage']", ENTER).await;
    page.shows("#usage-rows", "146% of 100 KiB, refuses new data").await;
    page.press_on("#usage-rows a", ENTER).await;
    page.shows("#prefixes-rows", "<img src=x>/").await;
    page.shows("#usage-rows", "5,000 requests/s").await;
    page.audit("usage");
    page.press_on("#prefixes-rows a", ENTER).await;
    page.shows("#prefixes-rows", "eu/fr/").await;

    let etcd = |request, body| http_json(&dev.endpoints[0], request, "", &body).unwrap().0;
    assert_eq!(etcd("POST /v3/lease/grant", json!({ "TTL": 600, "ID": 77 })), 200);
    assert_eq!(etcd("POST /v3/lock/lock", json!({ "name": "cmVwb3J0", "lease": 77 })), 200);
    page.open(&format!("http://{}/#locks?keyspace=etcd", dev.console));
    let rows = page.shows("#locks-rows", "anonymous at 127.0.0.1, session age").await;
    assert!(rows.contains("report") && rows.contains("etcd client"), "{rows}");
    page.audit("etcd-locks");
}
