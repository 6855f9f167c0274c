//! Each kind of data, with each protocol and interface, through each operation on a cluster. Every
//! cell works, or has the outcome that `EXCEPTIONS` lists for it.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod interfaces;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_client::{NodeId, Protocol};

use self::interfaces::{Interface, Interfaces, Kind};
use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Split,
    Move,
    Merge,
    Restart,
    Export,
    Backup,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    /// The data is read back after the operation.
    Works,
    /// The write or the operation fails with this text.
    Refused(&'static str),
    /// The copy lacks the data, and the command prints this text.
    LeftOut(&'static str),
}

/// `None` matches all.
type Cells = (Option<Kind>, Option<Protocol>, Option<Operation>);

/// The first match applies.
#[rustfmt::skip]
const EXCEPTIONS: &[(Cells, Outcome)] = {
    use self::{Kind::*, Operation::*, Outcome::*, Protocol::*};
    &[
        ((Some(Counter), Some(Raft),          None),         Refused("--protocol leaderless")),
        ((Some(Counter), Some(PrimaryBackup), None),         Refused("--protocol leaderless")),
        ((Some(Lock),    Some(Leaderless),    None),         Refused("--protocol raft")),
        ((Some(Stream),  Some(Leaderless),    None),         Refused("has no streams")),
        ((None,          Some(Leaderless),    Some(Split)),  Refused("leaderless")),
        ((None,          Some(Leaderless),    Some(Merge)),  Refused("leaderless")),
        ((Some(Stream),  None,                Some(Export)), LeftOut("streams of")),
        ((Some(Lock),    None,                Some(Export)), LeftOut("locks of")),
        ((Some(Lock),    None,                Some(Backup)), LeftOut("locks of")),
    ]
};

fn expected(kind: Kind, protocol: Protocol, operation: Operation) -> Outcome {
    let applies = |(k, p, o): Cells| {
        k.is_none_or(|k| k == kind)
            && p.is_none_or(|p| p == protocol)
            && o.is_none_or(|o| o == operation)
    };
    EXCEPTIONS.iter().find(|(cells, _)| applies(*cells)).map_or(Outcome::Works, |it| it.1)
}

/// Not the protocol's name, which refusals must supply themselves.
fn keyspace(protocol: Protocol) -> String {
    format!("data{}", protocol as u8)
}

/// What a command prints if it succeeds, or else as the error.
async fn run(cluster: &Cluster, line: &str) -> Result<String, String> {
    match cluster.run(&line.split(' ').chain(["--timeout=60"]).collect::<Vec<_>>()).await {
        (0, said) => Ok(said),
        (_, said) => Err(said),
    }
}

async fn create(cluster: &Cluster, name: &str, protocol: Protocol) {
    let line =
        format!("keyspace create {name} --protocol={} --replicas=3 --shards=1", protocol.name());
    run(cluster, &line).await.unwrap();
}

/// The part of an operation that concerns all keyspaces. Returns what it prints.
async fn on_cluster(operation: Operation, cluster: &mut Cluster) -> String {
    match operation {
        Operation::Move => {
            let client = cluster.client(LONG).await;
            cluster.join_node(&client).await;
            run(cluster, "cluster drain 1 --wait=100").await.unwrap();
            let mut shards = client.keyspaces().await.unwrap().into_iter().flat_map(|it| it.shards);
            assert!(shards.all(|shard| shard.role_of(NodeId(1)).is_none()));
        }
        Operation::Restart => {
            cluster.all().for_each(|node| cluster.kill_node(node));
            cluster.start_all();
            cluster.ready().await;
        }
        Operation::Backup => {
            let said = run(cluster, "backup create saved").await.unwrap();
            return said + &run(cluster, "backup restore saved --replace").await.unwrap();
        }
        Operation::Split | Operation::Merge | Operation::Export => {}
    }
    String::new()
}

/// The part for one keyspace. Returns the keyspace that has the data now, and what was printed.
async fn on_keyspace(
    operation: Operation,
    protocol: Protocol,
    cluster: &Cluster,
) -> Result<(String, String), String> {
    let name = keyspace(protocol);
    let said = match operation {
        // All names are above this key, so all data changes its shard.
        Operation::Split => run(cluster, &format!("keyspace split {name} --at=A")).await?,
        Operation::Merge => run(cluster, &format!("keyspace merge {name} --at=A")).await?,
        Operation::Export => {
            let (said, copy) = (
                run(cluster, &format!("export -k {name} all.jsonl")).await?,
                format!("{name}-copy"),
            );
            create(cluster, &copy, protocol).await;
            run(cluster, &format!("import -k {copy} all.jsonl")).await?;
            return Ok((copy, said));
        }
        Operation::Move | Operation::Restart | Operation::Backup => String::new(),
    };
    Ok((name, said))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_cell_works_or_is_refused_with_its_reason() {
    use Operation::{Backup, Export, Merge, Move, Restart, Split};
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    let (mut interfaces, mut written) = (Interfaces::new(&cluster).await, Vec::new());
    for &protocol in Protocol::ALL {
        create(&cluster, &keyspace(protocol), protocol).await;
        for item in Kind::ALL.into_iter().flat_map(|kind| Interface::ALL.map(|by| (kind, by))) {
            written.push((
                protocol,
                item,
                interfaces.write(&cluster, &keyspace(protocol), item).await,
            ));
        }
    }
    let mut counts = BTreeMap::<Outcome, u32>::new();
    for operation in [Split, Move, Merge, Restart, Export, Backup] {
        let said_for_all = on_cluster(operation, &mut cluster).await;
        for &protocol in Protocol::ALL {
            let done = on_keyspace(operation, protocol, &cluster).await;
            for (_, item, write) in written.iter().filter(|it| it.0 == protocol) {
                let cell = format!("{item:?} with {protocol:?} through {operation:?}");
                let outcome = expected(item.0, protocol, operation);
                *counts.entry(outcome).or_default() += 1;
                let name = match (outcome, write.clone().and(done.clone())) {
                    (Outcome::Refused(reason), Err(said)) if said.contains(reason) => continue,
                    (Outcome::LeftOut(note), Ok((name, said)))
                        if said.contains(note) || said_for_all.contains(note) =>
                    {
                        name
                    }
                    (Outcome::Works, Ok((name, _))) => name,
                    (_, found) => panic!("{cell}: expected {outcome:?}, found {found:?}"),
                };
                // Leaderless replicas converge, and connections come back after a restart.
                eventually(&cell, LONG, async || {
                    match interfaces.has(&cluster, &name, *item).await {
                        Ok(has) if has == (outcome == Outcome::Works) => Ok(()),
                        other => Err(format!("{other:?}")),
                    }
                })
                .await;
            }
        }
    }
    println!("{} cells: {counts:?}", counts.values().sum::<u32>());
    cluster.check_sound();
}
