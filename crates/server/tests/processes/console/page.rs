//! The page, used by keyboard only.

use std::time::Duration;

use serde_json::json;

use super::browser::{Browser, ENTER, ESCAPE, TAB};
use crate::harness::{Cluster, DevCluster, leader};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_leader_is_replaced_on_the_map() {
    let Some(page) = Browser::start().await else { return };
    let dev = DevCluster::start(3).await;
    dev.run("keyspace create carts --protocol leaderless --shards 2");
    page.open(&format!("http://{}/", dev.console));
    page.shows("#shards", "leaderless").await;
    page.shows("#summary", "no shard lacks a leader").await;
    page.shows("#nodes", "data ").await;
    page.shows("#plots", "p99").await;
    let old = leader(&dev.client().await, atoll_client::ShardId(2)).await;
    page.press_on(&format!("[aria-label='stop node {old}']"), ENTER).await;
    page.shows("#events", "shard 2: node").await;
    page.shows("#summary", "2 of 3 nodes").await;
    page.shows("#nodes", "stopped").await;
    page.audit("cluster");
    assert!(page.has_focus(&format!("[aria-label='start node {old}']")));
    page.press(ENTER);
    page.shows("#summary", "3 of 3 nodes").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_stay_text_and_edits_detect_conflicts() {
    let Some(page) = Browser::start().await else { return };
    let dev = DevCluster::start(1).await;
    let data = dev.client().await.keyspace("default");
    let value = async |key: &'static [u8]| data.get(key).await.unwrap().map(|kv| kv.value.clone());
    data.put(MARKUP, "<script>alert(2)</script>").await.unwrap();
    data.put(&b"binary\0\xff"[..], "a\r\n\x1b[0m\\").await.unwrap();
    data.put("large", vec![b'x'; 2 << 20]).await.unwrap();
    page.open(&format!("http://{}/", dev.console));
    page.press_on("nav [href^='#keys']", ENTER).await;
    let rows = page.shows("#keys-rows", MARKUP).await;
    assert!(rows.contains("<script>") && rows.contains(r"binary\x00\xff"), "{rows}");
    assert_eq!(page.script("return document.querySelector('body img, body script')"), json!(null));
    page.audit("keys");

    page.press_on("#keys-rows tr:nth-child(2) button", ENTER).await;
    page.press_on("#value", "!").await;
    page.press_on("#save", ENTER).await;
    page.shows("#notice", "Saved").await;
    assert_eq!(value(b"binary\0\xff").await.unwrap(), "a\r\n\x1b[0m\\!");

    page.press_on("#keys-rows tr:nth-child(3) button", ENTER).await;
    page.shows("#save:disabled", "").await;
    page.press(ESCAPE);

    page.press_on("#prefix", &format!("order/{ENTER}")).await;
    page.shows("#notice", "No keys").await;
    page.press_on("#new-key", &format!("{ENTER}17{TAB}paid")).await;
    data.put("order/17", "cancelled").await.unwrap();
    page.press_on("#save", ENTER).await;
    page.shows("#stored", "cancelled").await;
    page.shows("#value", "paid").await;
    assert_eq!(value(b"order/17").await.unwrap(), "cancelled");
    page.audit("conflict");
    page.press_on("#save", ENTER).await;
    page.shows("#keys-rows", "paid").await;

    page.press(ENTER);
    page.press_on("#delete", &ENTER.repeat(2)).await;
    page.shows("#notice", "Deleted").await;
    assert_eq!(value(b"order/17").await, None);

    page.press_on("#new-key", &format!("{ENTER}17")).await;
    page.press_on("#show-versions", ENTER).await;
    let versions = page.shows("#versions-rows", "deleted").await;
    assert!(
        versions.find("paid") < versions.find("cancelled") && versions.contains("paid"),
        "{versions}"
    );
    page.audit("versions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn editor_drops_and_changes_no_text_unasked() {
    let Some(page) = Browser::start().await else { return };
    let dev = DevCluster::start(1).await;
    let data = dev.client().await.keyspace("default");
    let stored = async || data.get("a").await.unwrap().map(|kv| kv.value.clone());
    data.put("a", "1").await.unwrap();
    page.open(&format!("http://{}/#keys", dev.console));
    page.press_on("#keys-rows button", ENTER).await;
    page.shows("#value", "1").await;
    page.script(
        "for (const detail of [1, 2]) document.getElementById('delete').dispatchEvent(new MouseEvent('click', { detail }));
        window.questions = 0;
        window.confirm = () => !++questions;",
    );
    page.shows("#delete", "Confirm: Delete").await;
    page.script("document.getElementById('value').focus()");
    page.press(&format!("\\{ESCAPE}{ESCAPE}"));
    page.press_on("#cancel", ENTER).await;
    assert_eq!(page.script("return questions"), 3);
    page.shows("#value", "1\\").await;

    // The typed text and the stored one get the same escapes.
    data.put("a", "x\r").await.unwrap();
    page.press_on("#save", ENTER).await;
    page.shows("#stored", r"x\x0d").await;
    page.shows("#value", r"1\\").await;
    page.shows("#escaped:checked", "").await;

    dev.run(&format!("dev pause 1 --console {}", dev.console));
    page.press_on("#save", ENTER).await;
    page.shows("#editor-error", "Saving").await;
    page.script("document.getElementById('value').focus()");
    page.press(&format!("later{ESCAPE}"));
    assert_eq!(page.shows("#value", "").await, r"1\\");
    dev.run(&format!("dev resume 1 --console {}", dev.console));
    page.shows("#notice", "Saved").await;
    assert_eq!(stored().await.unwrap(), "1\\");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_streams_and_jobs_update_live() {
    let Some(page) = Browser::start().await else { return };
    let dev = DevCluster::start(1).await;
    let held = dev.client().await.lock(MARKUP).acquire().await.unwrap();
    let lock = dev.client().await.lock(MARKUP);
    let waiter = tokio::spawn(async move { lock.acquire().await.unwrap() });
    page.open(&format!("http://{}/#locks", dev.console));
    let rows = page.shows("#locks-rows", "1. session").await;
    assert!(rows.contains(MARKUP) && rows.contains(&held.session().0.to_string()), "{rows}");
    page.audit("locks");
    held.release().await.unwrap();
    let next = waiter.await.unwrap();
    assert!(rows.contains(&format!("1. session {}", next.session().0)), "{rows}");
    page.shows("#locks-rows", &format!("{}, token {}", next.session().0, next.token().0)).await;

    dev.run("stream create mail --work");
    dev.run("stream publish mail one");
    dev.run("stream consume mail --as sender --limit 1 --ack");
    dev.run("stream publish mail two");
    dev.run("stream publish mail three");
    page.press_on("nav [href^='#streams']", ENTER).await;
    page.shows("#streams-rows [data-label=Backlog]", "2").await;
    page.audit("streams");

    page.press_on("nav [href^='#jobs']", ENTER).await;
    page.shows("nav [aria-current]", "MapReduce").await;
    page.shows("#notice", "No MapReduce jobs").await;
    std::fs::write(dev.folder.path().join("words"), "to be or not to be\n").unwrap();
    dev.run("job run wordcount --input words --output counts");
    page.shows("#jobs-rows", "done").await;
    page.shows("#jobs-rows [data-label=Map]", "1/1").await;
    page.audit("jobs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_and_other_origins_are_refused() {
    let Some(page) = Browser::start().await else { return };
    let mut cluster = Cluster::start(3, &[]).await;
    let data = cluster.client(Duration::from_secs(60)).await.keyspace("default");
    let console = cluster.http_address(1);
    page.open(&format!("http://{console}/#watch?prefix=order/"));
    page.shows("#notice", "Waiting for changes").await;
    page.shows("#connection", "live").await;
    data.put("other", "").await.unwrap();
    data.put("order/1", MARKUP).await.unwrap();
    page.shows("#watch-rows", MARKUP).await;
    cluster.kill_node(1);
    page.shows("#connection", "connection lost · node 2 · node 3").await;
    data.delete("order/1").await.unwrap();
    cluster.start_node(1);
    page.shows("#watch-rows", "delete").await;
    assert_eq!(page.shows("#watch-count", "").await, "Changes: 2");
    page.audit("watch");

    // `/version` has no content security policy, and on node 2 it has another origin.
    let script = "const body = JSON.stringify(
            { keyspace: 'default', key: 'new', mod_revision: '0', change: { text: '' } });
        const headers = { 'atoll-console': '1', 'content-type': 'application/json' };
        const send = (path, mode) => fetch(`http://CONSOLE/api/${path}`,
            { method: 'POST', mode, headers, body }).then((r) => r.status, () => 'blocked');
        return Promise.all([send('keys', 'cors'), send('edit', 'cors'), send('edit', 'no-cors')]);"
        .replace("CONSOLE", &console);
    page.open(&format!("http://{}/version", cluster.http_address(2)));
    assert_eq!(page.script(&script), json!(["blocked", "blocked", 0]));
    assert_eq!(data.get("new").await.unwrap(), None);
    page.open(&format!("http://{console}/version"));
    assert_eq!(page.script(&script), json!([200, 200, 403]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn activity_shows_keys_and_names_as_text_and_closes_a_client() {
    let Some(page) = Browser::start().await else { return };
    let cluster = Cluster::start(1, &["--slow-request-time=1ms"]).await;
    let client = atoll_client::Client::builder().addresses([cluster.endpoints()]).name(MARKUP);
    let client = client.connect().await.unwrap();
    let data = client.keyspace("default");
    for number in 0..300 {
        data.put(format!("{MARKUP}{}", number.min(120)), "").await.unwrap();
    }
    data.delete_in_batches(atoll_client::Keys::prefix("<img")).await.unwrap();
    page.open(&format!("http://{}/#activity", cluster.http_address(1)));
    for table in ["slow", "hot_keys", "clients", "events"] {
        page.shows(&format!("#{table}-rows"), MARKUP).await;
    }
    page.shows("#events-rows", "deleted 121 keys").await;
    assert_eq!(page.script("return document.querySelector('body img')"), json!(null));
    page.audit("activity");
    let id = page.shows("#clients-rows td", "1-").await;
    page.press_on(&format!("[aria-label='Close client {id}']"), ENTER).await;
    page.shows("#notice", &format!("Client {id} is disconnected")).await;
}
