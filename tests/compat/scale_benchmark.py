"""Compares three and nine stores that each get the same share of a core: in PUT throughput, and in
the time to restore a backup.

The limit stands in for separate machines. The settings are the defaults, except that the restore
uses small ranges to stand in for more data. The samples of the last PUT runs are written to
scale-out.json, next to the logs.
"""

import collections
import contextlib
import json
import os
import statistics
import time
from pathlib import Path

import cgroup
from harness import Sandbox, bench_key, cpu_seconds, describe_report, log, wait_for
from launcher import SeparateRoles

CLIENTS_PER_STORE = 100
RANGES_PER_STORE = 3
TARGET_RATIO = 2.5
# From one range, nine stores must reach this share of their pre-split throughput.
TARGET_SHARE = 0.9
TARGET_RESTORE_RATIO = 2
RESTORE_VALUE_BYTES = 500
RESTORE_TIMEOUT = 1800
SAMPLE_SECONDS = 10
# Throughput is the median of this many consecutive samples.
WINDOW = 3


def add_arguments(parser):
    parser.add_argument("--store-cores", type=float, default=0.08, help="CPU limit of a store")
    parser.add_argument("--cpu-cgroup", type=Path, default=cgroup.current("cpu"), help="the parent")
    parser.add_argument("--pre-split-runs", type=int, default=3, help="0 skips that layout")
    parser.add_argument("--pre-split-seconds", type=int, default=60)
    parser.add_argument("--one-range-seconds", type=int, default=180, help="0 skips that layout")
    parser.add_argument("--restore-keys", type=int, default=200_000, help="0 skips the restore")


class LimitedCluster(SeparateRoles):
    """A cluster with a CPU limit for each store."""

    def __init__(self, sandbox, options, stores):
        def wrapper(role, _number):
            limit = (options.cpu_cgroup, options.store_cores)
            return cgroup.limit_cpu(sandbox, *limit) if role == "store" else []

        super().__init__(sandbox, size=stores, wrapper=wrapper)

    def pre_split(self):
        count = RANGES_PER_STORE * len(self.stores)
        keys = [f"--key={bench_key(index, count)}" for index in range(1, count)]
        wait_for("the splits", lambda: self.cli("range", "split", "--scatter", *keys))
        wait_for("the operators to end", self.has_no_operators)


@contextlib.contextmanager
def limited_cluster(sandbox, options, name, stores):
    log(f"{name}, {stores} stores")
    with Sandbox(f"{sandbox.logs.name}/{name}-{stores}") as inner:
        yield LimitedCluster(inner, options, stores)


def read_cpu(cluster):
    """Returns the time, the host's idle seconds per core, and the CPU seconds of each store."""
    idle_ticks = sum(map(int, Path("/proc/stat").read_text().split()[4:6]))
    idle = idle_ticks / os.sysconf("SC_CLK_TCK") / os.cpu_count()
    return [time.monotonic(), idle, *(cpu_seconds(store.child.pid) for store in cluster.stores)]


def describe_cpu(cluster, options, before):
    """Shows whether the stores' limits or the host have been the bottleneck since `before`."""
    seconds, idle, *stores = (new - old for new, old in zip(read_cpu(cluster), before))
    percents = [round(100 * used / seconds / options.store_cores) for used in stores]
    return f"host {1 - idle / seconds:.0%} busy; percent of each store's limit: {percents}"


def measure(cluster, options, seconds):
    """Yields the elapsed seconds and the throughput after each sample."""
    flags = [f"--clients={CLIENTS_PER_STORE * len(cluster.stores)}", "--clients-per-connection=64"]
    flags += [f"--seconds={SAMPLE_SECONDS - 1}", "--warm-up=1", "--no-load"]
    started, rates = time.monotonic(), []
    while time.monotonic() + SAMPLE_SECONDS / 2 < started + seconds:
        cpu = read_cpu(cluster)
        report = cluster.cli_json("bench", "put", *flags)
        rates.append(report["operations_per_second"])
        elapsed = time.monotonic() - started
        ranges = cluster.cli_json("range", "ls")
        leaders = sorted(collections.Counter(range["leader_store"] for range in ranges).values())
        log(f"{elapsed:3.0f} s: {describe_report(report)}; leaders per store: {leaders}")
        log(f"       {describe_cpu(cluster, options, cpu)}")
        yield round(elapsed), round(statistics.median(rates[-WINDOW:]))


def compare_puts(sandbox, options):
    """Yields each row's name, result and target."""
    results, pre_split_rates = collections.defaultdict(dict), []
    for number in range(1, options.pre_split_runs + 1):
        samples = results["pre-split"]
        for stores in (3, 9):
            with limited_cluster(sandbox, options, f"pre-split-{number}", stores) as cluster:
                cluster.pre_split()
                samples[stores] = list(measure(cluster, options, options.pre_split_seconds))
        three, nine = samples[3][-1][1], samples[9][-1][1]
        pre_split_rates.append(nine)
        yield f"pre-split, {nine} against {three} ops/s", nine / three, TARGET_RATIO

    if options.one_range_seconds:
        with limited_cluster(sandbox, options, "one-range", 9) as cluster:
            samples = list(measure(cluster, options, options.one_range_seconds))
        results["one-range"][9] = samples
        if pre_split_rates:
            rate, goal = samples[-1][1], statistics.median(pre_split_rates)
            yield f"one range, {rate} against {goal} ops/s pre-split", rate / goal, TARGET_SHARE
    (sandbox.logs / "scale-out.json").write_text(json.dumps(results) + "\n")


def compare_restores(sandbox, options):
    """Yields the row's name, result and target."""
    count = options.restore_keys
    if not count:
        return
    url = f"file://{sandbox.directory / 'backup'}"
    with Sandbox(f"{sandbox.logs.name}/source") as inner:
        source = SeparateRoles(inner, size=1)
        keys = (bench_key(index, count) for index in range(count))
        source.import_rows((key, os.urandom(RESTORE_VALUE_BYTES)) for key in keys)
        # A restore takes its settings from the backup, and fills ranges to half of `split_bytes`.
        split_bytes = max(1 << 20, 2 * count * RESTORE_VALUE_BYTES // (9 * RANGES_PER_STORE))
        source.cli("config", "set", f"split_bytes={split_bytes}", "merge_bytes=0")
        source.cli("backup", "create", url)

    seconds = {}
    for stores in (3, 9):
        with limited_cluster(sandbox, options, "restore", stores) as cluster:
            cpu = read_cpu(cluster)
            restore = cluster.spawn_cli("restore", "backup", "restore", url)
            assert restore.child.wait(RESTORE_TIMEOUT) == 0, restore.output()
            seconds[stores] = time.monotonic() - cpu[0]
            log(f"{seconds[stores]:.0f} s; {describe_cpu(cluster, options, cpu)}")
    name = f"restore, {seconds[9]:.0f} against {seconds[3]:.0f} s"
    yield name, seconds[3] / seconds[9], TARGET_RESTORE_RATIO


def run(sandbox, options):
    missed = []
    for compare in (compare_puts, compare_restores):
        for name, result, target in compare(sandbox, options):
            log(f"{name}: ratio {result:.2f}, target {target}")
            missed += [name] if result < target else []
    assert not missed, f"below the target: {missed}"
