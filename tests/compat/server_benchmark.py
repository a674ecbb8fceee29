"""Measures the memory of idle servers with default settings."""

import time

from harness import Sandbox, log
from launcher import Holdfast

MAX_IDLE_MIB = 100
IDLE_SECONDS = 30


def run(sandbox, _options):
    with Sandbox(f"{sandbox.logs.name}/alone") as inner:
        servers = Holdfast(inner, size=1).processes + Holdfast(sandbox).processes
        time.sleep(IDLE_SECONDS)
        sizes = [server.memory_mib()[0] for server in servers]
    log(f"RSS after {IDLE_SECONDS} idle seconds: {sizes[0]} MiB alone, {sizes[1:]} MiB as three")
    assert max(sizes) < MAX_IDLE_MIB, "an idle server uses too much memory"
