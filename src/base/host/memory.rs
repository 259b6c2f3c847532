//! How much memory this process and its children may use, and the settings of Go programs that follow from it.

use std::path::{Path, PathBuf};

use sampan_util::disk;

/// Boards with 512 MiB are small, and those with 1 GiB are not, even after the GPU has taken its share.
const SMALL_BELOW_BYTES: u64 = 768 << 20;

/// These more than halve restic's peak, for a tenth more CPU time: each thread has buffers of its own, and by default
/// the heap doubles between collections.
const SMALL_GO_SETTINGS: [(&str, &str); 2] = [("GOMAXPROCS", "1"), ("GOGC", "20")];

/// The environment variables for a Go program that we run, such as restic or Helm: none, unless the machine is small.
/// A value in this process's own environment takes precedence.
pub fn go_environment() -> Vec<(&'static str, String)> {
    go_environment_for(limited("MemTotal"), |name| std::env::var(name).ok())
}

/// The memory that new processes can get without swapping, if that is known.
pub fn available_bytes() -> Option<u64> {
    limited("MemAvailable")
}

/// How much this process can grow without swapping or passing the limit of a cgroup, if that is known.
pub fn headroom_bytes() -> Option<u64> {
    let own = field_of("/proc/self/status", "RssAnon").unwrap_or_default();
    let below_limit = cgroup_limit().map(|limit| limit.saturating_sub(own));
    let machine = field_of("/proc/meminfo", "MemAvailable");
    below_limit.into_iter().chain(machine).min()
}

fn go_environment_for(
    total_bytes: Option<u64>,
    inherited: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    if total_bytes.is_none_or(|total| total >= SMALL_BELOW_BYTES) {
        return Vec::new();
    }
    let settings = SMALL_GO_SETTINGS.into_iter();
    settings
        .map(|(name, value)| (name, inherited(name).unwrap_or_else(|| value.to_owned())))
        .collect()
}

/// A field of `/proc/meminfo`, or the lowest limit of this process's cgroups if that is less, as in a container.
fn limited(field: &str) -> Option<u64> {
    let machine = field_of("/proc/meminfo", field);
    cgroup_limit().into_iter().chain(machine).min()
}

fn read(path: &Path) -> Option<String> {
    disk::read_text(path).ok().flatten()
}

fn field_of(file: &str, field: &str) -> Option<u64> {
    meminfo_bytes(&read(Path::new(file))?, field)
}

fn cgroup_limit() -> Option<u64> {
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let files = limit_files(&cgroups);
    let limits = files
        .iter()
        .filter_map(|file| read(file)?.trim().parse().ok());
    limits.min()
}

fn meminfo_bytes(meminfo: &str, field: &str) -> Option<u64> {
    let mut lines = meminfo.lines();
    let value = lines.find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    let kib: u64 = value.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// The files with the memory limits of the cgroups in `/proc/self/cgroup` and of their ancestors.
fn limit_files(cgroups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in cgroups.lines() {
        let (root, file, cgroup) = match Vec::from_iter(line.splitn(3, ':'))[..] {
            [_, "", cgroup] => ("/sys/fs/cgroup", "memory.max", cgroup),
            [_, "memory", cgroup] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", cgroup),
            _ => continue,
        };
        let ancestors = Path::new(cgroup.trim_start_matches('/')).ancestors();
        files.extend(ancestors.map(|ancestor| Path::new(root).join(ancestor).join(file)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_machines_get_go_settings_and_the_owners_values_win() {
        let settings = |total_mib: Option<u64>, gogc: Option<&str>| {
            let inherited = |name: &str| gogc.filter(|_| name == "GOGC").map(str::to_owned);
            let all = go_environment_for(total_mib.map(|mib| mib << 20), inherited);
            Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}"))).join(" ")
        };
        assert_eq!(settings(Some(230), None), "GOMAXPROCS=1 GOGC=20");
        assert_eq!(settings(Some(512), Some("50")), "GOMAXPROCS=1 GOGC=50");
        assert_eq!(settings(Some(906), None), "");
        assert_eq!(settings(Some(8192), None), "");
        assert_eq!(settings(None, None), "");
    }

    #[test]
    fn memory_is_read_from_meminfo_and_from_both_versions_of_cgroups() {
        let meminfo = "MemTotal:        8388608 kB\nMemAvailable: 2 kB\n";
        assert_eq!(meminfo_bytes(meminfo, "MemTotal"), Some(8 << 30));
        assert_eq!(meminfo_bytes(meminfo, "MemAvailable"), Some(2048));
        assert_eq!(meminfo_bytes(meminfo, "Mem"), None);

        let expected = [
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/a:b/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(
            limit_files("4:memory:/\n1:cpu:/x\n0::/a:b\n"),
            expected.map(PathBuf::from)
        );
        assert!(available_bytes().is_some_and(|bytes| bytes > 0));
    }
}
