//! `atoll import` of random keys into three nodes: its rate, and what is written to the disk,
//! including the file of the sort.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use atoll_base::Rng;
use atoll_client::Keys;

use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::process::{self, Server};
use crate::target::{SERVERS, Target};

const KEY_BYTES: u64 = 16;

pub(crate) async fn measure(binary: Option<&Path>, plan: &PlanArgs) -> Result<()> {
    let (folder, inputs) =
        (tempfile::tempdir_in(&plan.folder)?, tempfile::tempdir_in(&plan.folder)?);
    let input = inputs.path().join("input.tsv");
    write_input(&input, plan)?;
    let mut atoll = Atoll::new(binary)?;
    atoll.start(folder.path()).await?;
    let (written, began) = (process::written_bytes()?, Instant::now());
    process::run(atoll.cli().arg("import").arg(&input))?;
    let seconds = began.elapsed().as_secs_f64();

    let servers = atoll.servers();
    let memory = servers.iter().map(Server::memory_bytes).collect::<Result<Vec<_>>>()?;
    process::await_quiet_disk().await?;
    let total = process::written_bytes()? - written;
    let cpu = servers.iter().map(Server::cpu).sum::<Result<Duration>>()?;
    let keyspace =
        atoll.library().await?.keyspace("default").with_timeout(Duration::from_secs(600));
    let count = keyspace.scan(Keys::all()).count().await?;
    ensure!(count == plan.keys, "{count} of {} keys are stored", plan.keys);
    atoll.stop().await?;
    let bytes = (SERVERS as u64 * count * (KEY_BYTES + plan.value_bytes as u64)) as f64;
    println!(
        "import of {count} keys: {:.0}/s, {:.1} us of server CPU each; per byte and replica {:.1} \
         written and {:.2} on disk; largest RSS at the end {} MiB",
        count as f64 / seconds,
        cpu.as_secs_f64() * 1e6 / count as f64,
        total as f64 / bytes,
        process::disk_bytes(folder.path())? as f64 / bytes,
        memory.iter().max().unwrap_or(&0) >> 20,
    );
    Ok(())
}

/// Distinct keys in random order; values of random text with six bits per byte, like Base64.
fn write_input(path: &Path, plan: &PlanArgs) -> Result<()> {
    let (mut out, mut rng) = (BufWriter::new(File::create(path)?), Rng::new(1));
    let mut value = vec![0; plan.value_bytes.next_multiple_of(8)];
    writeln!(out, "key\tvalue")?;
    for number in 0..plan.keys {
        for word in value.as_chunks_mut().0 {
            *word = rng.next_u64().to_le_bytes().map(|byte| b'0' + byte % 64);
        }
        write!(out, "{:016x}\t", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))?;
        out.write_all(&value[..plan.value_bytes])?;
        out.write_all(b"\n")?;
    }
    Ok(out.into_inner()?.sync_all()?)
}
