"""Grows, upgrades and shrinks a cluster in three zones, under load, a backup and faults.

"Soak" in docs/internals/testing.md lists the phases and the checks. Writes latency and resource use
to soak.csv, next to the logs.
"""

import contextlib
import csv
import shutil
import subprocess
import sys
from pathlib import Path

import cgroup
import tools
from harness import HOLDFAST, NETWORK_ERRORS, Loops, Sandbox, assert_equal, command, log
from launcher import Holdfast

from .cluster import FOUNDERS, HOSTS, JOB_TIMEOUT, MEMORY_BYTES, URLS, DeployedCluster
from .faults import Faults
from .load import Load
from .phases import Phases
from .size import FULL_GB, GB, Size, largest_gb

MAX_REQUEST_MS = 10_000
SAMPLE_SECONDS = 10
USER = "apiserver"
# The stage has no planned end. It is stopped after the last phase.
STAGE_SECONDS = 7 * 86_400
# A node creates an event every 100 s. Its lease lasts 600 s, or twice that after a leader change.
MAX_EVENTS_PER_NODE = 15
LATENCIES = [("write", "p50"), ("write", "p99"), ("write", "max"), ("event", "p99")]
RESOURCES = ["memory_mib", "disk_mib", "descriptors", "cpu_seconds"]
COLUMNS = ["seconds", "phase", "fault", "ranges", "backup_memory_mib"]
COLUMNS += [f"{operation}_{statistic}_ms" for operation, statistic in LATENCIES]
COLUMNS += [f"{name}_{resource}" for resource in RESOURCES for name in HOSTS]


def add_arguments(parser):
    add = parser.add_argument
    add("--minutes", type=float, default=90, help="minimum duration of the load and the faults")
    add("--data-gb", type=float, help=f"live data; by default {FULL_GB}, or as much as fits")
    add("--nodes", type=int, default=500, help="Kubernetes nodes, which set the request rates")
    add("--old", type=Path, help="the binary of the previous release; by default it is built")
    add("--cgroup", type=Path, default=cgroup.current(), help="the parent cgroup")


class Recorder:
    """Writes a row for each sample of the load, and lists its failed checks in `failures`."""

    def __init__(self, phases, file):
        self.phases, self.seconds, self.failures = phases, 0, []
        self.table = csv.DictWriter(file, COLUMNS, lineterminator="\n")
        self.table.writeheader()

    def read_report(self):
        phases = self.phases
        report = phases.load.read()
        if report["kind"] == "deleted":
            phases.deleted.set()
            return

        self.seconds += SAMPLE_SECONDS
        row = {"seconds": self.seconds, "phase": phases.current, "fault": phases.faults.current}
        failures = find_failures(report, phases.is_full)
        for failure in failures:
            self.failures.append(f"{failure} at {self.seconds} s, in the phase '{phases.current}'")
            log(f"{self.failures[-1]}; errors: {report['errors'] or 'none'}")
        if "write" in report and not find_failures(report):
            phases.writes_are_fast.set()
        rejected_seconds = phases.rejected_seconds + SAMPLE_SECONDS
        phases.rejected_seconds = rejected_seconds if lacked_space(report) else 0

        for operation, statistic in LATENCIES:
            if operation in report:
                row[f"{operation}_{statistic}_ms"] = round(report[operation][statistic], 1)

        # The backup and the admin API are each restarted once.
        with contextlib.suppress(OSError, TypeError):
            row["backup_memory_mib"] = phases.backup.memory_mib()[0]
        with contextlib.suppress(*NETWORK_ERRORS):
            row["ranges"] = phases.cluster.admin("cluster")["counts"]["ranges"]
        self.table.writerow(row | phases.cluster.usage())


def lacked_space(report):
    return any("space exceeded" in error for error in report["errors"])


def find_failures(report, is_full=False):
    """Judges the slowest request of each kind, so that an outage of a single range counts too.

    A full cluster must still serve lists. The load's other requests can wait for a rejected put.
    """
    failures = []
    for operation in ["list"] if is_full else ["list", "write", "delete"]:
        if (slowest := report.get(operation, {}).get("max", 0)) > MAX_REQUEST_MS:
            failures.append(f"a {operation} took {slowest / 1000:.1f} s")

    # The load retries this error, but Kubernetes does not. One low disk must not cause it.
    if not is_full and lacked_space(report):
        failures.append("a write was rejected for lack of space")
    return failures


def soak(cluster, size, minutes, location):
    """Returns the final contents of the cluster, which the backup also has, and the failures."""
    cluster.cli("config", "set", *size.settings())
    log(f"loading {size.gb:g} GB: {size.pods} pods and {size.config_maps} config maps")
    flags = [f"--servers={FOUNDERS}", *size.load_flags()]
    # Only an admin may compact the history.
    tls = cluster.ca, *cluster.client_certificate(USER, "admin")
    load = Load(cluster, *flags, urls=URLS.values(), tls=tls)
    load.send("stage", size.nodes, STAGE_SECONDS)
    load.read_until("started")

    log(f"running {size.nodes} nodes for at least {minutes:g} minutes")
    backup = cluster.spawn_cli("backup", "backup", "create", location, "--follow")
    faults = Faults(cluster, minutes * 60)
    with open(cluster.sandbox.logs / "soak.csv", "w", buffering=1) as file, Loops() as loops:
        phases = Phases(cluster, size, load, backup, faults, loops)
        recorder = Recorder(phases, file)
        loops.repeat(recorder.read_report, 0)
        loops.repeat(faults.inject, faults.pause_seconds)
        phases.run(minutes * 60)

    load.stop()
    report = load.read_until("stage")
    log(f"latencies in ms: {report}")
    recorder.failures += [f"{failure} at worst" for failure in find_failures(report)]
    assert faults.count >= 2, "too few faults occurred: raise --minutes"

    contents = load.finish()
    keys = {prefix: resource["keys"] for prefix, resource in contents["resources"].items()}
    log(f"the watchers and the acknowledged writes equal a scan of {sum(keys.values())} keys")
    events = keys["/registry/events/"]
    assert events <= MAX_EVENTS_PER_NODE * size.nodes, f"leases do not expire: {events} events"
    assert backup.interrupt() == 0, backup.output()[-2000:]

    cluster.check_replicas()
    cluster.check_processes()
    for name, server in cluster.servers.items():
        assert "panicked" not in server.output(), f"{name} panicked"
    log("the replicas agree")
    return contents, recorder.failures


def check_restore(sandbox, parent_cgroup, location, contents):
    """Restores onto one server, which takes a third of the time and the space."""
    limit = cgroup.Cgroup(sandbox, parent_cgroup, MEMORY_BYTES)
    cluster = Holdfast(sandbox, size=1, tls=True, wrapper=lambda role, number: limit.wrapper)
    environment = {**cluster.cli_environment, "TMPDIR": sandbox.directory}
    # Leases can expire between the scan and the end of the backup.
    argv = [HOLDFAST, "backup", "restore", location, f"--to-revision={contents['revision']}"]
    try:
        log(command(*argv, env=environment, timeout=JOB_TIMEOUT).strip())
        # The restore has brought back this user, so it only needs a certificate from the new CA.
        tls = cluster.ca, *cluster.certificate("create-client", USER)
        digest = Load(cluster, "--digest", tls=tls).finish()
        assert_equal(digest["resources"], contents["resources"])
    finally:
        assert not limit.oom_kills(), "the restored server was killed for lack of memory"
    log("the restore equals the scan")


def old_binary(options):
    builder = tools.REPOSITORY / "tests/tests/upgrade/run.py"
    argv = [sys.executable, "-B", builder, "--optimized-old"]
    old = Path(options.old or subprocess.check_output(argv, text=True).splitlines()[-1]).resolve()
    versions = [command(program, "--version").split()[1] for program in (old, HOLDFAST)]
    assert len({it.rpartition(".")[0] for it in versions}) == 2, f"no minor upgrade: {versions}"
    log(f"the upgrade is from {versions[0]} to {versions[1]}")
    return old


def choose_size(directory, options):
    free = shutil.disk_usage(directory).free
    fits = largest_gb(free, options.minutes, options.nodes)
    room = f"the {free / GB:.0f} GB that are free in {directory.parent} suffice for {fits:g} GB"
    gb = options.data_gb or min(FULL_GB, fits)
    assert 0 < gb <= fits, f"not enough disk space: {room} of data"
    if not options.data_gb and gb < FULL_GB:
        log(f"REDUCED SIZE: {room} of data, not {FULL_GB}")
    return Size(gb, options.nodes)


def run(sandbox, options):
    # Build first, because that takes disk space.
    old = old_binary(options)
    size = choose_size(sandbox.directory, options)
    location = sandbox.directory / "backup"

    # Closing this sandbox deletes the cluster, which makes room for the restore.
    with Sandbox(f"{sandbox.logs.name}/run") as inner:
        cluster = DeployedCluster(inner, old, options.cgroup, size.disk_bytes)
        try:
            contents, failures = soak(cluster, size, options.minutes, location)
        finally:
            # A dead server is the likely cause of any other failure.
            cluster.check_processes()

    with Sandbox(f"{sandbox.logs.name}/restore") as inner:
        check_restore(inner, options.cgroup, location, contents)

    # These fail the test last, so that a long run still reports the other checks.
    assert not failures, "\n".join(["requests were too slow or were rejected:", *failures])
    log(f"all checks hold with {size.gb:g} GB")
