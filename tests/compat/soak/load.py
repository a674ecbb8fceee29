"""Drives the load generator in tests/soak. HOLDFAST_SOAK names its binary."""

import json
import os
import subprocess

import tools

PROGRAM = os.environ.get("HOLDFAST_SOAK", tools.TARGET / "release/holdfast-soak")


class Load:
    def __init__(self, cluster, *flags):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.child = subprocess.Popen([PROGRAM, *flags, *cluster.urls], text=True, **pipes)
        cluster.sandbox.callback(self.child.kill)
        self.log = cluster.sandbox.enter_context(open(cluster.sandbox.logs / "load.ndjson", "w"))

    def stage(self, nodes, seconds):
        """Yields a `started` report, a `sample` every ten seconds, and that of the `stage`."""
        print(nodes, seconds, file=self.child.stdin, flush=True)
        while (report := self._read())["kind"] != "stage":
            yield report
        yield report

    def finish(self):
        """Checks the watchers and the writes. Returns the number and the digest of the keys."""
        self.child.stdin.close()
        return self._read()

    def _read(self):
        line = self.child.stdout.readline()
        assert line, "the load generator failed; its error is above"
        print(line, end="", file=self.log, flush=True)
        return json.loads(line)
