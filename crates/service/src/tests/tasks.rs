//! A node does not outlive its background tasks.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Duration;

use super::Cluster;

/// Set in the child process, which runs the node.
const FOLDER: &str = "ATOLL_TEST_PANICKING_NODE";

#[tokio::test]
async fn panic_of_a_task_aborts_the_node() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        let mut cluster = Cluster::start(1, folder.as_ref()).await;
        let node = cluster.nodes[0].as_mut().unwrap();
        node.tasks.spawn("the broken task", async { panic!("injected") });
        let _ = tokio::time::timeout(Duration::from_secs(30), node.wait_fatal_error()).await;
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .arg("panic_of_a_task_aborts_the_node")
        .env(FOLDER, folder.path())
        .current_dir(&folder)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&child.stderr);
    assert_eq!(child.status.signal(), Some(rustix::process::Signal::ABORT.as_raw()), "{stderr}");
    assert!(stderr.contains("atoll: the broken task panicked"), "{stderr}");
}
