"""Memory and CPU limits for processes, with cgroup v1 or v2."""

import re
import tempfile
from pathlib import Path


def current(controller="memory"):
    """Returns the directory of this process's cgroup."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    paths = dict(line.split(":", 2)[1:] for line in lines)
    for controllers, path in paths.items():
        if controller in controllers.split(","):
            return Path(f"/sys/fs/cgroup/{controllers}{path}")
    return Path(f"/sys/fs/cgroup{paths['']}")


def create(sandbox, parent, controller):
    """Returns a new child of `parent`, and the prefix of a command that runs in it."""
    path = Path(tempfile.mkdtemp(prefix="holdfast-", dir=parent))
    sandbox.callback(path.rmdir)
    limits = ["max", "limit_in_bytes", "cfs_quota_us"]
    assert any((path / f"{controller}.{limit}").exists() for limit in limits), (
        f"children of {parent} have no {controller} controller; choose a parent cgroup that "
        "lists it in cgroup.subtree_control"
    )
    return path, ["sh", "-c", 'echo $$ >"$0" && exec "$@"', path / "cgroup.procs"]


def limit_cpu(sandbox, parent, cores):
    """Returns the prefix of a command that may use this share of a core."""
    path, wrapper = create(sandbox, parent, "cpu")
    # A throttled process stops until the period ends, so the default of 100 ms is too long.
    period_us = 20_000
    quota_us = round(period_us * cores)
    if (path / "cpu.max").exists():
        (path / "cpu.max").write_text(f"{quota_us} {period_us}")
    else:
        (path / "cpu.cfs_period_us").write_text(str(period_us))
        (path / "cpu.cfs_quota_us").write_text(str(quota_us))
    return wrapper


class Cgroup:
    """A new child of `parent` without swap. Its limit includes the page cache.

    `wrapper` is the prefix of a command that runs in it. The sandbox removes the cgroup.
    """

    def __init__(self, sandbox, parent, limit_bytes):
        path, self.wrapper = create(sandbox, parent, "memory")
        if (path / "memory.limit_in_bytes").exists():
            limit, swap, events = "limit_in_bytes", "swappiness", "oom_control"
        else:
            limit, swap, events = "max", "swap.max", "events"
        self.events = path / f"memory.{events}"
        (path / f"memory.{limit}").write_text(str(limit_bytes))
        if (path / f"memory.{swap}").exists():
            (path / f"memory.{swap}").write_text("0")

    def oom_kills(self):
        return int(re.search(r"^oom_kill (\d+)", self.events.read_text(), re.MULTILINE)[1])
