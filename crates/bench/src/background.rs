//! The latency of one client's puts while a job or a backup runs.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Result;
use atoll_base::Rng;

use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::mapreduce::Text;
use crate::rows::{Did, Rows};
use crate::target::{Client, Target};
use crate::workload::Workload;
use crate::{load, process};

/// The puts end with the job or backup, or after this long.
const RUN_MAX: Duration = Duration::from_secs(600);

pub(crate) async fn measure(binary: Option<&Path>, text: &Text, plan: &PlanArgs) -> Result<()> {
    let parent = std::path::absolute(&plan.folder)?;
    let folder = tempfile::tempdir_in(&parent)?;
    let (mut atoll, workload) = (Atoll::new(binary)?, Workload::new(plan.keys, plan.value_bytes));
    atoll.flags.push(format!("--job-folders={}", parent.display()));
    atoll.start(folder.path()).await?;
    let clients = atoll.connect(plan.connections, plan.route).await?;
    load::fill(&clients, plan.keys, &workload).await?;
    let mut rows = Rows::new("atoll", atoll.servers(), plan);
    rows.warmup = Duration::ZERO;
    let puts = |has_ended: Arc<AtomicBool>| {
        let (mut client, workload, mut rng) = (clients[0].clone(), workload.clone(), Rng::new(1));
        [async move || {
            client.put(workload.any_key(&mut rng), workload.any_value(&mut rng)).await?;
            Ok(if has_ended.load(Relaxed) { Did::Finish } else { Did::One })
        }]
    };

    let output = folder.path().join("output");
    let (mut job, mut backup) = (atoll.cli(), atoll.cli());
    job.args(["job", "run", "wordcount", "--input"]).arg(text.input()).arg("--output").arg(&output);
    backup.args(["backup", "create"]).arg(&output);
    for (name, mut command) in [("backup", backup), ("job", job)] {
        process::await_quiet_disk().await?;
        let alone = timed(&mut command, &output)?;
        process::await_quiet_disk().await?;
        rows.measure("puts", puts(Arc::default())).await?;
        let (has_ended, output) = (Arc::new(AtomicBool::new(false)), output.clone());
        let loops = puts(has_ended.clone());
        let running = tokio::task::spawn_blocking(move || {
            let seconds = timed(&mut command, &output);
            has_ended.store(true, Relaxed);
            seconds
        });
        rows.lasting(RUN_MAX).measure(&format!("puts during a {name}"), loops).await?;
        println!("the {name} took {:.1} s, and {alone:.1} s without puts", running.await??);
    }
    drop(clients);
    atoll.stop().await
}

/// Runs a command and removes its output. Returns the seconds of the command.
fn timed(command: &mut Command, output: &Path) -> Result<f64> {
    let began = Instant::now();
    process::run(command)?;
    let seconds = began.elapsed().as_secs_f64();
    std::fs::remove_dir_all(output)?;
    Ok(seconds)
}
