"""Faults that affect the ranges of the running workloads."""

import collections
import random

from harness import log, wait_for


class Faults:
    def __init__(self, cluster, workloads):
        self.cluster = cluster
        self.workloads = workloads
        self.counts = collections.Counter()
        self.rounds = 0

    def round(self):
        """Injects each kind of fault."""
        for workload in self.workloads:
            key = f"{workload.key_prefix}{random.getrandbits(32):08x}"
            self._change("split", lambda: [f"--key={key}"])
        self._change("move", self._random_move)
        self._kill("leader", wait_for("a leader", self._leader_store))
        self._kill("server", self.cluster.processes[self.rounds % len(self.cluster.processes)])
        self._change("merge", lambda: [random.choice(self._ranges()[:-1])["id"]])
        self.rounds += 1

    def _ranges(self):
        """Returns the ranges that start among the keys of a workload."""
        prefixes = tuple(workload.key_prefix for workload in self.workloads)
        ranges = self.cluster.cli_json("range", "ls")
        return [range for range in ranges if range["start"].startswith(prefixes)]

    def _stores(self):
        """Returns the stores' processes by ID."""
        by_name = {process.name: process for process in self.cluster.stores}
        return {item["id"]: by_name[item["name"]] for item in self.cluster.cli_json("store", "ls")}

    def _change(self, operation, choose_arguments):
        def attempt():
            self.cluster.cli("range", operation, *choose_arguments())
            return True

        # The placement driver rejects the change while its own operator runs on the range.
        wait_for(f"a {operation}", attempt)
        self.counts[f"{operation}s"] += 1

    def _random_move(self):
        range = random.choice(self._ranges())
        sources = [replica["store_id"] for replica in range["replicas"]]
        target = min(self._stores(), key=lambda store: store in sources)
        return [range["id"], f"--from={random.choice(sources)}", f"--to={target}"]

    def _leader_store(self):
        """Alternates between the leaders of the sequencer and of a range."""
        if self.rounds % 2 == 0:
            range = self.cluster.cli_json("status")["sequencer"]
        else:
            range = random.choice(self._ranges())
        return self._stores().get(range["leader_store"])

    def _kill(self, role, process):
        """Keeps the process down until every watch has made progress without it."""
        assert process.is_running(), f"{process.name} exited"
        log(f"killing {process.name}")
        process.kill()
        goals = [(workload, len(workload.events) + 20) for workload in self.workloads]
        for workload, goal in goals:
            wait_for(f"{workload.kind} events", lambda: len(workload.events) >= goal)
        process.start()
        self.cluster.wait_until_ready()
        self.counts[f"{role} kills"] += 1
