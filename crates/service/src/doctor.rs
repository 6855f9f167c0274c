//! The checks of `atoll doctor` that need a node's settings and run on its host.

use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use atoll_client::link::is_unspecified;
use atoll_runtime::config::{self, NodeConfig};
use atoll_text::finding::{Finding, check_free_space};

use crate::{memory, open_files};

/// The disk is probed with this many writes, or for this long.
const PROBE_WRITES: u64 = 100;
const PROBE_TIME: Duration = Duration::from_secs(2);
const FSYNC_SLOW: Duration = Duration::from_millis(50);
const RENEW_DAYS: u64 = 30;

/// Checks the settings in `file` and the environment, and this host against them.
pub fn check_host(file: &Path) -> Vec<Finding> {
    let mut config = match load(file) {
        Ok(config) => config,
        Err(error) => return vec![Finding::bad("settings", error.to_string())],
    };
    let mut findings = vec![Finding::ok("settings", format!("{} is valid", file.display()))];
    if config.insecure_listen {
        let text = "insecure_listen allows connections without TLS: use tls_dir instead";
        findings.push(Finding::warn("settings", text));
    }
    if config.tls_allow_anonymous {
        let text = "tls_allow_anonymous gives any client all rights unless users are enforced";
        findings.push(Finding::warn("settings", text));
    }
    findings.extend(config.tls.as_ref().and_then(|tls| tls.expires_at()).map(check_certificate));
    findings.extend(check_certificate_name(&config));
    match check_disk(&config) {
        Ok(disk) => findings.extend(disk),
        Err(error) => {
            let text = format!("can't write to {}: {error}", config.data.display());
            findings.push(Finding::bad("disk", text));
        }
    }
    findings.extend(check_permissions(&config.data));
    findings.push(check_open_files(&config));
    let bytes = memory::of(&config);
    findings.push(match memory::fit(&mut config, bytes) {
        Ok(()) => memory::check(&config, memory::usable(&config)),
        Err(error) => Finding::bad("memory", error.to_string()),
    });
    findings
}

fn load(file: &Path) -> anyhow::Result<NodeConfig> {
    let command = config::matches_of(clap::Command::new("doctor").no_binary_name(true));
    let flags = command.try_get_matches_from([Path::new("--config"), file])?;
    Ok(config::load(&flags, |name| std::env::var(name).ok())?)
}

fn check_certificate(expires_at: SystemTime) -> Finding {
    let renew = "renew it with atoll certs create";
    match expires_at.duration_since(SystemTime::now()).map(|left| left.as_secs() / 86_400) {
        Ok(days @ RENEW_DAYS..) => Finding::ok("certificate", format!("valid for {days} days")),
        Ok(days) => Finding::warn("certificate", format!("expires in {days} days: {renew}")),
        Err(_) => Finding::bad("certificate", format!("has expired: {renew}")),
    }
}

/// With the folder of another host, a node joins its cluster, but clients can't connect to it.
fn check_certificate_name(config: &NodeConfig) -> Option<Finding> {
    // A node without the setting has its listening address there.
    let address = &config.bootstrap.member(config.node_id)?.client;
    if is_unspecified(address) {
        return None;
    }
    let (host, _) = address.rsplit_once(':')?;
    let host = host.trim_matches(['[', ']']);
    let text = format!("is not valid for {host}, which this node advertises: check tls_dir");
    (!config.tls.as_ref()?.is_valid_for(host)).then(|| Finding::warn("certificate", text))
}

fn check_disk(config: &NodeConfig) -> io::Result<[Finding; 2]> {
    // The data folder does not exist before the first start.
    let folder = config.data.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let p99 = fsync_p99(folder)?;
    let text = format!("p99 {p99:.1?}");
    let fsync = if p99 >= config.election_timeout {
        Finding::bad("fsync", format!("{text}, above election_timeout: use a faster disk"))
    } else if p99 >= FSYNC_SLOW {
        Finding::warn("fsync", format!("{text}, above {FSYNC_SLOW:?}: writes will be slow"))
    } else {
        Finding::ok("fsync", text)
    };
    let stats = rustix::fs::statvfs(folder)?;
    let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
    Ok([fsync, check_free_space(&folder.display().to_string(), free_bytes, 0)])
}

/// A folder that the node did not create may be open to other accounts.
fn check_permissions(data: &Path) -> Option<Finding> {
    let mode = std::fs::metadata(data).ok().filter(|found| found.is_dir())?.mode() & 0o777;
    let data = data.display();
    let text = format!("every account can enter {data} (mode {mode:o}): run chmod 700 {data}");
    (mode & 0o001 != 0).then(|| Finding::warn("permissions", text))
}

/// Writes as the log does, into space that is already allocated. The file has no name, so a
/// running node never sees it.
fn fsync_p99(folder: &Path) -> io::Result<Duration> {
    const BLOCK: [u8; 4096] = [1; 4096];
    let file = tempfile::tempfile_in(folder)?;
    file.write_all_at(&vec![0; BLOCK.len() * PROBE_WRITES as usize], 0)?;
    file.sync_all()?;
    let mut times = Vec::new();
    for block in 0..PROBE_WRITES {
        let start = Instant::now();
        file.write_all_at(&BLOCK, block * BLOCK.len() as u64)?;
        file.sync_data()?;
        times.push(start.elapsed());
        if times.iter().sum::<Duration>() > PROBE_TIME {
            break;
        }
    }
    times.sort_unstable();
    Ok(times[(times.len() * 99).div_ceil(100) - 1])
}

fn check_open_files(config: &NodeConfig) -> Finding {
    let Some(limit) = open_files::raise_limit() else {
        return Finding::ok("open files", "no limit");
    };
    let mut fitted = config.clone();
    open_files::fit(&mut fitted, Some(limit), 1);
    let (allowed, wanted) = (fitted.connections_max, config.connections_max);
    if allowed < wanted {
        let text = format!("limit {limit} allows {allowed} of {wanted} connections: raise it");
        return Finding::warn("open files", text);
    }
    Finding::ok("open files", format!("limit {limit}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_near_expiry_is_a_warning() {
        let finding = check_certificate(SystemTime::now() + Duration::from_hours(21 * 24 + 12));
        let text = "expires in 21 days: renew it with atoll certs create";
        assert_eq!(finding, Finding::warn("certificate", text));
    }
}
