"""Compares `holdfast kv import` with a client that sends batches on four connections."""

import concurrent.futures
import contextlib
import csv
import http.client
import json
import random
import statistics
import time

from harness import TIMEOUT, Holdfast, assert_equal, log

BATCH_ROWS = 1000
CONNECTIONS = 4
ROUNDS = 3


def add_arguments(parser):
    parser.add_argument("--rows", type=int, default=300_000, help="number of rows to import")


def encode_batches(rows):
    ops = [{"put": row} for row in rows]
    starts = range(0, len(ops), BATCH_ROWS)
    return [json.dumps({"ops": ops[start : start + BATCH_ROWS]}).encode() for start in starts]


def send_batches(cluster, bodies):
    """The baseline. Its requests are encoded in advance, so that Python does not limit it."""

    def send(first):
        connection = http.client.HTTPConnection(cluster.endpoints[0], timeout=TIMEOUT)
        with contextlib.closing(connection):
            for body in bodies[first::CONNECTIONS]:
                connection.request("POST", "/v1/batch", body)
                connection.getresponse().read()

    with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as threads:
        list(threads.map(send, range(CONNECTIONS)))


def write_files(directory, rows):
    paths = [directory / f"rows.{extension}" for extension in ("csv", "json", "ndjson")]
    with open(paths[0], "w", newline="") as file:
        csv.writer(file).writerows([rows[0].keys(), *(row.values() for row in rows)])
    paths[1].write_text(json.dumps(rows))
    paths[2].write_text("\n".join(map(json.dumps, rows)))
    return paths


def run(sandbox, options):
    rows = [
        {"key": f"row/{number:09}", "value": random.randbytes(50).hex()}
        for number in range(options.rows)
    ]
    cluster, bodies = Holdfast(sandbox, routers=1), encode_batches(rows)
    loaders = {"baseline": lambda: send_batches(cluster, bodies)}
    for path in write_files(sandbox.directory, rows):
        loaders[path.name] = lambda path=path: cluster.cli("kv", "import", path)
    rates = {name: [] for name in loaders}
    for _ in range(ROUNDS):
        for name, load in loaders.items():
            started = time.monotonic()
            load()
            rates[name].append(round(len(rows) / (time.monotonic() - started)))
            assert_equal(int(cluster.cli("kv", "count")), len(rows))
            cluster.recreate()
    log(f"rows per second: {rates}")
    medians = {name: statistics.median(values) for name, values in rates.items()}
    assert min(medians.values()) == medians["baseline"], f"an import is slower: {medians}"
