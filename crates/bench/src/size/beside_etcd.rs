//! A load through etcd's API, and a paged list as Kubernetes makes it.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use atoll_base::ordkey::successor;
use atoll_wire::etcd::etcdserverpb::RangeRequest;

use crate::arguments::PlanArgs;
use crate::target::Target;
use crate::workload::Workload;
use crate::{etcd, load, process};

const VALUE_BYTES: u64 = 5000;
const PAGE_KEYS: i64 = 500;

/// Loads `bytes` in transactions of 100 keys, and lists a quarter of them.
pub(super) async fn measure(
    target: &mut impl Target<Client = etcd::Client>,
    bytes: u64,
    plan: &PlanArgs,
) -> Result<()> {
    let (folder, keys) = (tempfile::tempdir_in(&plan.folder)?, bytes / VALUE_BYTES);
    target.start(folder.path()).await?;
    let mut clients = target.connect(plan.connections, plan.route).await?;
    let began = Instant::now();
    load::fill(&clients, keys, &Workload::new(keys, VALUE_BYTES as usize)).await?;
    let load_seconds = began.elapsed().as_secs_f64();
    process::await_quiet_disk().await?;

    let began = Instant::now();
    let listed = list(&mut clients[0], keys / 4).await?;
    let list_seconds = began.elapsed().as_secs_f64();
    ensure!(listed == keys / 4, "{listed} of {} keys were listed", keys / 4);
    let (name, megabytes) = (target.name(), bytes / 1_000_000);
    println!(
        "{name}: load of {megabytes} MB in {load_seconds:.1} s, list of {} MB in {list_seconds:.2} s",
        megabytes / 4
    );
    drop(clients);
    target.stop().await
}

/// Reads the first `count` keys page by page, at one revision. Returns how many there were.
async fn list(client: &mut etcd::Client, count: u64) -> Result<u64> {
    let (key, range_end) = (Workload::key(0), Workload::key(count));
    let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
    let mut listed = 0;
    loop {
        let page = client.kv.range(request.clone()).await?.into_inner();
        listed += page.kvs.len() as u64;
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(listed) };
        request.key = successor(&last.key);
        if request.revision == 0 {
            request.revision = page.header.context("a page has no header")?.revision;
        }
    }
}
