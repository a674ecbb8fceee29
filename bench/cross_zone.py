"""Compares Holdfast with etcd in three zones, with a delay between them: `just compare zones`.

Each zone is a network namespace with one server of every cluster. There is one etcd cluster, and
one Holdfast cluster for each layout. Clients use the server in their own zone. A row with one
client runs in each zone in turn, and the other rows have clients in all zones at once. Needs root.
"""

import argparse
import asyncio
import contextlib
import json
import math
import os
import resource
import statistics
import sys
import time
from pathlib import Path

import tools
import zones
from harness import HOLDFAST, TIMEOUT, Loops, Sandbox, bench_key, command, init, wait_for
from launcher import Etcd, Holdfast
from scorecard import Row

ROWS = {
    "get-1": Row("get", 1),
    "get-serializable-1": Row("get-serializable", 1),
    "put-1": Row("put", 1, value_bytes=128),
    "watch-1": Row("watch", 1),
    "lock-1": Row("lock", 1),
    "register-1": Row("register", 1, value_bytes=128),
    "transfer-1": Row("transfer", 1, keys=96),
    "create-file-1": Row("create-file", 1, value_bytes=128),
    "delete-prefix-1": Row("delete-prefix", 1, value_bytes=128),
    "put": Row("put", 64, value_bytes=128),
    "lock": Row("lock", 15),
    "lock-contended": Row("lock-contended", 15),
    "register": Row("register", 64, value_bytes=128),
    "transfer": Row("transfer", 64, keys=10_000),
    "transfer-contended": Row("transfer", 12, keys=4),
    "create-file": Row("create-file", 64, value_bytes=128),
    "delete-prefix": Row("delete-prefix", 15, value_bytes=128),
}
# A local read takes a fraction of a millisecond, so its ratio would dominate the mean.
UNSCORED = "get-serializable-1"

LAYOUTS = ["gathered", "spread", "many"]
SPREAD_RANGES = 8

# Longer than the time for which the schedulers wait after an election of the sequencer.
STABLE_SECONDS = 15


def parse_arguments(arguments):
    parser = argparse.ArgumentParser(prog="just compare zones", description=__doc__)
    add = parser.add_argument

    def add_list(flag, known):
        def parse(text):
            names = list(filter(None, text.split(",")))
            if unknown := set(names) - set(known):
                parser.error(f"{flag} has no {unknown.pop()}; choose from {','.join(known)}")
            return [name for name in known if name in names]

        add(flag, type=parse, default=list(known), help=f"some of {','.join(known)}")

    add_list("--layouts", LAYOUTS)
    add_list("--rows", ROWS)
    add("--rtt-ms", type=float, default=10, help="round-trip time between two zones")
    add("--ranges", type=int, default=257, help="number of ranges in the layout `many`")
    add("--objects", type=int, default=3_000, help="number of objects, and of keys for puts")
    add("--rounds", type=int, default=3, help="rounds of each row on each system")
    add("--seconds", type=float, default=2.5, help="measured time of each run")
    add("--warm-up", type=float, default=0.5, help="warm-up of each run, in seconds")
    add("--failovers", type=int, default=0, help="times to kill the leaders' server in `many`")
    add("--servers", type=Path, default=HOLDFAST, help="another binary for Holdfast's servers")
    add("--json", type=Path, help="also write the results of every run to this file")

    other = parser.add_mutually_exclusive_group().add_argument
    other("--etcd", type=Path, help="the etcd binary (default: install it under target/)")
    other("--alone", action="store_true", help="measure only Holdfast")

    options = parser.parse_args(arguments)
    if options.rounds < 1 or not options.layouts:
        parser.error("there must be at least one round and one layout")
    if options.objects < max(options.ranges, 64):
        parser.error("--objects must be at least 64, and at least --ranges")
    if options.failovers and "many" not in options.layouts:
        parser.error("--failovers needs the layout `many`")
    return options


class ZonedHoldfast(Holdfast):
    """Three servers, each with the label of its zone."""

    def _spawn_role(self, role, number, *flags):
        return super()._spawn_role(role, number, *flags, f"--label=zone=zone-{number}")

    def store_ids(self):
        return [self.describe_store(server)["id"] for server in self.processes]

    def leader_url(self):
        """Returns the URL of the server that leads the sequencer."""
        leader = wait_for("a leader", lambda: self.cli_json("status")["sequencer"]["leader_store"])
        return self.urls[self.store_ids().index(leader)]

    def leader_counts(self):
        """Returns the number of leaders in each zone, starting with that of the sequencer."""
        leaders = [range["leader_store"] for range in self.cli_json("range", "ls")]
        counts = dict(zip(self.urls, map(leaders.count, self.store_ids())))
        return [counts[url] for url in urls_from_leader(self)]

    def presplit(self, ranges):
        # A long run would otherwise merge the small ranges.
        self.admin("config", "PATCH", {"schedulers": {"merge": False}})
        self.split(*(bench_key(index, ranges) for index in range(1, ranges)))
        wait_for("healthy ranges", lambda: self.cli_json("status")["ranges"].get("ok") == ranges)

    def spread_leaders(self):
        """Assigns the ranges to the zones in turn, and keeps the schedulers from changing that."""
        off = dict.fromkeys(["balance_leaders", "hot", "split_by_load"], False)
        self.admin("config", "PATCH", {"schedulers": off})
        ids = self.store_ids()

        def transfer():
            ranges = enumerate(self.cli_json("range", "ls"))
            moves = [(it, to) for i, it in ranges if it["leader_store"] != (to := ids[i % 3])]
            for range, to in moves:
                self.cli("range", "transfer-leader", range["id"], f"--to={to}")
            return not moves

        wait_for("the leader transfers", transfer)

    def settle(self, ranges):
        """Writes to every range until the schedulers have stopped moving leaders."""
        flags = [f"--keys={ranges}", f"--rate={ranges}", "--clients=32", "--seconds=3"]
        counts, since = None, None

        def is_stable():
            nonlocal counts, since
            self.cli("bench", "mixed:0", *flags, "--warm-up=0", "--no-load")
            if counts != (counts := self.leader_counts()):
                since = time.monotonic()
            return time.monotonic() >= since + STABLE_SECONDS

        wait_for("stable leaders", is_stable)


def urls_from_leader(cluster):
    first = cluster.urls.index(cluster.leader_url())
    return cluster.urls[first:] + cluster.urls[:first]


def start_systems(stack, wrappers, options):
    """Returns the cluster of each layout, and then that of etcd, by name."""
    network = {"hosts": zones.HOSTS, "wrapper": lambda _, number: wrappers[number - 1]}

    def sandbox(name):
        return stack.enter_context(Sandbox(f"compare/zones/{name}"))

    systems = {}
    for name in options.layouts:
        systems[name] = ZonedHoldfast(sandbox(name), program=options.servers.resolve(), **network)
    if not options.alone:
        network.update(members=3, program=options.etcd)
        systems["etcd"] = Etcd(sandbox("etcd"), *Etcd.BENCHMARK_FLAGS, **network)

    for name, cluster in systems.items():
        if name in ("spread", "many"):
            cluster.presplit(SPREAD_RANGES if name == "spread" else options.ranges)
        # Without --no-load, the command first writes the objects.
        bench(ROWS["get-1"], [cluster.leader_url()], options, "--warm-up=0", "--seconds=0.1")
        if name == "spread":
            cluster.spread_leaders()
        elif name == "many":
            cluster.settle(options.ranges)
    if "gathered" in systems:
        wait_for("gathered leaders", lambda: is_gathered(systems["gathered"]))
    return systems


def is_gathered(cluster):
    # Only written ranges gather.
    cluster.cli("kv", "put", "gathered", "")
    return not any(cluster.leader_counts()[1:])


def bench(row, urls, options, *flags):
    """Runs a row with an equal share of its clients on each of `urls`, and returns the report."""
    argv = [HOLDFAST, "bench", row.workload, f"--etcd={','.join(urls)}", f"--clients={row.clients}"]
    argv += [f"--clients-per-connection={math.ceil(row.clients / len(urls))}"]
    argv += [f"--keys={row.keys or options.objects}", f"--value-size={row.value_bytes}"]
    return json.loads(command(*argv, "--timeout=30", "--output=json", *flags, env={}))


def measure(cluster, row, options):
    """Runs one round. With one client, it has a run for each zone, starting at the leader's."""
    cluster.check_processes()
    urls = urls_from_leader(cluster)
    flags = ["--no-load", f"--seconds={options.seconds}", f"--warm-up={options.warm_up}"]
    runs = []
    for targets in [[url] for url in urls] if row.clients == 1 else [urls]:
        report = bench(row, targets, options, *flags)
        run = {name: report[name] for name in ("operations_per_second", "errors")}
        for name in "mean", "p50", "p99":
            run[f"{name}_ms"] = report["latency"][f"{name}_us"] / 1e3
        runs.append(run)
    return runs


def run_row(systems, name, options):
    """Returns the rounds of each system. Their order alternates, so that drift favors none."""
    rounds = {system: [] for system in systems}
    for number in range(1, options.rounds + 1):
        for system in systems if number % 2 else reversed(systems):
            rounds[system].append(measure(systems[system], ROWS[name], options))
            cell = describe(rounds[system][-1:])
            print(f"{name:18} {number} {system:8} {cell}", file=sys.stderr)
    return rounds


def errors(rounds):
    return [error for runs in rounds for run in runs for error in run["errors"]]


def medians(rounds, field):
    """Returns the median over the rounds, for each run of a round."""
    return [statistics.median(run[field] for run in runs) for runs in zip(*rounds)]


def speed(rounds):
    """Returns operations per second, or None after a failure. Every zone has the same weight."""
    if errors(rounds) or not all(run["operations_per_second"] for runs in rounds for run in runs):
        return None
    # With spread leaders, latency has a peak for each number of round trips, and a median would
    # jump between them.
    if len(latencies := medians(rounds, "mean_ms")) > 1:
        return 1000 / statistics.mean(latencies)
    return medians(rounds, "operations_per_second")[0]


def describe(rounds):
    if not speed(rounds):
        return f"failed: {'; '.join(errors(rounds)) or 'no operations'}"
    if len(latencies := medians(rounds, "mean_ms")) > 1:
        each = ", ".join(f"{latency:.1f}" for latency in latencies)
        return f"{statistics.mean(latencies):.1f} ms ({each})"
    return f"{speed(rounds):.0f}/s, p99 {medians(rounds, 'p99_ms')[0]:.0f} ms"


def render(rows, systems):
    """Returns a Markdown table. A cell of Holdfast starts with its speed relative to etcd."""
    table = [["Row", "Clients", *systems], ["---"] * (2 + len(systems))]
    scores = {system: [] for system in systems}
    for name, row in rows.items():
        table.append([name, str(ROWS[name].clients)])
        for system, rounds in row.items():
            speeds = speed(rounds), system != "etcd" and "etcd" in row and speed(row["etcd"])
            ratio = speeds[0] / speeds[1] if all(speeds) else None
            table[-1].append((f"**{ratio:.2f}**: " if ratio else "") + describe(rounds))
            scores[system] += [ratio] if name != UNSCORED else []

    def mean(ratios):
        return f"**{statistics.geometric_mean(ratios):.2f}**" if ratios and all(ratios) else "–"

    table.append([f"Geometric mean, without {UNSCORED}", "", *map(mean, scores.values())])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in table)


async def write_after_kill(server, endpoint, keys):
    """Kills `server`, puts all keys at once, and returns the seconds until each put succeeded."""
    connections = [await asyncio.open_connection(*endpoint.split(":")) for _ in keys]
    killed = time.monotonic()
    server.kill()

    async def put(key, reader, writer):
        with contextlib.closing(writer):
            while True:
                request = f"PUT /v1/kv/{key} HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nv"
                writer.write(request.encode())
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                if head.split()[1] in (b"201", b"204"):
                    return time.monotonic() - killed
                await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))

    puts = (put(key, *connection) for key, connection in zip(keys, connections))
    return await asyncio.wait_for(asyncio.gather(*puts), TIMEOUT)


def measure_failover(cluster, ranges):
    """Kills the server that leads the sequencer, and restarts it once every range is writable."""
    leaders = cluster.leader_counts()[0]
    index = cluster.urls.index(cluster.leader_url())
    server = cluster.processes[index]
    keys = [bench_key(number, ranges) for number in range(ranges)]
    seconds = asyncio.run(write_after_kill(server, cluster.endpoints[index - 1], keys))
    print(
        f"killed {leaders} leaders: {sum(it <= 2 for it in seconds)} of {ranges} ranges accepted a"
        f" write within 2 s, half after {statistics.median(seconds):.2f} s,"
        f" and all after {max(seconds):.2f} s"
    )
    server.start()
    cluster.wait_until_ready()
    return {"leaders": leaders, "seconds": sorted(seconds)}


def describe_layouts(systems):
    layouts = (name for name in systems if name != "etcd")
    return "; ".join(f"{name} {systems[name].leader_counts()}" for name in layouts)


def main(arguments):
    options = parse_arguments(arguments)
    init()
    os.environ["no_proxy"] += "," + ",".join(zones.HOSTS)
    # A failover has one connection for each range.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    # The namespaces cannot reach a package mirror.
    if not options.alone:
        options.etcd = options.etcd or tools.install("etcd-latest") / "etcd"

    with contextlib.ExitStack() as stack:
        sandbox = stack.enter_context(Sandbox("compare/zones"))
        wrappers = zones.create(sandbox, options.rtt_ms)
        measure_rtt_ms = zones.enter_clients(sandbox, wrappers)
        systems = start_systems(stack, wrappers, options)
        print(f"leaders by zone, the sequencer's first: {describe_layouts(systems)}")

        rtts = [measure_rtt_ms()]
        with Loops() as loops:
            loops.repeat(lambda: rtts.append(measure_rtt_ms()), 0.2)
            rows = {name: run_row(systems, name, options) for name in options.rows}
        print(f"leaders at the end: {describe_layouts(systems)}")
        print(f"RTT: median {statistics.median(rtts):.1f} ms, maximum {max(rtts):.1f} ms")
        if rows:
            print("\nLatencies are means: of all zones, and of each, starting with the leader's.\n")
            print(render(rows, list(systems)), end="\n\n", flush=True)

        failovers = []
        for _ in range(options.failovers):
            systems["many"].settle(options.ranges)
            failovers.append(measure_failover(systems["many"], options.ranges))

    if options.json:
        results = {"rtt_ms": statistics.median(rtts), "rows": rows, "failovers": failovers}
        options.json.write_text(json.dumps(results) + "\n")
    if not all(speed(rounds) for row in rows.values() for rounds in row.values()):
        sys.exit("a row failed")
