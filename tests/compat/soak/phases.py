"""The changes that the soak makes to its cluster. Each ends on an event, not after a time."""

import contextlib
import statistics
import threading
import time

from harness import HOLDFAST, NETWORK_ERRORS, CommandFailed, assert_equal, log

from .cluster import FOUNDERS, HOSTS, JOB_TIMEOUT
from .size import GB, MIN_RANGES

POLL_SECONDS = 2
PROGRESS_SECONDS = 60
# The cluster is balanced once each store has this share of the mean.
BALANCED_SHARE = 0.7
# A fault can interrupt `server remove`, which is safe to repeat.
REMOVE_ATTEMPTS = 5
REPLACED = "kv2"
# The disk is kept low for this many times the duration of a fault.
LOW_DISK_FAULTS = 4


class Phases:
    """`current` names the running phase. The reader of the load's reports sets `deleted`."""

    def __init__(self, cluster, size, load, backup, faults, loops):
        self.cluster, self.size, self.load = cluster, size, load
        self.backup, self.faults, self.loops = backup, faults, loops
        self.current, self.deleted = "", threading.Event()

    def run(self, seconds):
        """Runs all phases, spread over at least `seconds`. Later ones make up for a slow one."""
        phases = {
            "backup": self.back_up,
            "grow": self.grow,
            "upgrade": self.upgrade,
            "low disk": self.fill_disk,
            "replace": self.replace_host,
            "delete": self.delete,
            "shrink": self.shrink,
        }
        started = time.monotonic()
        for number, (name, phase) in enumerate(phases.items(), 1):
            self.current = name
            log(f"phase '{name}'")
            phase()
            log(f"phase '{name}': done")
            while time.monotonic() < started + seconds * number / len(phases):
                self.pause()

    def back_up(self):
        self.wait("the full backup", lambda: self.cluster.admin("cluster")["backup"])
        self.wait(f"over {MIN_RANGES} ranges", lambda: self.ranges() > MIN_RANGES)
        log(f"{self.ranges()} ranges")

    def grow(self):
        # A new server joins through kv1, which a fault could kill.
        with self.without_faults():
            while len(self.cluster.members) < len(HOSTS):
                name = self.cluster.add_server().name
                self.cluster.wait_for_server(name)
                self.cluster.members.append(name)
        self.load.send("servers", len(HOSTS))
        self.wait_for_balance()

    def upgrade(self):
        cluster = self.cluster
        for name in cluster.members:
            with self.without_faults():
                log(f"upgrading {name}")
                cluster.restart_with(name, HOLDFAST)
            # The periodic faults could all miss the cluster of both releases.
            if name in cluster.members[1:3]:
                self.faults.inject()
        cluster.program = HOLDFAST

        with self.without_faults():
            assert self.backup.interrupt() == 0, self.backup.output()[-2000:]
            self.backup.argv[0] = str(HOLDFAST)
            self.backup.start()

            self.wait("the new release", lambda: cluster.admin("upgrade")["state"] == "ready")
            log(cluster.cli("upgrade", "finalize").strip())
            release = cluster.cli("--version").split()[1]
            status = self.wait("the cluster version", lambda: cluster.admin("upgrade"))
            assert_equal(status["cluster_version"], release.rpartition(".")[0])

    def fill_disk(self):
        cluster, name = self.cluster, self.cluster.isolated

        def available():
            store = cluster.stores_up().get(name, {})
            return (store.get("capacity") or {}).get("available")

        def rejects_puts():
            # The store frees some space by itself, so fill the disk again until it reports none.
            fill()
            return available() == 0

        def has_recovered():
            # In a small run, all of its replicas together do not free enough.
            return available() or cluster.replica_bytes().get(name, held) < held / 10

        with self.without_faults(), cluster.filler() as fill:
            held = self.wait("its replicas", lambda: cluster.replica_bytes().get(name))
            self.wait(f"{name} to reject puts", rejects_puts)
            log(f"{name} rejects puts")

            # Otherwise, reclamation alone could end the phase within seconds.
            for _ in range(round(LOW_DISK_FAULTS * self.faults.seconds / POLL_SECONDS)):
                fill()
                self.pause()
            self.wait(f"{name} to make room", has_recovered)
        self.wait_for_balance()

    def replace_host(self):
        cluster = self.cluster
        with self.without_faults():
            old = self.wait("its store", lambda: cluster.stores_up().get(REPLACED))["id"]
            with cluster.killed(REPLACED):
                cluster.erase(REPLACED)
                self.wait("its loss to be noticed", lambda: REPLACED not in cluster.stores_up())
            new = self.wait("its new store", lambda: cluster.stores_up().get(REPLACED))["id"]
            assert new != old, f"{REPLACED} has kept its store ID"
            self.wait_for_health()
        self.wait_for_balance()

    def delete(self):
        data, total = self.cluster.disk_bytes()
        assert data > 0, "no SSTs or blob files were found: has the directory layout changed?"
        log(f"{data / GB:.2f} GB of data files, and {total / GB:.2f} GB in all")
        self.load.send("delete", self.size.deletes)
        self.wait("the deletes", self.deleted.is_set)
        log(f"deleted {self.size.deletes} config maps")
        self.wait_for_space()

    def shrink(self):
        cluster = self.cluster
        while len(cluster.members) > FOUNDERS:
            # The faults continue, but must not restart the server that leaves.
            with self.without_faults():
                server = cluster.expect_exit(cluster.members.pop())
            self.load.send("servers", len(cluster.members))

            for _ in range(REMOVE_ATTEMPTS):
                job = cluster.spawn_cli(f"remove-{server.name}", "server", "remove", server.name)
                self.wait(f"the removal of {server.name}", lambda: not job.is_running())
                if job.child.returncode == 0:
                    break
                log(f"the removal of {server.name} failed: {job.output()[-500:]}")
                self.wait_for_health()
            assert job.child.returncode == 0, job.output()[-2000:]
            self.wait(f"{server.name} to exit", lambda: not server.is_running())
            log(f"{server.name} was removed, and exited with {server.child.returncode}")
        self.wait_for_space()

    def ranges(self):
        return self.wait("the status", lambda: self.cluster.admin("cluster"))["counts"]["ranges"]

    @contextlib.contextmanager
    def without_faults(self):
        """Runs the block on a healthy cluster, and delays the faults until it ends."""
        with self.faults.lock:
            self.wait_for_health()
            yield

    def wait_for_health(self):
        def is_healthy():
            status = self.cluster.admin("cluster")
            return status["health"] == "ok", status["reasons"]

        self.wait_with_state("a healthy cluster", is_healthy)

    def wait_for_balance(self):
        def is_balanced():
            sizes = self.cluster.replica_bytes()
            sizes = {name: sizes.get(name, 0) for name in self.cluster.members}
            return min(sizes.values()) > BALANCED_SHARE * statistics.mean(sizes.values()), sizes

        self.wait_with_state("balanced stores", is_balanced)

    def wait_for_space(self):
        limits = self.size.space_limits(len(self.cluster.members))

        def has_returned():
            pairs = list(zip(self.cluster.disk_bytes(), limits))
            data, total = (f"{used / GB:.2f} GB (limit {limit / GB:.2f})" for used, limit in pairs)
            return all(used <= limit for used, limit in pairs), f"data files {data}, all {total}"

        self.wait_with_state("the space to return", has_returned)
        log(f"the space has returned: {has_returned()[1]}")

    def wait(self, description, condition):
        """Polls until `condition` returns a true value, and returns it. Retries after errors."""
        return self.wait_with_state(description, lambda: (condition(), "not yet"))

    def wait_with_state(self, description, condition):
        """Like `wait`, but `condition` also returns a state for the log."""
        started = logged = time.monotonic()
        while True:
            try:
                result, state = condition()
                if result:
                    return result
            except (CommandFailed, *NETWORK_ERRORS) as error:
                state = error

            now = time.monotonic()
            assert now < started + JOB_TIMEOUT, f"timed out waiting for {description}: {state}"
            if now > logged + PROGRESS_SECONDS:
                log(f"waiting for {description}: {state}")
                logged = now
            self.pause()

    def pause(self):
        """Sleeps briefly, and fails if a server, the load, a fault or the backup has failed."""
        time.sleep(POLL_SECONDS)
        self.cluster.check_processes()
        self.loops.raise_failure()
        assert self.backup.is_running(), f"the backup exited:\n{self.backup.output()[-2000:]}"
