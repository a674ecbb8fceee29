"""Counts the round trips between zones that a PUT from the leaders' zone takes."""

import os
import statistics
import time

import zones
from harness import log, wait_for
from network_benchmark import RANGE_STARTS, VALUE, ZonedCluster, send

RTT_MS = 30
# Longer than the hibernation delay and than a leader's lease.
IDLE_SECONDS = 8


def leaders_are_local(cluster):
    ranges = [*cluster.cli_json("range", "ls"), cluster.cli_json("status")["sequencer"]]
    local = cluster.describe_store(cluster.stores[0])["id"]
    return all(range["leader_store"] == local for range in ranges)


def put_ms(cluster, key):
    with cluster.connect() as connection:
        connection.connect()
        started = time.monotonic()
        status = send(connection, "PUT", f"/v1/kv/{key}", VALUE)
        assert status in (201, 204), status
        return (time.monotonic() - started) * 1000


def run(sandbox, _options):
    os.environ["no_proxy"] += "," + ",".join(zones.HOSTS)
    cluster = ZonedCluster(sandbox, RTT_MS)
    cluster.cli("config", "set", 'leader_preference=["zone=zone-1"]')
    cluster.split(*RANGE_STARTS[1:])
    wait_for("leaders in the router's zone", lambda: leaders_are_local(cluster))
    rtt_ms = statistics.median(zones.measure_rtt_ms() for _ in range(9))

    # Concurrent writes can also wait for earlier entries, so this result has no target.
    loaded_ms = cluster.bench("put", "--seconds=3", "--no-load")["latency"]["p50_us"] / 1000
    log(f"64 clients: median {loaded_ms:.1f} ms, {loaded_ms / rtt_ms:.1f} round trips")

    samples = {"busy range": [put_ms(cluster, RANGE_STARTS[0]) for _ in range(100)]}
    for _ in range(3):
        time.sleep(IDLE_SECONDS)
        first, *others = (put_ms(cluster, key) for key in RANGE_STARTS)
        samples.setdefault("idle cluster", []).append(first)
        samples.setdefault("idle range", []).extend(others)

    medians = {name: statistics.median(times) for name, times in samples.items()}
    for name, median in medians.items():
        trips, longest = median / rtt_ms, max(samples[name])
        log(f"{name}: median {median:.1f} ms, {trips:.1f} round trips; maximum {longest:.1f} ms")
    assert max(medians.values()) < 1.5 * rtt_ms, "a PUT takes more than one round trip"
