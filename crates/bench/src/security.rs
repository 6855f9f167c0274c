//! The cost of connections, with or without TLS, and of a permission check.

use std::hint::black_box;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use atoll_client::link::{Connector as _, RemoteLinks};
use atoll_client::{Action, Consistency, KeyEnd, Permission, Tls};
use atoll_cluster::auth::{Check, Rights};
use atoll_cluster::{Catalog, RequestBody};

use crate::process::memory_bytes_of;

const CONNECTIONS: u32 = 1000;
const CHECKS: u32 = 2_000_000;

#[derive(clap::Args)]
pub(crate) struct SecurityArgs {
    /// The node's client address.
    address: String,
    /// The node's process id.
    pid: u32,
    /// A client's certificates.
    #[arg(long)]
    tls_dir: Option<PathBuf>,
}

impl SecurityArgs {
    pub(crate) async fn run(&self) -> Result<()> {
        self.connections().await?;
        println!("check of a get: {:?} with 1 permission, {:?} with 1000", check(1), check(1000));
        Ok(())
    }

    /// Opens sessions one after the other; with TLS all but the first can resume.
    async fn connections(&self) -> Result<()> {
        let tls = self.tls_dir.as_deref().map(Tls::load).transpose()?;
        let links = RemoteLinks::new(1 << 20, Duration::from_secs(10)).with_tls(tls);
        let (link, mut open) = (links.link(&self.address)?, Vec::new());
        let (before, started) = (memory_bytes_of(self.pid)?, Instant::now());
        for _ in 0..CONNECTIONS {
            open.push(link.connect().await?);
        }
        let each = started.elapsed() / CONNECTIONS;
        let mib = memory_bytes_of(self.pid)?.saturating_sub(before) >> 20;
        println!("{} connections: {mib} MiB on the node, {each:.0?} to open one", open.len());
        Ok(())
    }
}

/// Returns the time for the rule of a get, whose key varies over all permissions.
fn check(permissions: u32) -> Duration {
    let (granted, gets): (Vec<_>, Vec<_>) = (0..permissions)
        .map(|number| {
            let (prefix, consistency) = (format!("tenant{number}/"), Consistency::Linearizable);
            let get =
                RequestBody::Get { key: format!("{prefix}key").into(), at: None, consistency };
            let (end, start) = (KeyEnd::of_prefix(prefix.as_bytes()), prefix.into());
            (Permission { keyspace: "default".into(), start, end, action: Action::Read }, get)
        })
        .collect();
    let check = Check { rights: &Rights::merge(&granted), keyspace: "default" };
    let (catalog, started) = (Catalog::new(), Instant::now());
    for get in gets.iter().cycle().take(CHECKS as usize) {
        assert_eq!(black_box(check).request(black_box(get), &catalog), Ok(()));
    }
    started.elapsed() / CHECKS
}
