"""Runs the scorecard on Holdfast and etcd, or on two Holdfast builds: `just compare`.

Starts three members of each system, with their data in TMPDIR and this program's environment. Loads
the same objects into both, and runs each row with `holdfast bench` for several rounds. The order of
the systems alternates, so that drift in the machine's speed favors neither. HOLDFAST names the
binary under test, which also sends the load to both systems. `just compare growth` runs growth.py,
`just compare isolation` isolation.py, and `just compare zones` cross_zone.py.
"""

import argparse
import contextlib
import json
import math
import os
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/compat"))

import cross_zone  # noqa: E402
import growth  # noqa: E402
import isolation  # noqa: E402
import scorecard  # noqa: E402
import tools  # noqa: E402
from harness import HOLDFAST, Sandbox, bench_key, command, cpu_seconds, init, wait_for  # noqa: E402
from launcher import Etcd, Holdfast, SeparateRoles  # noqa: E402

CONNECTIONS = 4
LOAD_TIMEOUT = 3600
# A cluster is idle if it uses less than this share of a core during one interval.
IDLE_CORES = 0.2
IDLE_INTERVAL = 0.2
MAX_IDLE_INTERVALS = 25


def parse_arguments():
    parser = argparse.ArgumentParser(prog="just compare", description=__doc__)
    add = parser.add_argument
    rows = ",".join(scorecard.ROWS)
    add("--rows", type=lambda text: text.split(","), default=rows, help=f"some of {rows}")
    add("--clients", type=int, help="number of clients (default: depends on the row)")
    add("--objects", type=int, default=30_000, help="number of objects")
    add("--rounds", type=int, default=3, help="rounds of each row on each system")
    add("--seconds", type=float, default=2.5, help="measured time of each round")
    add("--warm-up", type=float, default=0.5, help="warm-up of each round, in seconds")
    add("--spread", action="store_true", help="connect to all members, not only to the leader")
    add("--separate", action="store_true", help="run Holdfast's roles as separate processes")
    add("--ranges", type=int, default=1, help="number of ranges that Holdfast starts with")
    add("--config", type=json.loads, help="Holdfast's live settings, as for PATCH /v1/config")
    add("--json", type=Path, help="also write the results of every round to this file")
    add("--profile", type=Path, help="record the last round with perf, into this directory")

    other = parser.add_mutually_exclusive_group().add_argument
    other("--etcd", type=Path, help="the etcd binary (default: install it under target/)")
    other("--alone", action="store_true", help="measure only Holdfast")
    other("--baseline", type=Path, help="a Holdfast binary to compare against instead of etcd")
    add("--baseline-ranges", type=int, help="like --ranges, for the baseline only")
    add("--baseline-env", action="append", default=[], metavar="NAME=VALUE", help="repeatable")

    options = parser.parse_args()
    if unknown := set(options.rows) - set(scorecard.ROWS):
        parser.error(f"unknown row {unknown.pop()}; choose from {rows}")
    if (options.baseline_ranges or options.baseline_env) and not options.baseline:
        parser.error("--baseline-ranges and --baseline-env need --baseline")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return options


def start_holdfast(sandbox, options, program, ranges, variables=()):
    layout = SeparateRoles if options.separate else Holdfast
    environment = dict(variable.split("=", 1) for variable in variables)
    cluster = layout(sandbox, program=program.resolve(), environment=environment)
    if options.config:
        cluster.admin("config", "PATCH", options.config)
    if ranges > 1:
        cluster.split(*(bench_key(index, ranges) for index in range(1, ranges)))

    def is_healthy():
        items = cluster.cli_json("range", "ls")
        return len(items) >= ranges and all(item["state"] == "ok" for item in items)

    wait_for(f"{ranges} healthy ranges", is_healthy)
    return cluster


def start_systems(stack, options):
    """Returns Holdfast's cluster, and the one that it is compared with, by name."""

    def sandbox(name):
        return stack.enter_context(Sandbox(f"compare/{name}"))

    systems = {"holdfast": start_holdfast(sandbox("holdfast"), options, HOLDFAST, options.ranges)}
    if options.baseline:
        ranges = options.baseline_ranges or options.ranges
        systems["baseline"] = start_holdfast(
            sandbox("baseline"), options, options.baseline, ranges, options.baseline_env
        )
    elif not options.alone:
        program = options.etcd or tools.install("etcd-latest") / "etcd"
        systems["etcd"] = Etcd(sandbox("etcd"), *Etcd.BENCHMARK_FLAGS, members=3, program=program)
    return systems


def describe_system(cluster):
    version = command(cluster.program, "--version").splitlines()[0]
    if isinstance(cluster, Etcd):
        return version
    ranges = len(cluster.cli_json("range", "ls"))
    layout = "separate processes" if isinstance(cluster, SeparateRoles) else "three servers"
    return f"{version}, {cluster.program.parent.name} build, {layout}, ranges at the end: {ranges}"


def proc_field(file, name):
    match = re.search(rf"(?m)^{name}\s*:\s*(.*)", Path("/proc", file).read_text())
    return match and match[1]


def describe_host(directory):
    """Describes the machine, and times appends of 4 KiB to the disk that holds `directory`."""
    micros = []
    with open(directory / "sync-probe", "wb", buffering=0) as file:
        for _ in range(200):
            started = time.monotonic()
            file.write(b"Z" * 4096)
            os.fdatasync(file)
            micros.append((time.monotonic() - started) * 1e6)
    return {
        "cores": len(os.sched_getaffinity(0)),
        "cpu_model": proc_field("cpuinfo", "model name"),
        "memory_gib": round(int(proc_field("meminfo", "MemTotal").split()[0]) / 2**20, 1),
        "kernel": os.uname().release,
        "sync_p50_us": round(statistics.median(micros)),
        "sync_p99_us": round(statistics.quantiles(micros, n=100)[98]),
        "in_memory": "tmpfs" in command("stat", "--file-system", "--format=%T", directory),
    }


def usage_when_idle(cluster, client):
    """Waits for background work to end, and returns cumulative counters.

    Deferred work then counts toward the round that caused it, and does not slow the other system.
    """
    cluster.check_processes()
    pids = [process.child.pid for process in cluster.processes]
    for _ in range(MAX_IDLE_INTERVALS):
        before = sum(map(cpu_seconds, pids))
        time.sleep(IDLE_INTERVAL)
        if sum(map(cpu_seconds, pids)) - before < IDLE_CORES * IDLE_INTERVAL:
            break

    # The fourth and the fifth number are idle and iowait.
    ticks = list(map(int, Path("/proc/stat").read_text().split()[1:9]))
    return {
        "time_us": time.monotonic() * 1e6,
        "machine_cpu_us": sum(ticks[:3] + ticks[5:]) / os.sysconf("SC_CLK_TCK") * 1e6,
        "server_cpu_us": sum(map(cpu_seconds, pids)) * 1e6,
        "client_cpu_us": cpu_seconds(client.pid) * 1e6,
        "disk_bytes": sum(int(proc_field(f"{pid}/io", "write_bytes")) for pid in pids),
        "raft_entries": cluster.raft_entries(),
    }


def bench_command(cluster, name, options):
    """Returns the command that sends the requests of a row."""
    # Connecting to the leader saves a hop.
    leader = cluster.leader_url()
    urls = [leader, *(url for url in cluster.urls if options.spread and url != leader)]
    api = "router" if name == "http-put" and not isinstance(cluster, Etcd) else "etcd"

    row = scorecard.ROWS[name]
    clients = options.clients or row.clients
    flags = [f"--{api}={','.join(urls)}", "--timeout=30", "--output=json"]
    flags += [f"--clients={clients}", f"--clients-per-connection={math.ceil(clients / CONNECTIONS)}"]
    flags += [f"--keys={row.keys or options.objects}", f"--value-size={row.value_bytes}"]
    flags += [f"--rate={row.rate}"] if row.rate else []
    return [HOLDFAST, "bench", row.workload, *flags]


def record_profile(cluster, client, options):
    """Samples the whole machine during the measured time, for cpu_breakdown.py."""
    roles = {process.child.pid: process.name.partition("-")[0] for process in cluster.processes}
    options.profile.mkdir(parents=True, exist_ok=True)
    (options.profile / "roles.json").write_text(json.dumps({**roles, client.pid: "load generator"}))

    time.sleep(options.warm_up)
    flags = ["--freq=1999", "--all-cpus", f"--output={options.profile}/perf.data"]
    command("perf", "record", *flags, "--", "sleep", options.seconds, timeout=None)


def measure(cluster, name, options):
    """Runs one round. The costs are per operation, and include the warm-up."""
    argv = [*bench_command(cluster, name, options), "--no-load", "--pause"]
    argv += [f"--seconds={options.seconds}", f"--warm-up={options.warm_up}"]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    client = subprocess.Popen(argv, text=True, env={}, **pipes)
    cluster.sandbox.callback(client.kill)

    # The pauses keep the row's preparation and its data check out of the costs.
    def usage_at_pause():
        line = client.stderr.readline()
        assert line == "paused\n", f"{name} failed: {line}{client.communicate()[1]}"
        usage = usage_when_idle(cluster, client)
        print(file=client.stdin, flush=True)
        return usage

    before = usage_at_pause()
    if options.profile:
        record_profile(cluster, client, options)
    used = {counter: value - before[counter] for counter, value in usage_at_pause().items()}
    output, error = client.communicate()
    assert output, f"{name} failed: {error}"
    report = json.loads(output)

    other_cpu_us = used.pop("machine_cpu_us") - used["server_cpu_us"] - used["client_cpu_us"]
    other_cores = max(other_cpu_us, 0) / used.pop("time_us")
    return {
        "operations_per_second": report["operations_per_second"],
        "p50_ms": report["latency"]["p50_us"] / 1000,
        "p99_ms": report["latency"]["p99_us"] / 1000,
        **{counter: value / max(report["total_operations"], 1) for counter, value in used.items()},
        "other_cores": other_cores,
        "errors": report["errors"],
    }


def run_row(systems, name, options):
    rounds = {system: [] for system in systems}
    for number in range(1, options.rounds + 1):
        for system in systems if number % 2 else reversed(systems):
            result = measure(systems[system], name, options)
            rounds[system].append(result)
            print(
                f"{name:18} {number} {system:8} {result['operations_per_second']:7.0f} ops/s",
                f" p50 {result['p50_ms']:7.2f} ms  other cores {result['other_cores']:.2f}",
                result["errors"] or "",
                file=sys.stderr,
            )
    clients = options.clients or scorecard.ROWS[name].clients
    return {"name": name, "clients": clients, "systems": list(rounds.values())}


def main():
    if sys.argv[1:2] == ["growth"]:
        return growth.main(sys.argv[2:])
    if sys.argv[1:2] == ["isolation"]:
        return isolation.main(sys.argv[2:])
    if sys.argv[1:2] == ["zones"]:
        return cross_zone.main(sys.argv[2:])
    options = parse_arguments()
    init()
    with contextlib.ExitStack() as stack:
        host = describe_host(stack.enter_context(Sandbox("compare")).directory)
        systems = start_systems(stack, options)
        for cluster in systems.values():
            # Without --no-load, the command first writes the objects.
            load = [*bench_command(cluster, "get", options), "--warm-up=0", "--seconds=0.5"]
            command(*load, timeout=LOAD_TIMEOUT)
        rows = [run_row(systems, name, options) for name in scorecard.ROWS if name in options.rows]
        builds = [describe_system(cluster) for cluster in systems.values()]

    print(", ".join(f"{name}: {value}" for name, value in host.items()))
    if host["in_memory"]:
        print("warning: the data was on tmpfs, where fsync is free; set TMPDIR to a disk")
    print(" / ".join(builds), scorecard.render(rows), sep="\n\n")
    if options.json:
        options.json.write_text(json.dumps({"host": host, "systems": builds, "rows": rows}) + "\n")
    if errors := sum(map(scorecard.count_errors, rows)):
        sys.exit(f"{errors} operations or checks failed")


if __name__ == "__main__":
    main()
