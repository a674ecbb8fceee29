"""Runs the load of a large Kubernetes cluster on three servers, with a backup and faults.

Fails unless the watchers, the acknowledged writes and a restore all equal a scan. Writes latency
and resource use to soak.csv, next to the logs.
"""

import contextlib
import csv
import itertools
import time

from harness import HOLDFAST, NETWORK_ERRORS, Loops, Sandbox, assert_equal, command, log

from .cluster import HOSTS, HoldfastCluster
from .load import Load

FAULT_SECONDS = 30
RESTORE_TIMEOUT = 3600
# A node creates an event every 100 s. Its lease lasts 600 s, or twice that after a leader change.
MAX_EVENTS_PER_NODE = 15
LATENCIES = [("write", "p50"), ("write", "p99"), ("write", "max"), ("event", "p99")]
RESOURCES = ["memory_mib", "disk_mib", "descriptors", "cpu_seconds"]
COLUMNS = ["seconds", "fault", "ranges", "backup_memory_mib"]
COLUMNS += [f"{operation}_{statistic}_ms" for operation, statistic in LATENCIES]
COLUMNS += [f"{name}_{resource}" for resource in RESOURCES for name in HOSTS]


def add_arguments(parser):
    parser.add_argument("--minutes", type=int, default=120, help="duration of the soak")
    parser.add_argument("--fault-minutes", type=int, default=10, help="interval between faults")
    parser.add_argument("--nodes", type=int, default=5000)
    parser.add_argument("--pods", type=int, default=150_000, help="objects of 4 KiB")


class Faults:
    """Alternates between a kill and a broken link of the leader. `current` names the fault."""

    def __init__(self, cluster):
        self.cluster, self.current, self.turns = cluster, "", itertools.count()

    def inject(self):
        leader, turn = self.cluster.leader(), next(self.turns)
        follower = [name for name in HOSTS if name != leader][turn // 2 % 2]
        if turn % 2:
            name = f"cut {leader}-{follower}"
            fault = self.cluster.network.disconnected(leader, follower)
        else:
            # One server is never killed, because a restart would hide a leak.
            victim = follower if leader == self.cluster.stable else leader
            name = f"kill {victim}"
            fault = self.cluster.killed(victim)

        log(f"{name}; {leader} leads")
        self.current = name
        with fault:
            time.sleep(FAULT_SECONDS)
        self.current = ""
        log(f"{name}: over")


def soak(cluster, options, location):
    """Returns the final contents of the cluster, which the backup in `location` also has."""
    log(f"creating {options.pods} objects")
    load, faults = Load(cluster, f"--pods={options.pods}"), Faults(cluster)
    reports = load.stage(options.nodes, options.minutes * 60)
    next(reports)

    log(f"running {options.nodes} nodes for {options.minutes} minutes")
    argv = [HOLDFAST, "backup", "create", location, "--follow"]
    backup = cluster.sandbox.spawn("backup", *argv, env=cluster.cli_environment)
    with open(cluster.sandbox.logs / "soak.csv", "w", buffering=1) as file, Loops() as loops:
        loops.repeat(faults.inject, options.fault_minutes * 60 - FAULT_SECONDS)
        table = csv.DictWriter(file, COLUMNS, lineterminator="\n")
        table.writeheader()
        for seconds, report in zip(range(10, options.minutes * 60 + 1, 10), reports):
            loops.raise_failure()
            assert backup.is_running(), backup.output()[-2000:]
            row = {"seconds": seconds, "fault": faults.current, **measure(cluster, report)}
            table.writerow({**row, "backup_memory_mib": backup.memory_mib()[0]})
    log(f"latencies in ms: {next(reports)}")

    contents = load.finish()
    log(f"the watchers and the acknowledged writes equal a scan of {contents['keys']} keys")
    events = contents["keys"] - options.pods - options.nodes
    assert events <= MAX_EVENTS_PER_NODE * options.nodes, f"leases do not expire: {events} events"
    assert backup.interrupt() == 0, backup.output()[-2000:]
    cluster.check_replicas()
    for name, server in cluster.servers.items():
        assert server.is_running() and "panicked" not in server.output(), f"{name} crashed"
    return contents


def measure(cluster, report):
    row = cluster.usage()
    for operation, statistic in LATENCIES:
        if operation in report:
            row[f"{operation}_{statistic}_ms"] = round(report[operation][statistic], 1)
    with contextlib.suppress(*NETWORK_ERRORS):
        row["ranges"] = cluster.admin("cluster")["counts"]["ranges"]
    return row


def run(sandbox, options):
    assert options.fault_minutes <= options.minutes, "no fault would occur: lower --fault-minutes"
    location = sandbox.directory / "backup"
    with Sandbox(f"{sandbox.logs.name}/run") as inner:
        contents = soak(HoldfastCluster(inner), options, location)

    with Sandbox(f"{sandbox.logs.name}/restore") as inner:
        cluster = HoldfastCluster(inner)
        argv = [HOLDFAST, "backup", "restore", location]
        log(command(*argv, env=cluster.cli_environment, timeout=RESTORE_TIMEOUT).strip())
        assert_equal(Load(cluster, "--digest").finish(), contents)
        log("the restore equals the scan")
