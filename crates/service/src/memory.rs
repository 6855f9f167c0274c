//! The memory of a node: how much it has, and the defaults that fit into that.

use std::path::Path;

use atoll_runtime::config::{MEMORY_BYTES_MIN, NodeConfig, Source};
use atoll_text::finding::Finding;
use atoll_transport::memory::{FULL_BYTES, scaled_for};

/// The source of a setting that [`fit`] has lowered.
const SOURCE: &str = "the node's memory";

/// Returns the setting `memory_bytes`, or else what the container or the machine has.
pub(crate) fn of(config: &NodeConfig) -> u64 {
    config.memory_bytes.or_else(|| available(Path::new("/"))).unwrap_or(FULL_BYTES)
}

/// As [`of`], but no more than the container or the machine has, whatever the setting claims.
pub(crate) fn usable(config: &NodeConfig) -> u64 {
    of(config).min(available(Path::new("/")).unwrap_or(u64::MAX))
}

/// The least of the machine's memory and the limits of this process's control group and its parents.
fn available(root: &Path) -> Option<u64> {
    let read = |file: &Path| std::fs::read_to_string(root.join(file)).ok();
    let groups = read("proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits_in = |prefix: &str, folder: &str, file: &str| {
        let group = groups.lines().find_map(|line| line.split_once(prefix)).unwrap_or_default().1;
        // A container may see only its own group, at the top of the folder.
        let files = Path::new(group).ancestors().map(|it| Path::new(folder).join(it).join(file));
        files.filter_map(|file| read(&file)?.trim().parse::<u64>().ok()).min()
    };
    let of_machine = || {
        let info = read("proc/meminfo".as_ref())?;
        let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        Some(total.trim_suffix("kB").trim().parse::<u64>().ok()? << 10)
    };
    let version_2 = limits_in("0::/", "sys/fs/cgroup", "memory.max");
    let version_1 = limits_in(":memory:/", "sys/fs/cgroup/memory", "memory.limit_in_bytes");
    [version_2, version_1, of_machine()].into_iter().flatten().min()
}

/// Lowers the settings that have their defaults, so that they fit into `bytes` of memory.
///
/// # Errors
/// If that is too little for any node.
pub(crate) fn fit(config: &mut NodeConfig, bytes: u64) -> anyhow::Result<()> {
    anyhow::ensure!(
        bytes >= MEMORY_BYTES_MIN,
        "a node needs {} MiB of memory, and this one has {} MiB: raise the limit of its container \
         or service",
        MEMORY_BYTES_MIN >> 20,
        bytes >> 20
    );
    let mut texts = std::mem::take(&mut config.texts);
    let mut lower = |name: &str, value: u64, fits: u64| {
        let default = Source::Default.to_string();
        let text = texts.iter_mut().find(|it| it.name == name && it.source == default);
        let Some(text) = text.filter(|_| fits < value) else { return value };
        (text.value, text.source) = (fits.to_string(), SOURCE.to_owned());
        fits
    };
    let mut scale = |name, value| lower(name, value, scaled_for(bytes, value));
    config.engine_cache_bytes = scale("engine_cache_bytes", config.engine_cache_bytes);
    config.engine_write_buffer_bytes =
        scale("engine_write_buffer_bytes", config.engine_write_buffer_bytes);
    config.request_memory_bytes =
        scale("request_memory_bytes", config.request_memory_bytes as u64) as usize;
    // The largest input of a task falls with the square of its memory, so the slots give way first.
    let job_memory = lower("job_memory", config.job_memory as u64, bytes / 4);
    config.job_memory = job_memory as usize;
    let slots = atoll_runtime::mapreduce::slots(config) as u64;
    config.job_slots = lower("job_slots", slots, (bytes / 4 / job_memory).max(1)) as usize;
    config.texts = texts;
    Ok(())
}

/// Compares the sum of the settings with `bytes` of memory.
pub(crate) fn check(config: &NodeConfig, bytes: u64) -> Finding {
    let buffers =
        config.request_memory_bytes + atoll_runtime::mapreduce::slots(config) * config.job_memory;
    let needed = config.engine_cache_bytes + 3 * config.engine_write_buffer_bytes + buffers as u64;
    let text = format!("the settings allow {} MiB, the node has {} MiB", needed >> 20, bytes >> 20);
    if needed <= bytes {
        return Finding::ok("memory", text);
    }
    let remedy = "lower memory_bytes, engine_cache_bytes, request_memory_bytes or job_slots";
    Finding::warn("memory", format!("{text}: {remedy}"))
}

#[cfg(test)]
mod tests {
    use atoll_runtime::config;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn fitted(bytes: u64, flags: &[&str]) -> anyhow::Result<NodeConfig> {
        let command = config::matches_of(clap::Command::new("serve").no_binary_name(true));
        let flags = command.get_matches_from([&["--node-id=1", "--data=data"], flags].concat());
        let mut config = config::load_flags(&flags)?;
        fit(&mut config, bytes).map(|()| config)
    }

    #[test]
    fn defaults_shrink_with_the_memory_and_given_settings_stay() {
        let sizes = |bytes, flags: &[&str]| {
            let config = fitted(bytes, flags).unwrap();
            [config.engine_cache_bytes, config.request_memory_bytes as u64].map(|it| it / MIB)
        };
        assert_eq!(sizes(64 << 30, &[]), [256, 256]);
        assert_eq!(sizes(1 << 30, &[]), [64, 64]);
        assert_eq!(sizes(1 << 30, &["--engine-cache-bytes=256MiB"]), [256, 64]);
        assert_eq!(fitted(1 << 30, &["--job-memory=1GiB"]).unwrap().job_slots, 1);
        let refusal = fitted(255 * MIB, &[]).unwrap_err().to_string();
        assert!(refusal.contains("needs 256 MiB of memory, and this one has 255"), "{refusal}");
    }

    #[test]
    fn settings_above_the_memory_are_a_warning() {
        let config = fitted(FULL_BYTES, &["--job-slots=2"]).unwrap();
        let fits = "the settings allow 864 MiB, the node has 1024 MiB";
        assert_eq!(check(&config, 1 << 30), Finding::ok("memory", fits));
        assert!(check(&config, 1 << 29).message.contains("512 MiB: lower"));
    }

    #[test]
    fn lowest_limit_of_both_versions_of_control_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        let after = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            available(root.path())
        };
        assert_eq!(after("proc/self/cgroup", "4:memory:/docker/a\n0::/pods/a\n"), None);
        assert_eq!(after("proc/meminfo", "MemTotal:     9 kB\nMemFree: 1 kB\n"), Some(9 << 10));
        assert_eq!(after("sys/fs/cgroup/pods/a/memory.max", "max\n"), Some(9 << 10));
        assert_eq!(after("sys/fs/cgroup/pods/memory.max", "5000\n"), Some(5000));
        assert_eq!(after("sys/fs/cgroup/memory.max", "4000\n"), Some(4000));
        assert_eq!(after("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"), Some(3000));
        let own = "sys/fs/cgroup/memory/docker/a/memory.limit_in_bytes";
        assert_eq!(after(own, "2000\n"), Some(2000));
    }
}
