"""Memory limits for processes, with cgroup v1 or v2."""

import re
import tempfile
from pathlib import Path


def current():
    """Returns the directory of this process's memory cgroup."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    paths = dict(line.split(":", 2)[1:] for line in lines)
    if "memory" in paths:
        return Path(f"/sys/fs/cgroup/memory{paths['memory']}")
    return Path(f"/sys/fs/cgroup{paths['']}")


class Cgroup:
    """A new child of `parent` without swap. Its limit includes the page cache.

    `wrapper` is the prefix of a command that runs in it. The sandbox removes the cgroup.
    """

    def __init__(self, sandbox, parent, limit_bytes):
        path = Path(tempfile.mkdtemp(prefix="holdfast-", dir=parent))
        sandbox.callback(path.rmdir)
        if (path / "memory.limit_in_bytes").exists():
            limit, swap, events = "limit_in_bytes", "swappiness", "oom_control"
        else:
            limit, swap, events = "max", "swap.max", "events"
        self.events = path / f"memory.{events}"
        assert self.events.exists(), (
            f"children of {parent} have no memory controller; pass --cgroup with a cgroup that "
            "lists it in cgroup.subtree_control"
        )
        (path / f"memory.{limit}").write_text(str(limit_bytes))
        if (path / f"memory.{swap}").exists():
            (path / f"memory.{swap}").write_text("0")
        self.wrapper = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', path / "cgroup.procs"]

    def oom_kills(self):
        return int(re.search(r"^oom_kill (\d+)", self.events.read_text(), re.MULTILINE)[1])
