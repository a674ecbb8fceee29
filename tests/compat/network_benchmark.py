"""Measures a cluster with default settings in three zones, with a delay between the zones.

Each zone has a store and a placement member. The router and the clients are in the first zone.
"""

import collections
import contextlib
import http.client
import json
import os
import random
import re
import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import zones
from harness import TIMEOUT, Loops, Sandbox, bench_key, describe_report, http_get, log, wait_for
from launcher import SeparateRoles

RANGE_STARTS = [bench_key(index, 6) for index in range(6)]
KEYS = 3000
VALUE = "v" * 128


def add_arguments(parser):
    parser.add_argument("--rtt-ms", type=float, nargs="+", default=[1, 30], help="between zones")
    parser.add_argument("--case-seconds", type=int, default=10, help="length of a workload")
    parser.add_argument("--failovers", type=int, default=3, help="trials per signal")


class ZonedCluster(SeparateRoles):
    """A cluster in which process number N of each role runs in zone N."""

    def __init__(self, sandbox, rtt_ms):
        wrappers = zones.create(sandbox, rtt_ms)
        super().__init__(sandbox, hosts=zones.HOSTS, wrapper=lambda _, number: wrappers[number - 1])

    def bench(self, *arguments):
        return self.cli_json("bench", *arguments, f"--keys={KEYS}", "--warm-up=1")

    def connect(self):
        return contextlib.closing(http.client.HTTPConnection(self.endpoints[0], timeout=TIMEOUT))

    def sequencer_leader(self):
        leader = wait_for("a leader", lambda: self.cli_json("status")["sequencer"]["leader_store"])
        return next(store for store in self.stores if self.describe_store(store)["id"] == leader)

    def spread_leaders(self):
        """Gives each store the same number of leaders, without waiting for the scheduler."""
        ids = [self.describe_store(store)["id"] for store in self.stores]

        def transfer():
            for index, range in enumerate(self.cli_json("range", "ls")):
                if range["leader_store"] != (target := ids[index % len(ids)]):
                    self.cli("range", "transfer-leader", range["id"], f"--to={target}")
            return self.has_no_operators()

        wait_for("the leader transfers", transfer)

    def election_counters(self):
        """Returns the numbers of range elections, ended operators and placement elections."""

        def total(urls, metric):
            text = "".join(http_get(f"{url}/metrics") for url in urls)
            return sum(map(float, re.findall(rf"^{metric}{{.*}} (\S+)$", text, re.MULTILINE)))

        wait_for("the operators to end", self.has_no_operators)
        counters = [
            total(self.store_urls(), "holdfast_raft_elections_total"),
            total(self.admin_urls, "holdfast_placement_operators_total"),
            sum(member.output().count("became placement leader") for member in self.placements),
        ]
        assert all(counters), f"a metric or log message is missing: {counters}"
        return counters


def send(connection, method, path, body):
    """Returns the status of the response."""
    connection.request(method, path, body.encode())
    response = connection.getresponse()
    response.read()
    return response.status


def transactions(cluster, clients, seconds):
    """Writes pairs of new keys in two ranges. Returns a report like that of `holdfast bench`."""
    started = time.monotonic()
    micros, failures = [], []

    def client(_):
        with cluster.connect() as connection:
            while (sent := time.monotonic()) < started + seconds:
                keys = [f"{key}/{random.getrandbits(64)}" for key in random.sample(RANGE_STARTS, 2)]
                body = {"then": [{"put": {"key": key, "value": VALUE}} for key in keys]}
                status = send(connection, "POST", "/v1/txn", json.dumps(body))
                if status == 200:
                    micros.append((time.monotonic() - sent) * 1e6)
                else:
                    failures.append(status)

    with ThreadPoolExecutor(clients) as threads:
        list(threads.map(client, range(clients)))
    errors = dict(collections.Counter(failures))
    assert len(micros) > 1, f"the transactions failed: {errors}"
    percentiles = statistics.quantiles(micros, n=100, method="inclusive")
    return {
        "workload": "cross-range transaction",
        "clients": clients,
        "operations_per_second": len(micros) / (time.monotonic() - started),
        "latency": {"p50_us": percentiles[49], "p99_us": percentiles[98]},
        "errors": errors,
    }


def measure_workloads(cluster, seconds):
    """Yields a description of each problem."""
    before = cluster.election_counters()
    for workload in ["put", "get", "transaction"]:
        for clients in [1, 64]:
            rtts = []
            with Loops() as loops:
                loops.repeat(lambda: rtts.append(zones.measure_rtt_ms()), 0.1)
                if workload == "transaction":
                    report = transactions(cluster, clients, seconds)
                else:
                    flags = [f"--clients={clients}", f"--seconds={seconds}", "--no-load"]
                    report = cluster.bench(workload, *flags)
            log(f"{describe_report(report)}; median RTT {statistics.median(rtts):.1f} ms")
            if report["errors"] or report.get("not_found"):
                yield f"{workload} with {clients} clients had errors or missing keys"
    # The count of elections also covers an idle cluster.
    time.sleep(seconds)
    after = cluster.election_counters()
    ranges, operators, placement = (new - old for new, old in zip(after, before))
    log(f"elections without a fault: {ranges:.0f} in ranges, {placement} in the placement driver")
    log(f"operators in that time, each of which can cause one election: {operators:.0f}")
    if ranges > operators or placement:
        yield "there were spurious elections"


def measure_failover(cluster, fault):
    """Signals the store that leads the sequencer and a third of the ranges, and restores it."""

    def write(key):
        with cluster.connect() as connection:
            return send(connection, "PUT", f"/v1/kv/{key}", VALUE) in (201, 204)

    cluster.spread_leaders()
    # With the warm-up, this exceeds the hibernation delay, so each trial starts in the steady state.
    cluster.bench("put", "--clients=4", "--seconds=5", "--no-load")
    store = cluster.sequencer_leader()
    started = time.monotonic()
    store.child.send_signal(fault)
    os.waitid(os.P_PID, store.child.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    with ThreadPoolExecutor(len(RANGE_STARTS)) as threads:
        list(threads.map(lambda key: wait_for("a write", lambda: write(key)), RANGE_STARTS))
    seconds = time.monotonic() - started
    log(f"{fault.name} to {store.name}: all ranges accepted a write after {seconds:.2f} s")
    if store.is_running():
        store.child.send_signal(signal.SIGCONT)
    else:
        store.start()
    store.wait_for("catching up", lambda: cluster.has_caught_up(store))
    cluster.wait_until_ready()


def run(sandbox, options):
    os.environ["no_proxy"] += "," + ",".join(zones.HOSTS)
    problems = []
    for rtt_ms in options.rtt_ms:
        with Sandbox(f"{sandbox.logs.name}/{rtt_ms:g}ms") as inner:
            cluster = ZonedCluster(inner, rtt_ms)
            cluster.split(*RANGE_STARTS[1:])
            cluster.spread_leaders()
            # Loads the keys.
            cluster.bench("put", "--seconds=1")
            log(f"RTT {rtt_ms:g} ms; {cluster.sequencer_leader().name} leads the sequencer")
            for problem in measure_workloads(cluster, options.case_seconds):
                problems.append(f"RTT {rtt_ms:g} ms: {problem}")
            for fault in [signal.SIGKILL, signal.SIGSTOP] * options.failovers:
                measure_failover(cluster, fault)
    assert not problems, problems
