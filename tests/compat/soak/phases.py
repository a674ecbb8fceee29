"""The changes that the soak makes to its cluster. Each ends on an event, not after a time."""

import contextlib
import statistics
import threading
import time

from harness import HOLDFAST, NETWORK_ERRORS, CommandFailed, assert_equal, log

from .cluster import DISK_RESERVE_BYTES, FOUNDERS, HOSTS, JOB_TIMEOUT, ZONES, outside_zone
from .size import GB, MIN_RANGES

POLL_SECONDS = 2
PROGRESS_SECONDS = 60
# The cluster is balanced once each store has this share of the mean.
BALANCED_SHARE = 0.7
# A fault can interrupt `server remove`, which is safe to repeat.
REMOVE_ATTEMPTS = 5
REPLACED = "kv2"
LOW_ON_DISK = "kv4"
# A zone stays down, and a disk low, for this many times the duration of a periodic fault.
LONG_FAULT_FACTOR = 4
# The keys that fill the cluster.
BALLAST = "ballast/"
# The cluster counts as full once the load's puts have been rejected for this long.
FULL_SECONDS = 30


class Phases:
    """`current` names the running phase, and `is_full` is true while puts may be rejected.

    The reader of the load's reports sets `deleted` when the deletes have ended, and
    `writes_are_fast` for each sample that shows it. It also maintains `rejected_seconds`: the time
    for which every sample has had a put that was rejected for lack of space.
    """

    def __init__(self, cluster, size, load, backup, faults, loops):
        self.cluster, self.size, self.load = cluster, size, load
        self.backup, self.faults, self.loops = backup, faults, loops
        self.current, self.is_full = "", False
        self.deleted, self.writes_are_fast = threading.Event(), threading.Event()
        self.rejected_seconds = 0

    def run(self, seconds):
        """Runs all phases, spread over at least `seconds`. Later ones make up for a slow one."""
        phases = {
            "backup": self.back_up,
            "upgrade": self.upgrade,
            "grow": self.grow,
            "zone loss": self.lose_zone,
            "low disk": self.fill_disk,
            "replace": self.replace_host,
            "full": self.fill_cluster,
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
            if name in cluster.members[:2]:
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

    def lose_zone(self):
        """Kills the servers of the zone that has the leaders, as a power failure would."""
        cluster = self.cluster
        with self.without_faults():
            leader = cluster.leader()
            zone = ZONES[leader]
            others = outside_zone(zone)
            lost = [name for name in cluster.members if name not in others]
            # A host without power does not reset its peers' connections.
            silence = cluster.network.disconnected(lost, others)
            with self.faults.named(f"lose zone {zone}", leader), contextlib.ExitStack() as stack:
                # The links return first, because a restarted server needs them to become ready.
                stack.enter_context(cluster.killed(*lost))
                stack.enter_context(silence)

                # Unlike `admin`, the CLI finds a server that is up.
                def is_degraded():
                    status = cluster.cli_json("status")
                    up = status["stores"].get("up")
                    return up == len(others) and status["health"] == "degraded", status["reasons"]

                self.wait_with_state("a degraded cluster", is_degraded)
                self.hold_long_fault()
            self.wait_for_health()

    def fill_disk(self):
        cluster, name = self.cluster, LOW_ON_DISK
        # Below three quarters of the reserve, a store may drop what its watchers need.
        free_bytes = DISK_RESERVE_BYTES * 7 // 8

        def rejects_puts():
            # The store frees some space by itself, so fill the disk again until it reports none.
            fill(free_bytes)
            return cluster.available_bytes().get(name) == 0

        def has_recovered():
            # In a small run, all of its replicas together do not free enough.
            has_space = cluster.available_bytes().get(name)
            return has_space or cluster.replica_bytes().get(name, held) < held / 10

        with self.without_faults(), cluster.filler(name) as fill:
            held = self.wait("its replicas", lambda: cluster.replica_bytes().get(name))
            self.wait(f"{name} to reject puts", rejects_puts)
            log(f"{name} rejects puts")

            # Otherwise, reclamation alone could end the phase within seconds.
            self.hold_long_fault(lambda: fill(free_bytes))
            self.wait(f"{name} to make room", has_recovered)
        self.wait_for_balance()

    def fill_cluster(self):
        """Imports keys until puts are rejected. Deleting them must be enough to end the outage."""
        cluster = self.cluster

        def stays_full():
            if not self.rejected_seconds:
                error = cluster.import_until_rejected(BALLAST)
                assert "almost full" in error, error
            return self.rejected_seconds >= FULL_SECONDS, cluster.available_bytes()

        def has_space():
            available = cluster.available_bytes()
            return all(map(available.get, cluster.members)), available

        with self.without_faults(), contextlib.ExitStack() as fillers:
            # Files that stay until the end take most of the space, which keeps the import short.
            self.expect_rejections(True)
            for name in cluster.members:
                fill = fillers.enter_context(cluster.filler(name))
                fill(DISK_RESERVE_BYTES + self.size.last_free_bytes)

            # One rejection ends an import, but the stores can then still reclaim or move data.
            self.wait_with_state("the load's puts to stay rejected", stays_full)
            log(f"the cluster is full; available bytes: {cluster.available_bytes()}")

            started = time.monotonic()
            log(cluster.cli("kv", "delete", f"--prefix={BALLAST}").strip())
            self.wait_with_state("space on all stores", has_space)
            log(f"all stores accept puts {time.monotonic() - started:.0f} s after the delete began")

            self.writes_are_fast.clear()
            self.wait("the load to catch up", self.writes_are_fast.is_set)
            self.expect_rejections(False)
        self.wait_for_health()

    def expect_rejections(self, is_full):
        self.is_full = is_full
        self.load.send("outage", str(is_full).lower())

    def hold_long_fault(self, step=lambda: None):
        for _ in range(round(LONG_FAULT_FACTOR * self.faults.seconds / POLL_SECONDS)):
            step()
            self.pause()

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
