"""Measures a light client beside heavy jobs: `just compare isolation`.

One server takes 200 puts per second from 64 clients on one connection: alone, beside a bulk writer,
beside a full backup, and while a second server takes half of its ranges. The puts run in intervals
for as long as the job lasts, and the table shows the median and the highest p99 of the intervals.
"""

import argparse
import json
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from growth import usage_when_idle
from harness import HOLDFAST, Sandbox, command, init, wait_for
from launcher import Holdfast

INTERVAL_SECONDS = 3
JOB_TIMEOUT = 3600


def parse_arguments(arguments):
    parser = argparse.ArgumentParser(prog="just compare isolation", description=__doc__)
    add = parser.add_argument
    add("--keys", type=int, default=200_000, help="values of 4,000 bytes in each of two loads")
    add("--split-mib", type=int, default=128, help="the size at which ranges split")
    add("--jobs", type=lambda text: text.split(","), default="bulk,backup,join")
    return parser.parse_args(arguments)


def bench(cluster, workload, *flags):
    argv = [HOLDFAST, "bench", workload, f"--etcd={cluster.urls[0]}", "--clients=64", "--warm-up=0"]
    return json.loads(command(*argv, *flags, "--timeout=60", "--output=json", timeout=JOB_TIMEOUT))


def timed(job):
    started = time.monotonic()
    job()
    return time.monotonic() - started


def print_row(cluster, name, job, alone_seconds=None):
    """Runs the puts for as long as `job` runs."""
    flags = ["--rate=200", "--keys=10000", "--no-load", f"--seconds={INTERVAL_SECONDS}"]
    reports = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(timed, job)
        while not reports or not running.done():
            reports.append(bench(cluster, "put", *flags))
    seconds = running.result()
    rate = sum(it["total_operations"] for it in reports) / sum(it["seconds"] for it in reports)
    p99 = [report["latency"]["p99_us"] / 1e3 for report in reports]
    speed = f"{alone_seconds / seconds:.0%}" if alone_seconds else "-"
    cells = f"{rate:.0f} | {statistics.median(p99):.0f} | {max(p99):.0f} | {seconds:.1f} | {speed}"
    print(f"| {name} | {cells} |", flush=True)


def main(arguments):
    options = parse_arguments(arguments)
    init()
    with Sandbox("compare/isolation") as sandbox:
        cluster = Holdfast(sandbox, size=1)
        sizes = {"split_bytes": options.split_mib << 20, "merge_bytes": options.split_mib << 17}
        cluster.admin("config", "PATCH", {"replication_factor": 1, **sizes})
        server = cluster.processes[0]

        def load():
            flags = [f"--keys={options.keys}", "--value-size=4000", f"--seconds={JOB_TIMEOUT}"]
            bench(cluster, "directories", *flags)

        def backup():
            url = f"file://{sandbox.directory}/backup-{time.monotonic_ns()}"
            argv = [cluster.program, "backup", "create", url]
            command(*argv, env=cluster.cli_environment, timeout=JOB_TIMEOUT)

        def join():
            second = cluster.add_server()

            def is_balanced():
                share = cluster.describe_store(second)["ranges"]
                total = len(cluster.cli_json("range", "ls"))
                return share >= total * 0.4 and cluster.has_no_operators()

            second.wait_for("registration", lambda: cluster.describe_store(second))
            wait_for("balance", is_balanced, JOB_TIMEOUT)

        print("| Beside | Puts/s | Median p99 (ms) | Highest | Job (s) | Job's speed against alone |")
        print("| --- " * 6 + "|")
        load_seconds = timed(load)
        usage_when_idle(server)
        print_row(cluster, "nothing", lambda: time.sleep(2.5 * INTERVAL_SECONDS))
        if "bulk" in options.jobs:
            print_row(cluster, "a bulk writer", load, load_seconds)
            usage_when_idle(server)
        if "backup" in options.jobs:
            print_row(cluster, "a full backup", backup, timed(backup))
        if "join" in options.jobs:
            print_row(cluster, "a joining server", join)
        cluster.check_processes()
