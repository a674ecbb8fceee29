"""Measures how the costs of one server grow with its data: `just compare growth`.

16 clients write directories of 50 incompressible values through the etcd API. Each eighth of the
load includes the background work that follows it. The keys are then counted, and Holdfast is
killed and restarted. Finally, it loses a fifth of its keys and half of its ranges under 200 puts
per second, and must give the space back. Needs root, for a cgroup, and twice the size of the data
in TMPDIR.
"""

import argparse
import base64
import contextlib
import json
import os
import re
import statistics
import subprocess
import time
from pathlib import Path

import cgroup
import tools
from harness import HOLDFAST, Sandbox, command, cpu_seconds, http_get, http_post, init, log
from harness import wait_for
from launcher import Etcd, Holdfast

PARTS = 8
KEY_BYTES = len("/big/0/0123456789abcdef/00")
LOAD_TIMEOUT = 6 * 3600
# A server is idle if it uses less than this share of a core for a second.
IDLE_CORES = 0.15
# The disk space that counts as reclaimed, as a multiple of the live data and the history.
TARGET_SPACE = 1.35

# The title, field, divisor and number of decimals of each column.
COLUMNS = [
    ("Keys/s", "keys_per_second", 1, 0),
    ("p50 (ms)", "p50_us", 1e3, 0),
    ("p99 (ms)", "p99_us", 1e3, 0),
    ("Written per byte", "written_per_byte", 1, 2),
    ("CPU per key (µs)", "cpu_us_per_key", 1, 0),
    ("Disk (MB)", "disk_bytes", 1e6, 0),
    ("Heap (MB)", "heap_bytes", 1e6, 0),
]


def parse_arguments(arguments):
    parser = argparse.ArgumentParser(prog="just compare growth", description=__doc__)
    add = parser.add_argument
    add("--keys", type=int, default=3_000_000, help="number of keys")
    add("--value-bytes", type=int, default=4_000, help="size of each value")
    add("--memory-gib", type=float, default=2, help="memory limit; tripled for etcd")
    add("--memtable-kib", type=int, default=0, help="with 256, 2 GB has the files of 500 GB")
    add("--split-mib", type=int, help="the size at which ranges split")
    add("--reclaim-seconds", type=int, default=600, help="time for the last phase; 0 skips it")
    add("--systems", type=lambda text: text.split(","), default="holdfast,etcd")
    add("--etcd", type=Path, help="the etcd binary (default: install it under target/)")
    add("--json", type=Path, help="also write the results to this file")
    return parser.parse_args(arguments)


def disk_bytes(cluster, process):
    """Returns the allocated size of a data directory, in which files may disappear."""
    total = 0
    for directory, _, names in os.walk(cluster.sandbox.directory / process.name):
        for name in names:
            try:
                total += os.stat(os.path.join(directory, name)).st_blocks * 512
            except FileNotFoundError:
                pass
    return total


def proc_number(process, file, name):
    text = Path(f"/proc/{process.child.pid}/{file}").read_text()
    return int(re.search(rf"(?m)^{name}:\s*(\d+)", text)[1])


def usage_when_idle(process):
    """Waits for the background work, and returns the CPU seconds and the bytes written so far."""
    while True:
        before = cpu_seconds(process.child.pid)
        time.sleep(1)
        if (cpu := cpu_seconds(process.child.pid)) - before < IDLE_CORES:
            return cpu, proc_number(process, "io", "write_bytes")


def run_client(cluster, argv):
    """Returns the client's output. Fails if the server exits, because the client would retry."""
    client = subprocess.Popen(argv, stdout=subprocess.PIPE)
    cluster.sandbox.callback(client.kill)
    while True:
        cluster.check_processes()
        with contextlib.suppress(subprocess.TimeoutExpired):
            output, _ = client.communicate(timeout=1)
            assert client.returncode == 0, f"the client exited with {client.returncode}"
            return output


def load(cluster, options):
    """Writes the keys, and returns the costs of each part."""
    server = cluster.processes[0]
    flags = [f"--etcd={cluster.urls[0]}", f"--keys={options.keys // PARTS}", "--clients=16"]
    flags += [f"--value-size={options.value_bytes}", f"--seconds={LOAD_TIMEOUT}", "--warm-up=0"]
    parts = []
    before = usage_when_idle(server)
    for _ in range(PARTS):
        argv = [HOLDFAST, "bench", "directories", *flags, "--timeout=60", "--output=json"]
        report = json.loads(run_client(cluster, argv))
        after = usage_when_idle(server)
        keys = 50 * report["total_operations"]
        part = {
            "keys": keys,
            "keys_per_second": keys / report["seconds"],
            **{name: report["latency"][name] for name in ("p50_us", "p99_us")},
            "cpu_us_per_key": (after[0] - before[0]) * 1e6 / keys,
            "written_per_byte": (after[1] - before[1]) / keys / (KEY_BYTES + options.value_bytes),
            "disk_bytes": disk_bytes(cluster, server),
            "heap_bytes": proc_number(server, "status", "RssAnon") << 10,
            "errors": report["errors"],
        }
        log(f"{server.name}: {render_row(part)} {report['errors'] or ''}")
        parts.append(part)
        before = after
    return parts


def count(cluster):
    """Returns the seconds of the first count of all keys, and the medians for a count and for a
    page of ten keys. Before each, a key is created in each of 160 parts of the key space."""

    def call(method, **fields):
        for name in fields.keys() & {"key", "range_end"}:
            fields[name] = base64.b64encode(fields[name].encode()).decode()
        return http_post(f"{cluster.urls[0]}/v3/kv/{method}", fields)

    def seconds(**options):
        for part in range(160):
            call("put", key=f"/big/{part // 16}/{part % 16:x}/{time.monotonic_ns()}")
        started = time.monotonic()
        call("range", key="/big/", range_end="/big0", **options)
        return time.monotonic() - started

    return {
        "first count": seconds(count_only=True),
        "count": statistics.median(seconds(count_only=True) for _ in range(3)),
        "page": statistics.median(seconds(limit=10) for _ in range(3)),
    }


def usage_by_prefix(cluster):
    """Returns the seconds of `kv du` on prefixes with one, ten and very many children."""
    results = {}
    for prefix in ("/", "/big/", "/big/0/"):
        started = time.monotonic()
        cluster.cli("kv", "du", prefix)
        results[prefix] = time.monotonic() - started
        log(f"kv du '{prefix}' took {results[prefix]:.2f} s")
    return results


def restart(cluster):
    """Returns the seconds from a start after `kill -9` until the first write."""
    server = cluster.processes[0]
    server.kill()
    started = time.monotonic()
    server.start()
    server.wait_for("a write", lambda: http_post(f"{cluster.urls[0]}/v3/kv/put", {"key": "YQ=="}))
    return time.monotonic() - started


def reclaim(cluster, options):
    """Deletes a fifth of the keys and moves half of the rest away. Returns what that cost."""
    first = cluster.processes[0]
    loaded_bytes = disk_bytes(cluster, first)
    flags = ["--rate=200", "--keys=10000", f"--seconds={LOAD_TIMEOUT}", "--no-load"]
    writer = cluster.spawn_cli("writer", "bench", "put", *flags)
    for digit in "01":
        argv = [cluster.program, "kv", "delete", f"--prefix=/big/{digit}/", "--timeout=10m"]
        command(*argv, env=cluster.cli_environment, timeout=LOAD_TIMEOUT)
    revision = cluster.cli("kv", "revision").strip()
    http_post(f"{cluster.urls[0]}/v3/kv/compaction", {"revision": revision})
    second = cluster.add_server()
    second.wait_for("registration", lambda: cluster.describe_store(second))

    def live_bytes(process):
        store = cluster.describe_store(process)
        metrics = http_get(f"http://{store['http']}/metrics")
        history = float(re.search(r"(?m)^holdfast_history_bytes\S* (\S+)", metrics)[1])
        ranges = cluster.cli_json("range", "ls")
        own = (it for it in ranges if any(store["id"] == r["store_id"] for r in it["replicas"]))
        return history + sum(it["size_bytes"] for it in own)

    started, peak_bytes = time.monotonic(), loaded_bytes
    while True:
        for _ in range(10):
            time.sleep(0.5)
            peak_bytes = max(peak_bytes, used := disk_bytes(cluster, first))
        cluster.check_processes()
        assert writer.is_running(), writer.output()
        live, moved = (wait_for("sizes", lambda: [live_bytes(it)])[0] for it in (first, second))
        result = {
            "seconds": time.monotonic() - started,
            "disk_per_live_byte": used / max(live, 1),
            "extra_space": peak_bytes / loaded_bytes - 1,
            "moved_share": moved / max(live + moved, 1),
            "written_per_moved_byte": proc_number(second, "io", "write_bytes") / max(moved, 1),
        }
        log(", ".join(f"{name} {value:.2f}" for name, value in result.items()))
        is_moved = result["moved_share"] > 0.45 and cluster.has_no_operators()
        is_freed = result["disk_per_live_byte"] <= TARGET_SPACE
        if (is_moved and is_freed) or result["seconds"] > options.reclaim_seconds:
            return result


def measure(system, options):
    with Sandbox(f"compare/growth-{system}") as sandbox:
        memory = int(options.memory_gib * 2**30) * (3 if system == "etcd" else 1)

        def wrapper(_role, _number):
            return cgroup.Cgroup(sandbox, cgroup.current(), memory).wrapper

        if system == "etcd":
            program = options.etcd or tools.install("etcd-latest") / "etcd"
            flags = [f"--quota-backend-bytes={1 << 40}", "--log-level=error"]
            # By default, etcd keeps 100,000 Raft entries in memory. That would be all the data.
            flags.append("--snapshot-count=1000")
            cluster = Etcd(sandbox, *flags, program=program, wrapper=wrapper)
            return {"load": load(cluster, options), "count_seconds": count(cluster)}

        environment = {"HOLDFAST_SERVER_MEMTABLE_BYTES": str(options.memtable_kib << 10)}
        cluster = Holdfast(sandbox, size=1, wrapper=wrapper, environment=environment)
        settings = {"replication_factor": 1}
        if mib := options.split_mib:
            settings.update(split_bytes=mib << 20, merge_bytes=mib << 17)
        cluster.admin("config", "PATCH", settings)
        results = {"load": load(cluster, options), "count_seconds": count(cluster)}
        results["du_seconds"] = usage_by_prefix(cluster)
        results["restart_seconds"] = restart(cluster)
        log(f"first write {results['restart_seconds']:.1f} s after a restart")
        if options.reclaim_seconds:
            results["reclaim"] = reclaim(cluster, options)
        return results


def render_row(part):
    return " | ".join(f"{part[field] / unit:.{decimals}f}" for _, field, unit, decimals in COLUMNS)


def main(arguments):
    options = parse_arguments(arguments)
    init()
    results = {system: measure(system, options) for system in options.systems}
    if options.json:
        options.json.write_text(json.dumps(results) + "\n")

    print(f"| System | Eighth | {' | '.join(title for title, *_ in COLUMNS)} |")
    print("| --- " * (2 + len(COLUMNS)) + "|")
    for system, result in results.items():
        for number, part in enumerate(result["load"], 1):
            print(f"| {system} | {number} | {render_row(part)} |")

    print("\n| System | First count (s) | Count (s) | Page of ten keys (s) |")
    print("| --- " * 4 + "|")
    for system, result in results.items():
        cells = (f"{seconds:.3f}" for seconds in result["count_seconds"].values())
        print(f"| {system} | {' | '.join(cells)} |")
