//! The memory and the cgroups of this process.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the machine's total memory in bytes, or `None` if `/proc` is unavailable.
pub fn machine_memory() -> Option<u64> {
    parse_mem_total(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Returns the lowest memory limit, in bytes, of this process's cgroups and their ancestors.
pub fn cgroup_memory() -> Option<u64> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
    cgroup_dirs(&cgroups, "memory")
        .iter()
        .map(|dir| Path::new("/").join(dir))
        .flat_map(|dir| [dir.join("memory.max"), dir.join("memory.limit_in_bytes")])
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

/// Returns the directories, relative to `/`, of each cgroup (v1 or v2) in `/proc/self/cgroup` that
/// may have `controller`, followed by its ancestors. A container often sees its own cgroup as the
/// root.
pub fn cgroup_dirs(cgroups: &str, controller: &str) -> Vec<PathBuf> {
    let parse_line = |line: &str| {
        let mut fields = line.splitn(3, ':').skip(1);
        let hierarchy = match fields.next()? {
            "" => "",
            names => names.split(',').find(|name| *name == controller)?,
        };
        let mount = Path::new("sys/fs/cgroup").join(hierarchy);
        let path = Path::new(fields.next()?.trim_start_matches('/'));
        Some(Vec::from_iter(path.ancestors().map(|dir| mount.join(dir))))
    };
    cgroups.lines().filter_map(parse_line).flatten().collect()
}

/// Parses the machine's total memory, in bytes, from the contents of `/proc/meminfo`.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mem_total() {
        assert_eq!(
            parse_mem_total("MemFree: 1 kB\nMemTotal:       24612345 kB\n"),
            Some(24_612_345 * 1024)
        );
        assert_eq!(parse_mem_total("MemTotal: much"), None);
    }
}
