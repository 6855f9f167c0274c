//! Slow disks, hanging disks and wrong clocks for running nodes (`host_faults.c`).

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::Cluster;

/// The offsets of the two numbers in a node's file.
const SYNC_DELAY: u64 = 0;
const CLOCK_ERROR: u64 = 8;

/// Controls the disks and clocks of a cluster's nodes.
pub(crate) struct HostFaults {
    folder: PathBuf,
}

impl HostFaults {
    /// Compiles the library into `folder`.
    pub(crate) fn compile(folder: &Path) -> Self {
        let (source, library) = (folder.join("host_faults.c"), folder.join("host_faults.so"));
        std::fs::write(&source, include_str!("host_faults.c")).expect("a file");
        let mut cc = Command::new("cc");
        cc.args(["-O2", "-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
        assert!(cc.status().expect("Rust's linker is a C compiler").success());
        Self { folder: folder.to_owned() }
    }

    /// Starts the nodes of a prepared cluster with the library, and waits until they are ready.
    pub(crate) async fn start(cluster: &mut Cluster) -> Self {
        let this = Self::compile(cluster.folder());
        cluster
            .all()
            .for_each(|node| cluster.set_variables(node, this.variables(node, Vec::new())));
        cluster.start_all();
        cluster.ready().await;
        this
    }

    /// Adds the library to the environment of a node, ahead of any other that is preloaded.
    pub(crate) fn variables(
        &self,
        node: usize,
        mut variables: Vec<(String, String)>,
    ) -> Vec<(String, String)> {
        std::fs::write(self.file(node), [0; 16]).expect("a file");
        let mut libraries = vec![self.folder.join("host_faults.so").display().to_string()];
        libraries.extend(variables.extract_if(.., |it| it.0 == "LD_PRELOAD").map(|it| it.1));
        variables.push(("LD_PRELOAD".to_owned(), libraries.join(":")));
        variables.push(("HOST_FAULTS".to_owned(), self.file(node).display().to_string()));
        variables
    }

    /// Makes each sync take this much longer. With `Duration::MAX` none returns.
    pub(crate) fn delay_syncs(&self, node: usize, delay: Duration) {
        self.set(node, SYNC_DELAY, i64::try_from(delay.as_millis()).unwrap_or(i64::MAX));
    }

    /// Sets the wall clock this many seconds ahead of the true time.
    pub(crate) fn set_clock_error(&self, node: usize, seconds: i64) {
        self.set(node, CLOCK_ERROR, seconds);
    }

    fn set(&self, node: usize, offset: u64, value: i64) {
        let file = File::options().write(true).open(self.file(node)).expect("the node's file");
        file.write_all_at(&value.to_ne_bytes(), offset).expect("it can be written");
    }

    fn file(&self, node: usize) -> PathBuf {
        self.folder.join(format!("host-faults-{node}"))
    }
}
