//! Puts and gets by the protocol of a keyspace and by its number of shards.

use std::path::Path;

use anyhow::{Result, ensure};
use atoll_base::Rng;
use atoll_client::{Batch, Copies, Keyspace, KeyspaceSpec};

use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process;
use crate::rows::{Did, Rows};
use crate::target::Target;
use crate::workload::Workload;

/// Each protocol with the flags of its keyspace.
const PROTOCOLS: [(&str, &[&str]); 3] =
    [("raft", &[]), ("primary-backup", &["--replicas=2"]), ("leaderless", &["--shards=1"])];

pub(crate) async fn measure(binary: Option<&Path>, plan: &PlanArgs) -> Result<()> {
    let folder = tempfile::tempdir_in(&plan.folder)?;
    let (mut atoll, workload) = (Atoll::new(binary)?, Workload::new(plan.keys, plan.value_bytes));
    atoll.start(folder.path()).await?;
    let (client, rows) = (atoll.library().await?, Rows::new("atoll", atoll.servers(), plan));
    let load = async |keyspace: &Keyspace, operation: &'static str, clients: u64| {
        let one = |number| {
            let (keyspace, workload, mut rng) =
                (keyspace.clone(), workload.clone(), Rng::new(number));
            async move || {
                let key = workload.any_key(&mut rng);
                match operation {
                    "put" => drop(keyspace.put(key, workload.any_value(&mut rng)).await?),
                    _ => ensure!(keyspace.get(key).await?.is_some(), "a loaded key is missing"),
                }
                Ok(Did::One)
            }
        };
        let name = format!("{}: {operation} x{clients}", keyspace.name());
        rows.measure(&name, (0..clients).map(one)).await
    };
    for (name, flags) in PROTOCOLS {
        process::run(
            atoll.cli().args(["keyspace", "create", name, "--protocol", name]).args(flags),
        )?;
        let mut rng = Rng::new(0);
        let mut put = |batch: Batch, n| batch.put(Workload::key(n), workload.any_value(&mut rng));
        for first in (0..plan.keys).step_by(1000) {
            let keys = first..plan.keys.min(first + 1000);
            keys.fold(client.keyspace(name).batch(), &mut put).commit().await?;
        }
        let keyspace = match name {
            "leaderless" => client.keyspace(name).copies(Copies::One).last_writer_wins(),
            _ => client.keyspace(name),
        };
        for (operation, clients) in [("put", 64), ("put", 1), ("get", 64), ("get", 1)] {
            load(&keyspace, operation, clients).await?;
        }
    }
    for shards in [1, 8, 64] {
        let name = format!("shards-{shards}");
        let mut spec = KeyspaceSpec::new(&name);
        spec.split_keys = (1..shards).map(|it| Workload::key(it * plan.keys / shards)).collect();
        client.create_keyspace(&spec).await?;
        load(&client.keyspace(&name), "put", 256).await?;
    }
    drop(client);
    atoll.stop().await
}
