//! The tables with a column for each of Atoll's clients, and one for the npm package `etcd3` on etcd.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use atoll_base::Rng;
use atoll_client::{KeyspaceSpec, StreamOptions};
use tempfile::TempDir;

use super::driver::Driver;
use super::json_client::{self, JsonClient};
use super::load::Operation::{self, *};
use super::load::{FEW_KEYS, Load};
use super::programs::{Programs, node_driver};
use super::rust_client::RustClient;
use super::sample::Sample;
use super::table::{Table, grouped};
use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::etcd::Etcd;
use crate::target::Target;
use crate::workload::{RANGE_KEYS, Workload};

const COLUMNS: [&str; 5] = ["Rust", "Python", "TypeScript", "JSON", "etcd3"];
const CALLERS: u64 = 32;

const FEATURES: [(&str, Operation); 12] = [
    ("get", Get),
    ("scan 100 keys", Scan),
    ("put", Put),
    ("watch a key and put it", Watch),
    ("grant and revoke a lease", Lease),
    ("lock and release", Lock),
    ("transaction", Update),
    ("transaction on two shards", UpdateTwoShards),
    ("request and reply", Request),
    ("publish to a stream", Publish),
    ("job with a result", Outcome),
    ("join of 10 jobs", Join),
];
const OF_ETCD: [Operation; 7] = [Get, Scan, Put, Watch, Lease, Lock, Update];

/// Both clusters with the same keys, and their clients. The fields are dropped in this order.
struct Clients {
    rust: Rc<RustClient>,
    python: Driver,
    typescript: Driver,
    json: JsonClient,
    etcd3: Driver,
    atoll: Atoll,
    etcd: Etcd,
    _folder: TempDir,
}

/// Each feature with so many callers.
pub(super) async fn features(callers: u64, programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let rows = FEATURES.map(|(name, operation)| {
        (name, Load { operation, callers, keys: FEW_KEYS, value_bytes: plan.value_bytes })
    });
    measure(&rows, programs, plan).await
}

pub(super) async fn one_key(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let value_bytes = plan.value_bytes;
    let load = |operation, callers, keys| Load { operation, callers, keys, value_bytes };
    let rows = [
        ("put on all keys, 32 callers", load(Put, CALLERS, FEW_KEYS)),
        ("put on one key, 32 callers", load(Put, CALLERS, 1)),
        ("transaction on one key, 1 caller", load(Update, 1, 1)),
        ("transaction on one key, 32 callers", load(Update, CALLERS, 1)),
        ("transaction on one key, 1,000 callers", load(Update, 1000, 1)),
        ("transaction on 100 hot keys, 32 callers", load(Update, CALLERS, 100)),
    ];
    measure(&rows, programs, plan).await
}

pub(super) async fn large_values(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let load = |operation| Load { operation, callers: CALLERS, keys: 500, value_bytes: 100_000 };
    let rows = [("get", load(Get)), ("put", load(Put)), ("publish to a stream", load(Publish))];
    measure(&rows, programs, plan).await
}

pub(super) async fn many_keys(programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let PlanArgs { keys, value_bytes, .. } = *plan;
    ensure!(keys >= RANGE_KEYS, "a scan needs {RANGE_KEYS} keys, and --keys is {keys}");
    let load = |operation| Load { operation, callers: CALLERS, keys, value_bytes };
    let rows = [("get", load(Get)), ("scan 100 keys", load(Scan)), ("put", load(Put))];
    measure(&rows, programs, plan).await
}

/// The clusters are filled with the keys and values of the first row.
async fn measure(rows: &[(&str, Load)], programs: &Programs, plan: &PlanArgs) -> Result<Table> {
    let (_, first) = rows[0];
    let mut clients = Clients::start(first, programs, plan).await?;
    let caption = format!(
        "Calls per second in runs of {} s, with {} keys and values of {} bytes, beside {}",
        plan.seconds,
        grouped(first.keys),
        grouped(first.value_bytes as u64),
        clients.etcd.name(),
    );
    let mut table = Table::new(&COLUMNS, caption, plan).with_ratio_of("TypeScript");
    for (name, load) in rows {
        let run = async |column: usize, length| clients.run(COLUMNS[column], *load, length).await;
        table.measure(name, run).await;
    }
    Ok(table)
}

impl Clients {
    async fn start(data: Load, programs: &Programs, plan: &PlanArgs) -> Result<Self> {
        let folder = tempfile::tempdir_in(&plan.folder)?;
        let workload = Workload::new(data.keys, data.value_bytes);
        let mut etcd = Etcd::new(&programs.etcd)?;
        let mut atoll = Atoll::new(programs.binary.as_deref())?;
        // Atoll goes first, so that its compactions can end while etcd is filled.
        crate::load::start_filled(&mut atoll, folder.path(), &workload, plan).await?;
        crate::load::start_filled(&mut etcd, folder.path(), &workload, plan).await?;
        let client = atoll.library().await?;
        client.stream("events").create(StreamOptions::default()).await?;
        let mut split = KeyspaceSpec::new("split");
        split.split_keys = vec!["m".into()];
        client.create_keyspace(&split).await?;
        // A client that happened to get a follower would have one more hop than the others.
        let port = atoll.client_ports()[atoll.leader().await?];
        Ok(Self {
            rust: RustClient::start(&client).await?,
            python: Driver::new(programs.python_driver(port)),
            typescript: Driver::new(node_driver("atoll", port)),
            json: JsonClient { port, seeds: Rng::new(1) },
            etcd3: Driver::new(node_driver("etcd3", etcd.leader_port().await?)),
            atoll,
            etcd,
            _folder: folder,
        })
    }

    async fn run(&mut self, column: &str, load: Load, length: Duration) -> Result<Option<Sample>> {
        let nodes = self.atoll.servers();
        // On one key, each commit of etcd3 fails all other callers, so the attempts of a run grow
        // with the square of their number.
        let is_for_etcd = OF_ETCD.contains(&load.operation) && load.callers <= CALLERS;
        let sample = match column {
            "Rust" => self.rust.run(load, length, nodes).await?,
            "Python" => self.python.run(load, length, nodes).await?,
            "TypeScript" => self.typescript.run(load, length, nodes).await?,
            "JSON" if json_client::OPERATIONS.contains(&load.operation) => {
                self.json.run(load, length, nodes).await?
            }
            "etcd3" if is_for_etcd => self.etcd3.run(load, length, self.etcd.servers()).await?,
            _ => return Ok(None),
        };
        Ok(Some(sample))
    }
}
