//! The latencies of single operations, by policy and by the caller's region.

use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_client::{Client, Copies};
use tokio::time::Instant;

use super::{HOME, LEADERLESS, SURVIVE};

const SAMPLES: usize = 7;
/// Calls that open connections and find leaders.
const WARM_UP: usize = 2;
const OPERATIONS: [(&str, Operation); 6] = [
    ("put", Operation::Put),
    ("lock", Operation::Lock),
    ("linearizable get", Operation::Get),
    ("stale get", Operation::StaleGet),
    ("transaction, two shards", Operation::Transaction),
    ("leaderless put, one copy", Operation::LeaderlessPut),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Put,
    Lock,
    Get,
    StaleGet,
    Transaction,
    LeaderlessPut,
}

/// Prints the medians for a client in the home and one in another region with a replica.
pub(super) async fn print_table(near: &Client, far: &Client) -> Result<()> {
    println!("{:52}--survive region   --home, --read-in", "median ms, caller in eu / in us");
    for (name, operation) in OPERATIONS {
        let cell = async |keyspace| -> Result<String> {
            if (keyspace, operation) == (HOME, Operation::LeaderlessPut) {
                return Ok(String::new());
            }
            let (near, far) = tokio::try_join!(
                median(near, keyspace, operation, "near"),
                median(far, keyspace, operation, "far")
            )?;
            Ok(format!("{} / {}", near.as_millis(), far.as_millis()))
        };
        let (survive, home) = tokio::try_join!(cell(SURVIVE), cell(HOME))?;
        println!("{name:52}{survive:19}{home}");
    }
    Ok(())
}

async fn median(client: &Client, name: &str, operation: Operation, tag: &str) -> Result<Duration> {
    let (keyspace, mut times) = (client.keyspace(name), Vec::new());
    for sample in 0..WARM_UP + SAMPLES {
        let [low, high] = ["a", "z"].map(|shard| format!("{shard}/{tag}/{sample}"));
        let (start, mut held) = (Instant::now(), None);
        match operation {
            Operation::Put => drop(keyspace.put(low, "1").await?),
            Operation::Lock => held = Some(keyspace.lock(low).acquire().await?),
            Operation::Get => ensure!(keyspace.get(low).await?.is_some(), "a key is missing"),
            Operation::StaleGet => drop(keyspace.get_stale(low, None).await?),
            Operation::Transaction => {
                keyspace.txn().put(low, "2").put(high, "2").commit().await?;
            }
            Operation::LeaderlessPut => {
                client.keyspace(LEADERLESS).copies(Copies::One).put(low, "1").await?;
            }
        }
        times.extend((sample >= WARM_UP).then(|| start.elapsed()));
        drop(held);
    }
    times.sort_unstable();
    Ok(times[SAMPLES / 2])
}
