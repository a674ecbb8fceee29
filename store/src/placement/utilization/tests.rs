//! Tests of the CPU utilization that a store reports, with fake `/proc` and cgroup files.
//!
//! A store's *pool* is the CPU capacity that it may use, and may share with other processes: the
//! cgroup with the lowest quota, or else the CPUs that it may run on.

use holdfast_common::env::clock;

use super::*;

/// Returns the cores and the used CPU seconds of the pool of a process that may run on two of three
/// CPUs. Each CPU has been busy for 1.5 s (150 ticks). `cgroup` is the text of `/proc/self/cgroup`.
fn pool(cgroup: &str, cgroup_files: &[(&str, &str)]) -> (f64, Option<f64>) {
    let root = tempfile::tempdir().unwrap();
    let write = |path: &str, text: &str| {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
    };
    let stat = [" ", "0", "1", "2"].map(|cpu| format!("cpu{cpu} 100 0 50 900 70 0 0 0 0 0"));
    write("proc/stat", &stat.join("\n"));
    write("proc/self/status", "Cpus_allowed_list:\t0,2-7");
    write("proc/self/cgroup", cgroup);
    for (path, text) in cgroup_files {
        write(&format!("sys/fs/cgroup/{path}"), text);
    }
    let pool = CpuPool::read(root.path()).unwrap();
    (pool.cores, pool.used_seconds)
}

#[test]
fn pool_is_the_lowest_of_affinity_and_all_quotas() {
    // Without a valid quota below two cores, the pool is the two CPUs.
    for quota in ["max 100000", "400000 100000", "0 0", ""] {
        assert_eq!(pool("0::/", &[("cpu.max", quota)]), (2.0, Some(3.0)));
    }

    // In cgroup v2, the parent's quota of half a core is lower than the process's own.
    let v2 = [
        ("a/b/cpu.max", "150000 100000"),
        ("a/cpu.max", "50000 100000"),
        ("a/cpu.stat", "usage_usec 7000000"),
    ];
    assert_eq!(pool("0::/a/b", &v2), (0.5, Some(7.0)));

    // In cgroup v1, -1 means no quota, and the usage is in nanoseconds.
    let v1 = [
        ("cpu/cpu.cfs_quota_us", "-1"),
        ("cpu/cpu.cfs_period_us", "100000"),
        ("cpu/a/cpu.cfs_quota_us", "2400"),
        ("cpu/a/cpu.cfs_period_us", "20000"),
        ("cpu/a/cpuacct.usage", "5000000000"),
    ];
    assert_eq!(pool("1:cpu,cpuacct:/a/b", &v1), (0.12, Some(5.0)));
    assert_eq!(pool("1:cpu:/a\n0::/", &v1[..4]), (0.12, None));
    assert_eq!(pool("2:cpuset:/a\nnonsense", &v1).0, 2.0);
}

#[test]
fn cpu_is_relative_to_the_allowance_and_the_worker_threads() {
    // Returns `cpu_percent` and `pool_percent` under a steady load. The arguments are in cores: the
    // size of the pool, and the use by this process, by its average worker thread, by all processes
    // in the pool, and by this process's router. With more than eight cores, the thread that writes
    // the data is also busy a quarter of the time.
    let percents = |cores, process: f64, worker: f64, all: f64, router: f64| {
        let mut meter = UtilizationMeter::default();
        let start = clock::now();
        for seconds in (0..30).map(f64::from) {
            let used_seconds = Some(all * seconds);
            let reading = Reading {
                process_seconds: process * seconds,
                other_roles_seconds: router * seconds,
                worker_seconds: worker * seconds,
                writer_seconds: [0.0, 0.25 * seconds * f64::from(cores > 8.0)],
                pool: Some(CpuPool {
                    id: 1,
                    cores,
                    used_seconds,
                }),
                is_disk_busy: false,
            };
            meter.observe(reading, start + Duration::from_secs_f64(seconds));
        }
        (meter.get().cpu_percent, meter.get().pool_percent)
    };
    assert_eq!(percents(0.12, 0.09, 0.05, 0.09, 0.0), (75, 75), "quota");
    assert_eq!(
        percents(4.0, 1.2, 0.9, 1.2, 0.0),
        (90, 30),
        "one busy thread"
    );
    assert_eq!(percents(2.0, 0.5, 0.3, 2.0, 0.0), (30, 100), "shared host");
    assert_eq!(percents(2.0, 1.8, 0.1, 1.8, 1.4), (20, 90), "busy router");
    assert_eq!(percents(16.0, 1.6, 0.1, 1.6, 0.0), (25, 10), "data writer");
}

#[test]
fn thread_has_a_name_and_its_user_and_system_time() {
    let tasks = tempfile::tempdir().unwrap();
    let dir = tasks.path().join("7");
    fs::create_dir(&dir).unwrap();
    fs::write(
        dir.join("stat"),
        "7 (raft-log) S 1 7 7 0 -1 64 9 9 9 9 150 50 9 9 20",
    )
    .unwrap();
    assert_eq!(thread_seconds(tasks.path()), [("raft-log".to_owned(), 2.0)]);
}
