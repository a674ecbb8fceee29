"""Drives the load generator in tests/soak. HOLDFAST_SOAK names its binary."""

import json
import os
import subprocess

import tools

PROGRAM = os.environ.get("HOLDFAST_SOAK", tools.TARGET / "release/holdfast-soak")


class Load:
    """`tls` has the paths of the CA, and of the client's certificate and key."""

    def __init__(self, cluster, *flags, urls=None, tls=()):
        argv = [PROGRAM, *(urls or cluster.urls), *flags, *(["--tls", *tls] if tls else [])]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.child = subprocess.Popen(argv, text=True, **pipes)
        cluster.sandbox.callback(self.child.kill)
        self.log = cluster.sandbox.enter_context(open(cluster.sandbox.logs / "load.ndjson", "w"))

    def send(self, *words):
        """Starts a command. tests/soak/src/main.rs lists them."""
        print(*words, file=self.child.stdin, flush=True)

    def stage(self, nodes, seconds):
        """Runs a stage to its end, and returns its report."""
        self.send("stage", nodes, seconds)
        return self.read_until("stage")

    def stop(self):
        """Ends the stage, and starts the checks of the watchers and the writes."""
        self.child.stdin.close()

    def finish(self):
        """Waits for those checks. Returns the key count and the digest of each resource."""
        self.stop()
        return self.read_until("contents")

    def read_until(self, kind):
        while (report := self.read())["kind"] != kind:
            pass
        return report

    def read(self):
        line = self.child.stdout.readline()
        assert line, "the load generator failed; its error is above"
        print(line, end="", file=self.log, flush=True)
        return json.loads(line)
