"""Measures three stores that each hold more data than their cgroup's memory limit."""

import base64
import contextlib
import json
import random
import shutil
import time
from pathlib import Path

import cgroup
from harness import assert_equal, bench_key, describe_report, http_get, log, wait_for
from launcher import SeparateRoles

# Bound on a wait that grows with the data, in seconds.
LONG_TIMEOUT = 1200


def add_arguments(parser):
    parser.add_argument("--data-gib", type=float, default=4, help="data per store")
    parser.add_argument("--value-bytes", type=int, default=4096, help="size of each value")
    parser.add_argument("--limit-mib", type=int, default=512, help="memory limit per store")
    parser.add_argument("--workload-seconds", type=int, default=20, help="length of a workload")
    parser.add_argument("--cgroup", type=Path, default=cgroup.current(), help="the parent cgroup")


class LimitedCluster(SeparateRoles):
    """A cluster with a cgroup for each store."""

    def __init__(self, sandbox, options):
        self.cgroups = {
            number: cgroup.Cgroup(sandbox, options.cgroup, options.limit_mib << 20)
            for number in range(1, 5)
        }
        super().__init__(
            sandbox,
            wrapper=lambda role, number: self.cgroups[number].wrapper if role == "store" else [],
            environment={"HOLDFAST_STORE_CONSISTENCY_CHECK_BYTES_PER_SECOND": "1GiB"},
        )

    def check_processes(self):
        for number, group in self.cgroups.items():
            assert group.oom_kills() == 0, f"the OOM killer ended store-{number}"
        super().check_processes()

    def wait_for(self, description, condition):
        """Like `wait_for`, but fails at once if a process exits."""
        wait_for(description, lambda: self.check_processes() or condition(), LONG_TIMEOUT)

    @contextlib.contextmanager
    def phase(self, name):
        """Logs the duration of the block, and each process's peak RSS since its start."""
        started = time.monotonic()
        try:
            yield
        finally:
            self.check_processes()
        peaks = {process.name: process.memory_mib()[1] for process in self.processes}
        log(f"{name} took {time.monotonic() - started:.1f} s; peak RSS in MiB: {peaks}")


def value(index, size):
    return random.Random(index).randbytes(size)


def rows(cluster, count, size):
    for index in range(count):
        if index and index % (2**29 // size) == 0:
            cluster.check_processes()
            log(f"loaded {index * size >> 20} MiB")
        yield bench_key(index, count), value(index, size)


def restart(cluster):
    store = cluster.stores[0]
    url = f"http://{cluster.describe_store(store)['http']}/ready"
    store.kill()
    with cluster.phase("restart after kill -9, until caught up,"):
        with cluster.phase("restart after kill -9, until ready,"):
            store.start()
            cluster.wait_for("readiness", lambda: http_get(url))
        cluster.wait_for("the store to catch up", lambda: cluster.has_caught_up(store))


def rebuild(cluster):
    """Replaces a store as the runbook describes for a lost machine."""
    lost = cluster.stores.pop()
    cluster.processes.remove(lost)
    lost_id = cluster.describe_store(lost)["id"]
    lost.kill()
    shutil.rmtree(cluster.sandbox.directory / lost.name)

    def is_rebuilt(range):
        voters = {item["store_id"] for item in range["replicas"] if item["role"] == "voter"}
        return len(voters - {lost_id}) == len(range["replicas"]) == 3

    with cluster.phase("rebuild of a lost store"):
        store = cluster.add_store(4)
        store.wait_for("registration", lambda: cluster.describe_store(store))
        decommission = ["store", "decommission", lost_id, "--no-wait"]
        wait_for("the decommission to start", lambda: cluster.cli(*decommission) is not None)
        cluster.wait_for(
            "the rebuild", lambda: all(map(is_rebuilt, cluster.cli_json("range", "ls", "--system")))
        )
        cluster.wait_for("the store to catch up", lambda: cluster.has_caught_up(store))


def verify(cluster, count, size, loaded_revision, acknowledged_puts):
    """Checks every row. Of the load generator's values, only the size and number are known."""
    index = puts = 0
    while index < count:
        url = f"{cluster.urls[0]}/v1/kv?start={bench_key(index, count)}&timeout_ms=60000"
        items = json.loads(http_get(url))["items"]
        assert items, f"only {index} of {count} rows exist"
        for item in items:
            assert_equal(item["key"], bench_key(index, count))
            actual = base64.b64decode(item["value_base64"])
            if int(item["revision"]) <= loaded_revision:
                assert actual == value(index, size), f"{item['key']} has a wrong value"
            else:
                assert_equal(len(actual), size)
                puts += item["version"] - 1
            index += 1
    assert_equal(index, count)
    assert puts >= acknowledged_puts, f"only {puts} of {acknowledged_puts} writes were applied"


def run(sandbox, options):
    cluster = LimitedCluster(sandbox, options)
    size = options.value_bytes
    count = int(options.data_gib * 2**30) // size
    with cluster.phase(f"load of {count} rows in key order"):
        cluster.import_rows(rows(cluster, count, size))
    cluster.wait_for("the splits", cluster.has_no_operators)
    loaded_revision = int(cluster.cli("kv", "revision"))
    log(f"{len(cluster.cli_json('range', 'ls'))} ranges")

    def bench(workload, clients):
        flags = [f"--keys={count}", f"--value-size={size}", f"--clients={clients}"]
        flags.append(f"--seconds={options.workload_seconds}")
        with cluster.phase(workload):
            report = cluster.cli_json("bench", workload, "--no-load", *flags)
            log(describe_report(report))
        assert_equal(report["not_found"], 0)
        # Flow control may reject writes.
        assert workload == "put" or not report["errors"], report["errors"]
        return report["total_operations"]

    bench("get", 1)
    bench("get", 64)
    bench("scan:100", 8)
    puts = bench("put", 64)
    # The writes have added SST runs, and a scan holds a block of each.
    bench("scan:10", 64)
    restart(cluster)
    rebuild(cluster)
    with cluster.phase("verification of all rows"):
        verify(cluster, count, size, loaded_revision, puts)
    with cluster.phase("comparison of all replicas"):
        check = cluster.spawn_cli("check", "range", "check", "--all")
        assert check.child.wait(LONG_TIMEOUT) == 0, check.output()
