"""Compares the PUT throughput of three and nine stores that each get the same share of a core.

The limit stands in for separate machines. The settings are the defaults. The samples are written to
scale-out.json, next to the logs.
"""

import collections
import json
import statistics
import time
from pathlib import Path

import cgroup
from harness import Sandbox, bench_key, describe_report, log, wait_for
from launcher import SeparateRoles

CLIENTS_PER_STORE = 100
RANGES_PER_STORE = 3
TARGET_RATIO = 2.5
SAMPLE_SECONDS = 10
# Throughput is the median of this many consecutive samples.
WINDOW = 3


def add_arguments(parser):
    parser.add_argument("--store-cores", type=float, default=0.12, help="CPU limit of a store")
    parser.add_argument("--cpu-cgroup", type=Path, default=cgroup.current("cpu"), help="the parent")
    parser.add_argument("--pre-split-seconds", type=int, default=60, help="0 skips that layout")
    parser.add_argument("--one-range-seconds", type=int, default=300, help="0 skips that layout")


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


def measure(cluster, seconds):
    """Yields the elapsed seconds and the throughput after each sample."""
    flags = [f"--clients={CLIENTS_PER_STORE * len(cluster.stores)}", "--clients-per-connection=64"]
    flags += [f"--seconds={SAMPLE_SECONDS - 1}", "--warm-up=1", "--no-load"]
    started, rates = time.monotonic(), []
    while time.monotonic() < started + seconds:
        report = cluster.cli_json("bench", "put", *flags)
        rates.append(report["operations_per_second"])
        elapsed = time.monotonic() - started
        ranges = cluster.cli_json("range", "ls")
        leaders = sorted(collections.Counter(range["leader_store"] for range in ranges).values())
        log(f"{elapsed:3.0f} s: {describe_report(report)}; leaders per store: {leaders}")
        yield round(elapsed), round(statistics.median(rates[-WINDOW:]))


def run(sandbox, options):
    missed, results = [], {}
    layouts = {"pre-split": options.pre_split_seconds, "one-range": options.one_range_seconds}
    for layout in filter(layouts.get, layouts):
        samples = results[layout] = {}
        for stores in (3, 9):
            log(f"{layout}, {stores} stores")
            with Sandbox(f"{sandbox.logs.name}/{layout}-{stores}") as inner:
                cluster = LimitedCluster(inner, options, stores)
                if layout == "pre-split":
                    cluster.pre_split()
                samples[stores] = list(measure(cluster, layouts[layout]))

        three, nine = samples[3][-1][1], samples[9][-1][1]
        times = (f"after {at:.0f} s" for at, rate in samples[9] if rate >= TARGET_RATIO * three)
        log(f"{layout}: {three:.0f} and {nine:.0f} ops/s at the end, ratio {nine / three:.2f}")
        log(f"{layout}: first reached {TARGET_RATIO}: {next(times, 'never')}")
        if nine < TARGET_RATIO * three:
            missed.append(layout)

    (sandbox.logs / "scale-out.json").write_text(json.dumps(results) + "\n")
    assert not missed, f"the ratio is below {TARGET_RATIO}: {missed}"
