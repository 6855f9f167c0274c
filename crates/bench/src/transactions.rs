//! Transactions: two shards against one, transfers between hot keys beside etcd's STM, and what
//! snapshots cost writers.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_base::Rng;
use atoll_client::{Client, Keys, KeyspaceSpec};
use atoll_wire::etcd::etcdserverpb as proto;
use bytes::Bytes;
use tokio::task::spawn_local;

use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::etcd::{self, Etcd, add_swap};
use crate::rows::{Did, Rows};
use crate::target::Target;

const HOT_KEYS: u64 = 100;
const CLIENTS: [u64; 3] = [1, 16, 64];

pub(crate) async fn measure(binary: Option<&Path>, etcd: &Path, plan: &PlanArgs) -> Result<()> {
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let mut atoll = Atoll::new(binary)?;
    atoll.start(folder.path()).await?;
    let (client, rows) = (atoll.library().await?, Rows::new("atoll", atoll.servers(), plan));
    create(&client, "two", [50]).await?;
    for clients in [1, 32] {
        for (shards, keyspace) in [("1 shard", "default"), ("2 shards", "two")] {
            let writer = |n| {
                let (keyspace, mut rng) = (client.keyspace(keyspace), Rng::new(n));
                async move || {
                    let n = rng.below(100_000);
                    keyspace
                        .txn()
                        .put(format!("a{n}"), "1")
                        .put(format!("z{n}"), "1")
                        .commit()
                        .await?;
                    Ok(Did::One)
                }
            };
            rows.measure(&format!("2 puts, {shards}, {clients} clients"), (0..clients).map(writer))
                .await?;
        }
    }
    closures(&client, "default", "1 shard", rows).await?;
    closures(&client, "two", "2 shards", rows).await?;
    snapshots(&client, rows).await?;
    drop(client);
    atoll.stop().await?;

    let mut etcd = Etcd::new(etcd)?;
    etcd.start(folder.path()).await?;
    stm(etcd.leader_port().await?, Rows::new("etcd", etcd.servers(), plan)).await?;
    etcd.stop().await
}

fn key(number: u64) -> Bytes {
    format!("key{number:02}").into()
}

async fn create(client: &Client, name: &str, cuts: impl IntoIterator<Item = u64>) -> Result<()> {
    let mut spec = KeyspaceSpec::new(name);
    spec.split_keys = cuts.into_iter().map(key).collect();
    client.create_keyspace(&spec).await?;
    Ok(())
}

/// Two different hot keys, and what is added to each.
fn transfer(rng: &mut Rng) -> [(Bytes, i64); 2] {
    let from = rng.below(HOT_KEYS);
    [(key(from), -1), (key((from + rng.range(1, HOT_KEYS)) % HOT_KEYS), 1)]
}

fn balance(value: &[u8]) -> i64 {
    value.try_into().map_or(0, i64::from_le_bytes)
}

fn plus(value: &[u8], amount: i64) -> Bytes {
    Bytes::copy_from_slice(&(balance(value) + amount).to_le_bytes())
}

async fn closures(
    client: &Client,
    keyspace: &'static str,
    shards: &str,
    rows: Rows<'_>,
) -> Result<()> {
    let trader = |n| {
        let (client, mut rng) = (client.clone(), Rng::new(n));
        async move || {
            let changes = &transfer(&mut rng);
            let done = client.transaction(async |t| {
                for (key, amount) in changes {
                    let value = t.get(keyspace, key.clone()).await?.unwrap_or_default();
                    t.put(keyspace, key.clone(), plus(&value, *amount));
                }
                Ok(Did::One)
            });
            Ok(done.await?)
        }
    };
    for clients in CLIENTS {
        rows.measure(
            &format!("100 hot keys, {shards}, {clients} clients"),
            (0..clients).map(trader),
        )
        .await?;
    }
    let all = client.keyspace(keyspace).scan(Keys::prefix("key")).collect().await?;
    ensure!(all.iter().map(|kv| balance(&kv.value)).sum::<i64>() == 0, "a transfer was torn");
    Ok(())
}

/// The requests of `concurrency.NewSTM` of etcd's Go client at its default isolation: the first
/// read fixes the revision, later ones are local, and a failed commit returns the new values.
async fn stm(port: u16, rows: Rows<'_>) -> Result<()> {
    let kv = etcd::Client::connect(port).await?.kv;
    let trader = |n| {
        let (mut kv, mut rng) = (kv.clone(), Rng::new(n));
        async move || {
            let (changes, mut read) = (transfer(&mut rng), Vec::<proto::RangeResponse>::new());
            for (key, _) in changes.clone() {
                let revision =
                    read.first().and_then(|it| it.header.as_ref()).map_or(0, |it| it.revision);
                let get = proto::RangeRequest {
                    key,
                    revision,
                    serializable: revision > 0,
                    ..Default::default()
                };
                read.push(kv.range(get).await?.into_inner());
            }
            loop {
                let done = kv.txn(stm_commit(&changes, &read)).await?.into_inner();
                if done.succeeded {
                    return Ok(Did::One);
                }
                let newer = done.responses.into_iter().filter_map(|it| match it.response? {
                    proto::response_op::Response::ResponseRange(found) => Some(found),
                    _ => None,
                });
                read = newer.collect();
            }
        }
    };
    for clients in CLIENTS {
        rows.measure(&format!("100 hot keys, STM, {clients} clients"), (0..clients).map(trader))
            .await?;
    }
    Ok(())
}

fn stm_commit(changes: &[(Bytes, i64)], read: &[proto::RangeResponse]) -> proto::TxnRequest {
    let mut txn = proto::TxnRequest::default();
    for ((key, amount), found) in changes.iter().zip(read) {
        let old = found.kvs.first().cloned().unwrap_or_default();
        add_swap(&mut txn, key.clone(), old.mod_revision, plus(&old.value, *amount));
    }
    txn
}

/// Up to 10,000 puts a second to 64 shards, without snapshots and with two a second.
async fn snapshots(client: &Client, mut rows: Rows<'_>) -> Result<()> {
    create(client, "wide", 1..64).await?;
    rows.pace = Some(Duration::from_millis(10));
    let writer = |n| {
        let (keyspace, mut rng) = (client.keyspace("wide"), Rng::new(n));
        async move || Ok(keyspace.put(key(rng.below(64)), "1").await.map(|_| Did::One)?)
    };
    rows.measure("puts, 64 shards", (0..100).map(writer)).await?;
    let reader = client.clone();
    let taking = spawn_local(async move {
        while reader.snapshot(["wide"]).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
    rows.measure("puts, 64 shards, during snapshots", (0..100).map(writer)).await?;
    ensure!(!taking.is_finished(), "a snapshot failed");
    taking.abort();
    Ok(())
}
