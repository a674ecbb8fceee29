"""The periodic faults of the soak."""

import contextlib
import threading
import time

from harness import log

FAULTS_PER_RUN = 15
MAX_FAULT_SECONDS = 30


class Faults:
    """Alternates between a kill and a broken link of the leader. `current` names the fault.

    A fault holds `lock` until its server has caught up. So does a phase that takes a server out of
    service, because three replicas tolerate only one failure.
    """

    def __init__(self, cluster, run_seconds):
        self.cluster, self.current, self.count = cluster, "", 0
        self.lock = threading.Lock()
        self.seconds = min(MAX_FAULT_SECONDS, run_seconds / FAULTS_PER_RUN / 3)
        self.pause_seconds = run_seconds / FAULTS_PER_RUN - self.seconds

    def inject(self):
        with self.lock:
            cluster, leader = self.cluster, self.cluster.leader()
            followers = [name for name in cluster.members if name != leader]
            if self.count % 2:
                follower = followers[self.count // 2 % len(followers)]
                name = f"cut {leader}-{follower}"
                fault = cluster.network.disconnected([leader], [follower])
            else:
                # One server is spared, because a restart would hide a leak.
                mortal = [name for name in cluster.members if name != cluster.stable]
                victim = leader if leader in mortal else mortal[self.count // 2 % len(mortal)]
                name = f"kill {victim}"
                fault = cluster.killed(victim)

            with self.named(name, leader), fault:
                time.sleep(self.seconds)
            self.count += 1

    @contextlib.contextmanager
    def named(self, name, leader):
        """Shows a fault in the log and in the samples for the duration of the block."""
        log(f"{name}; {leader} leads")
        self.current = name
        yield
        self.current = ""
        log(f"{name}: over")
