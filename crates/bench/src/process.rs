//! Starts and stops server processes, and reads their CPU and memory use from the kernel.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

/// Ticks per second of the CPU times in `/proc`; the kernel's interface fixes it at 100 on Linux.
const TICKS_PER_SECOND: u64 = 100;
/// How long a server may take to stop before it is killed.
const STOP_MAX: Duration = Duration::from_secs(20);
/// The poll interval for a stopping server.
const STOP_POLL: Duration = Duration::from_millis(20);
/// A disk is quiet when three seconds write less than this. The syncs of a light client write
/// up to half as much.
const QUIET_BYTES_MAX: u64 = 12 << 20;

/// A running server. Killed when dropped.
pub(crate) struct Server {
    child: Child,
}

impl Server {
    /// Starts a program with its standard output and error going to `log`.
    pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        Ok(Self { child })
    }

    /// Fails when the process has ended by itself.
    pub(crate) fn check(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("server {} ended with {status}", self.child.id()),
            None => Ok(()),
        }
    }

    /// Ends the process at once, and waits until it is gone.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM.
    fn terminate(&self) -> Result<()> {
        let id = self.child.id().to_string();
        Command::new("kill").args(["-TERM", &id]).status().context("cannot start kill")?;
        Ok(())
    }

    /// CPU time of all its threads, user and system.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        cpu_of(&self.child.id().to_string())
    }

    /// CPU time of each running thread. It is exact, while [`Server::cpu`] counts ticks.
    pub(crate) fn thread_cpu(&self) -> BTreeMap<u32, Duration> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id()));
        let read = |thread: fs::DirEntry| {
            let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            let nanos = text.split(' ').next()?.parse().ok()?;
            Some((thread.file_name().to_str()?.parse().ok()?, Duration::from_nanos(nanos)))
        };
        threads.into_iter().flatten().flatten().filter_map(read).collect()
    }

    /// Voluntary and involuntary context switches of its running threads.
    pub(crate) fn context_switches(&self) -> u64 {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id()));
        let status = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("status")).ok();
        threads.into_iter().flatten().flatten().filter_map(status).map(|it| switches_in(&it)).sum()
    }

    /// Resident memory in bytes.
    pub(crate) fn memory_bytes(&self) -> Result<u64> {
        memory_bytes_of(self.child.id())
    }

    /// The most resident memory that it has had, in bytes.
    pub(crate) fn peak_memory_bytes(&self) -> Result<u64> {
        Ok(number_in(self.child.id(), "status", "VmHWM:")? << 10)
    }

    /// An upper bound of the bytes that it has written to disks; see [`written_bytes`].
    pub(crate) fn written_bytes(&self) -> Result<u64> {
        number_in(self.child.id(), "io", "write_bytes:")
    }

    /// Bytes that it has read from files, also from the page cache.
    pub(crate) fn read_bytes(&self) -> Result<u64> {
        number_in(self.child.id(), "io", "rchar:")
    }
}

fn switches_in(status: &str) -> u64 {
    let counts = status.lines().filter_map(|line| line.split_once("voluntary_ctxt_switches:"));
    counts.filter_map(|(_, count)| count.trim().parse::<u64>().ok()).sum()
}

/// The system calls per second of all `servers` during the next `time`, counted by `perf`.
pub(crate) async fn system_calls_per_second(servers: &[Server], time: Duration) -> Result<f64> {
    let ids: Vec<String> = servers.iter().map(|it| it.child.id().to_string()).collect();
    let mut perf = Command::new("perf");
    perf.args(["stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", &ids.join(",")]);
    perf.args(["--", "sleep", &time.as_secs_f64().to_string()]);
    let output = tokio::task::spawn_blocking(move || perf.output()).await?;
    let text = String::from_utf8(output.context("cannot start perf")?.stderr)?;
    let count = text.lines().find_map(|line| line.split(',').next()?.parse::<u64>().ok());
    let count = count.with_context(|| format!("perf counted no system calls: {text}"))?;
    Ok(count as f64 / time.as_secs_f64())
}

/// Bytes that the whole machine has written to its disks. The counter of a process would count a
/// large folio of the page cache for each small write to it.
pub(crate) fn written_bytes() -> Result<u64> {
    let text = fs::read_to_string("/proc/vmstat").context("cannot read /proc/vmstat")?;
    let kib = text.lines().find_map(|line| line.strip_prefix("pgpgout "));
    Ok(kib.context("/proc/vmstat has no pgpgout")?.parse::<u64>()? << 10)
}

/// Waits for the end of flushes and compactions, for twenty minutes at most. After a delete of
/// gigabytes, they can take more than two.
pub(crate) async fn await_quiet_disk() -> Result<()> {
    for _ in 0..400 {
        let before = written_bytes()?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        if written_bytes()? - before < QUIET_BYTES_MAX {
            return Ok(());
        }
    }
    bail!("something keeps writing to the disk")
}

/// Runs a program to its end. Its output is shown only if it fails.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} ended with {}: {errors}", output.status);
    Ok(())
}

/// Resident memory of a process in bytes.
pub(crate) fn memory_bytes_of(process: u32) -> Result<u64> {
    Ok(number_in(process, "status", "VmRSS:")? << 10)
}

/// The number after `label` in a file of a process in `/proc`.
fn number_in(process: u32, file: &str, label: &str) -> Result<u64> {
    let path = format!("/proc/{process}/{file}");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("{path} has no {label}"))
}

/// Stops all servers and waits for them. One that times out is killed, which is an error.
pub(crate) async fn stop_all(servers: Vec<Server>) -> Result<()> {
    servers.iter().try_for_each(Server::terminate)?;
    let deadline = Instant::now() + STOP_MAX;
    for mut server in servers {
        while server.child.try_wait()?.is_none() {
            if Instant::now() > deadline {
                bail!("server {} took over {} s to stop", server.child.id(), STOP_MAX.as_secs());
            }
            tokio::time::sleep(STOP_POLL).await;
        }
    }
    Ok(())
}

impl Drop for Server {
    fn drop(&mut self) {
        // Fails only when it has ended already, which is what is wanted.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The cores that this process may use, such as `2 cores of AMD EPYC`.
pub(crate) fn processor() -> String {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{cores} cores of {}", model.map_or("an unknown processor", |(_, name)| name))
}

/// CPU time of this process.
pub(crate) fn own_cpu() -> Result<Duration> {
    cpu_of("self")
}

/// CPU time of the calling thread. It is exact, while [`own_cpu`] counts ticks.
pub(crate) fn own_thread_cpu() -> Result<Duration> {
    let path = "/proc/thread-self/schedstat";
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    Ok(Duration::from_nanos(text.split(' ').next().unwrap_or_default().parse()?))
}

/// CPU time of the whole machine, all cores and whatever they ran.
pub(crate) fn machine_cpu() -> Result<Duration> {
    let text = fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
    let ticks = busy_ticks_in(&text).context("/proc/stat is not as expected")?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// Of the first line, `cpu user nice system idle iowait irq softirq steal`, all but the idle two.
fn busy_ticks_in(stat: &str) -> Option<u64> {
    let numbers = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let numbers: Vec<u64> = numbers.map(str::parse).collect::<Result<_, _>>().ok()?;
    Some(numbers.iter().sum::<u64>() - numbers.get(3)? - numbers.get(4)?)
}

fn cpu_of(process: &str) -> Result<Duration> {
    let path = format!("/proc/{process}/stat");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let ticks = ticks_in(&text).with_context(|| format!("{path} is not as expected"))?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// utime and stime, fields 14 and 15. The name in field 2 may hold spaces, so count from its end.
fn ticks_in(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(") ")?;
    let mut fields = rest.split(' ').skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Ports of the loopback that are free now. They are all held until all are found.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<std::io::Result<_>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Bytes of the files below a folder.
pub(crate) fn disk_bytes(folder: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        // A running server deletes files.
        let Ok(meta) = entry.metadata() else { continue };
        sum += if meta.is_dir() { disk_bytes(&entry.path())? } else { meta.len() };
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_times_are_found_behind_any_name() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 10 0 0 0 31 11 0 0 20 0 1 0 5 6 7";
        assert_eq!(ticks_in(stat), Some(42));
        assert_eq!(ticks_in("7 (a"), None);
    }

    #[test]
    fn both_kinds_of_context_switches_count() {
        let status = "Pid:\t7\nvoluntary_ctxt_switches:\t40\nnonvoluntary_ctxt_switches:\t2\n";
        assert_eq!(switches_in(status), 42);
    }

    #[test]
    fn idle_time_is_not_busy() {
        assert_eq!(busy_ticks_in("cpu  1 2 4 1000 2000 8 16 32 0 0\ncpu0 1"), Some(63));
    }

    #[test]
    fn free_ports_differ() {
        let mut ports = free_ports(8).unwrap();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 8);
    }
}
