"""Measures the effect of a full backup on foreground latency and on memory use."""

import collections
import contextlib
import random
import statistics
import time

from harness import Holdfast, Loops, assert_equal, log, wait_for

VALUE_BYTES = 4096
WINDOW_SECONDS = 5
BASELINE_WINDOWS = 12

MAX_P99_RATIO = 2
MAX_EXTRA_MIB = 128


def add_arguments(parser):
    parser.add_argument("--backup-gib", type=float, default=2, help="size of the data")
    parser.add_argument("--rate", type=int, default=2000, help="foreground requests per second")


def load(cluster, gib):
    """Imports incompressible values."""
    numbers = range(int(gib * 2**30) // VALUE_BYTES)
    cluster.import_rows((f"data/{number:09}", random.randbytes(VALUE_BYTES)) for number in numbers)
    wait_for("the ranges to settle", lambda: cluster.cli_json("status")["settled"])


def measure(cluster, rate, processes, is_done):
    """Returns the p99 of each window in milliseconds, and each process's peak memory in MiB."""
    p99s, peaks = [], collections.defaultdict(int)

    def sample_memory():
        for process in processes:
            # A process that has exited has no status, or no memory in it.
            with contextlib.suppress(OSError, TypeError):
                peaks[process.name] = max(peaks[process.name], process.memory_mib()[0])

    flags = [f"--rate={rate}", f"--seconds={WINDOW_SECONDS}", "--warm-up=200ms", "--no-load"]
    with Loops() as loops:
        loops.repeat(sample_memory, 0.1)
        while not p99s or not is_done(len(p99s)):
            report = cluster.cli_json("bench", "mixed", *flags)
            assert_equal(report["errors"], {})
            p99s.append(report["latency"]["p99_us"] / 1000)
    return p99s, peaks


def run(sandbox, options):
    cluster = Holdfast(sandbox, routers=1)
    load(cluster, options.backup_gib)
    # Any large read fills the block caches, which are within the stores' memory budgets.
    cluster.cli("kv", "count")
    # This also gives the compactions after the import time to finish.
    cluster.cli("bench", "mixed", f"--rate={options.rate}", "--seconds=30")
    before, memory_before = measure(
        cluster, options.rate, cluster.processes, lambda windows: windows == BASELINE_WINDOWS
    )

    url, started = (sandbox.directory / "backup").as_uri(), time.monotonic()
    backup = cluster.spawn_cli("backup", "backup", "create", url)
    during, memory = measure(
        cluster, options.rate, [*cluster.processes, backup], lambda _: not backup.is_running()
    )
    assert backup.child.returncode == 0, backup.output()
    extra = {name: mib - memory_before[name] for name, mib in memory.items()}
    ratio = statistics.median(during) / statistics.median(before)
    log(f"the backup took at most {time.monotonic() - started:.0f} s")
    log(f"p99 in ms: {before} before, {during} during; the ratio of the medians is {ratio:.2f}")
    log(f"extra memory in MiB: {extra}")
    cluster.cli("backup", "verify", url)
    assert ratio <= MAX_P99_RATIO
    assert max(extra.values()) < MAX_EXTRA_MIB
