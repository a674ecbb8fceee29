"""Measures a new server's time to its first write, and the memory of idle servers."""

import statistics
import time
import urllib.request

from harness import HOLDFAST, NETWORK_ERRORS, TIMEOUT, free_ports, http_get, log

MAX_FIRST_WRITE_SECONDS = 2
MAX_IDLE_MIB = 100
STARTS = 5
IDLE_SECONDS = 30


def start(sandbox, name, *flags):
    """Starts a server with default settings. Returns it, its address and its time to a write."""
    port, started = free_ports(52), time.monotonic()
    flags += (f"--name={name}", f"--data-dir={sandbox.directory / name}", f"--base-port={port}")
    server = sandbox.spawn(name, HOLDFAST, "server", *flags)
    put = urllib.request.Request(f"http://127.0.0.1:{port}/v1/kv/{name}", b"value", method="PUT")
    while True:
        try:
            urllib.request.urlopen(put, timeout=TIMEOUT).close()
            return server, f"127.0.0.1:{port}", time.monotonic() - started
        except NETWORK_ERRORS:
            assert server.is_running() and time.monotonic() < started + TIMEOUT, server.output()
            time.sleep(0.01)


def run(sandbox, _options):
    servers, addresses, times = zip(*(start(sandbox, f"new-{it}") for it in range(STARTS)))
    log(f"first write: median {statistics.median(times):.2f} s, maximum {max(times):.2f} s")

    # The first server stays alone, and the second grows to a cluster of three.
    for server in servers[2:]:
        server.kill()
    servers = list(servers[:2])
    for name in ("joined-1", "joined-2"):
        server, address, seconds = start(sandbox, name, f"--join={addresses[1]}")
        log(f"first write through a joining server: {seconds:.2f} s")
        server.wait_for("readiness", lambda: http_get(f"http://{address}/ready"))
        servers.append(server)

    time.sleep(IDLE_SECONDS)
    sizes = [server.memory_mib()[0] for server in servers]
    log(f"RSS after {IDLE_SECONDS} idle seconds: {sizes[0]} MiB alone, {sizes[1:]} MiB as three")
    assert max(times) <= MAX_FIRST_WRITE_SECONDS, "the first write took too long"
    assert max(sizes) < MAX_IDLE_MIB, "an idle server uses too much memory"
