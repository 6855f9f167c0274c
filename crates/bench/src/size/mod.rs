//! Gigabytes of data on three nodes: bulk work beside a light client, and a load and a list beside
//! etcd.
//!
//! [`phases`] runs a piece of bulk work and prints what it has cost. [`bulk`] has that work,
//! [`light_client`] the client that must not notice it, and [`beside_etcd`] the comparison.
//! [`catch_up`] has a node that returns under load.

mod beside_etcd;
mod bulk;
mod catch_up;
mod light_client;
mod phases;

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::arguments::PlanArgs;
use crate::atoll::{Atoll, AtollEtcd};
use crate::etcd::Etcd;
use bulk::DataSet;

#[derive(clap::Args)]
pub(crate) struct SizeArgs {
    /// The atoll binary; defaults to the one next to this program.
    #[arg(long, env = "ATOLL_BIN")]
    binary: Option<PathBuf>,
    /// The etcd program.
    #[arg(long, env = "ETCD_BIN", default_value = "etcd")]
    etcd: PathBuf,
    /// The sizes of the data. The disk needs five times the largest. Streams and catching up get
    /// the smallest.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    megabytes: Vec<u64>,
    /// The sizes of the values, in bytes.
    #[arg(long, value_delimiter = ',', default_value = "1000,100000")]
    value_sizes: Vec<u64>,
    /// The size of the load beside etcd, of which a quarter is listed; 0 leaves it out.
    #[arg(long, default_value_t = 2000)]
    peer_megabytes: u64,
    /// The run fails when a node has had more resident memory.
    #[arg(long, default_value_t = 1024)]
    memory_mib: u64,
    /// Measures only the node that returns under load.
    #[arg(long)]
    only_catch_up: bool,
    #[command(flatten)]
    catch_up: catch_up::CatchUpArgs,
}

impl SizeArgs {
    pub(crate) async fn run(&self, plan: &PlanArgs) -> Result<()> {
        let atoll = || Atoll::new(self.binary.as_deref());
        let memory_bytes_max = self.memory_mib << 20;
        let smallest = self.megabytes.iter().min();
        for &value_bytes in &self.value_sizes {
            ensure!((1..=1_000_000).contains(&value_bytes), "values have 1 to 1,000,000 bytes");
            for megabytes in &self.megabytes {
                let data = DataSet::new(megabytes * 1_000_000, value_bytes);
                if Some(megabytes) == smallest {
                    self.catch_up.run(atoll, &data, plan, memory_bytes_max).await?;
                }
                if self.only_catch_up {
                    continue;
                }
                bulk::keys(phases::start(atoll()?, plan, memory_bytes_max).await?, &data).await?;
                if Some(megabytes) == smallest {
                    let cluster = phases::start(atoll()?, plan, memory_bytes_max).await?;
                    bulk::stream(cluster, &data).await?;
                }
            }
        }
        if self.peer_megabytes > 0 && !self.only_catch_up {
            let bytes = self.peer_megabytes * 1_000_000;
            beside_etcd::measure(&mut Etcd::new(&self.etcd)?, bytes, plan).await?;
            beside_etcd::measure(&mut AtollEtcd(atoll()?), bytes, plan).await?;
        }
        Ok(())
    }
}
