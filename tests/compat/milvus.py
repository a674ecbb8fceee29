"""Milvus keeps its metadata in Holdfast while a server is killed, and then restarts from it.

The test uses Milvus's HTTP API, because the Python client would hide failures by retrying.
Milvus locks one PID file per host, so no other standalone Milvus may be running.
"""

import itertools
import json
import lzma
import os
import random
import urllib.request

import tools
from harness import TIMEOUT, CommandFailed, Loops, assert_equal, free_ports, http_get, log, wait_for
from launcher import Holdfast

ROOT = "milvus"
# These separate the kinds of metadata, so that transactions cross ranges.
SPLIT_KEYS = [
    f"{ROOT}/meta/{name}"
    for name in [
        "channelwatch",
        "datacoord-meta/s",
        "field-index",
        "querycoord",
        "root-coord/database",
        "root-coord/partitions",
        "session",
        "snapshots",
    ]
]
COMPONENTS = ["proxy", "rootCoord", "dataCoord", "queryCoord", "dataNode", "indexNode", "queryNode"]

WRITERS = 3
# The number of collections to fill before the kill, without the server, and after its restart.
COLLECTIONS_PER_PHASE = 4
PARTITIONS = ["first", "second"]
# Milvus builds no index for a segment of fewer than 1,024 rows.
ROWS_PER_PARTITION = 1100
DIMENSIONS = 4
# Values of Milvus's enum `DataType`.
INT64, FLOAT_VECTOR = 5, 101


class RequestFailed(CommandFailed):
    """Milvus returned an error. `wait_for` retries after it."""


def unpack(directory):
    """Unpacks the program and its libraries from the Python package."""
    directory.mkdir(parents=True)
    environment = tools.install("milvus").parent
    for archive in environment.glob("lib/*/site-packages/milvus/data/bin/*.lzma"):
        path = directory / archive.stem
        path.write_bytes(lzma.decompress(archive.read_bytes()))
        path.chmod(0o755)


def pairs(**settings):
    return [{"key": key, "value": value} for key, value in settings.items()]


def vector(collection, row):
    generator = random.Random(f"{collection}/{row}")
    return [generator.randrange(1000) for _ in range(DIMENSIONS)]


def rows_of(partition):
    first = PARTITIONS.index(partition) * ROWS_PER_PARTITION
    return list(range(first, first + ROWS_PER_PARTITION))


class Milvus:
    """A standalone Milvus with a client certificate that is limited to its prefix."""

    def __init__(self, sandbox, cluster):
        directory = sandbox.directory / "milvus"
        unpack(directory / "bin")

        # Milvus reads the key `health` to test its connection.
        cert, key = cluster.client_certificate("milvus", "read-write", [f"{ROOT}/", "health"])
        tls = {"tlsCACert": str(cluster.ca), "tlsCert": str(cert), "tlsKey": str(key)}
        config = {
            "etcd": {
                "endpoints": ",".join(cluster.endpoints),
                "rootPath": ROOT,
                "use": {"embed": False},
                "ssl": {"enabled": True, **tls},
            },
            "common": {"storageType": "local"},
            "localStorage": {"path": str(directory / "data")},
            "mq": {"type": "rocksmq"},
            "rocksmq": {"path": str(directory / "rocksmq")},
            **{name: {"ip": "127.0.0.1", "port": free_ports(1)} for name in COMPONENTS},
        }
        config["proxy"]["internalPort"] = free_ports(1)
        (directory / "configs").mkdir()
        (directory / "configs/milvus.yaml").write_text(json.dumps(config))
        (directory / "configs/glog.conf").write_text("--logtostderr=true\n")

        port = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        environment = {
            **os.environ,
            "DEPLOY_MODE": "STANDALONE",
            "LD_LIBRARY_PATH": str(directory / "bin"),
            "METRICS_PORT": str(port),
        }
        argv = [directory / "bin/milvus", "run", "standalone"]
        self.process = sandbox.spawn("milvus", *argv, cwd=directory, env=environment)
        self.wait_until_ready()

    def wait_until_ready(self):
        self.process.wait_for("health", lambda: http_get(f"{self.url}/healthz") == "OK")
        self.process.wait_for("the API", lambda: self.call("GET", "collections"))

    def call(self, method, path, **body):
        data = json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", data, method=method)
        request.add_header("content-type", "application/json")
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            result = json.load(response)
        status = result.get("status", result)
        if status.get("error_code") or status.get("code"):
            raise RequestFailed(f"{method} {path}: {status.get('reason')}")
        return result


class Writers:
    """Fills collections, and records each step that Milvus acknowledged."""

    def __init__(self, milvus):
        self.milvus = milvus
        self.numbers = itertools.count()
        # The partitions of each collection, and their rows.
        self.acknowledged = {}
        self.indexed = []
        self.errors = []

    def write_collection(self):
        try:
            self.fill(f"c{next(self.numbers)}")
        except RequestFailed as error:
            self.errors.append(str(error))

    def fill(self, name):
        def post(path, **body):
            return self.milvus.call("POST", path, collection_name=name, **body)

        dimensions = pairs(dim=str(DIMENSIONS))
        fields = [
            {"name": "id", "data_type": INT64, "is_primary_key": True},
            {"name": "vector", "data_type": FLOAT_VECTOR, "type_params": dimensions},
        ]
        post("collection", schema={"name": name, "fields": fields})
        partitions = self.acknowledged[name] = {}

        for partition in PARTITIONS:
            post("partition", partition_name=partition)
            partitions[partition] = []
            rows = rows_of(partition)
            vectors = [vector(name, row) for row in rows]
            data = [
                {"field_name": "id", "type": INT64, "field": rows},
                {"field_name": "vector", "type": FLOAT_VECTOR, "field": vectors},
            ]
            post("entities", partition_name=partition, fields_data=data, num_rows=len(rows))
            partitions[partition] = rows

        self.milvus.call("POST", "persist", collection_names=[name])
        create_index(self.milvus, name)
        self.indexed.append(name)

    def wait_for_collections(self, loops):
        goal = len(self.indexed) + COLLECTIONS_PER_PHASE
        wait_for("more collections", lambda: loops.raise_failure() or len(self.indexed) >= goal)


def create_index(milvus, name):
    index = pairs(index_type="IVF_FLAT", metric_type="L2", params='{"nlist":4}')
    milvus.call("POST", "index", collection_name=name, field_name="vector", extra_params=index)


def verify(milvus, writers):
    names = milvus.call("GET", "collections")["collection_names"]
    assert_equal(writers.acknowledged.keys() - names, set())

    # A collection can be loaded only if it has an index.
    for name in writers.acknowledged:
        if name not in writers.indexed:
            create_index(milvus, name)
        milvus.call("POST", "collection/load", collection_name=name)
    for name, partitions in writers.acknowledged.items():
        verify_collection(milvus, name, partitions, name in writers.indexed)
    log(f"verified {len(writers.acknowledged)} collections")


def verify_collection(milvus, name, partitions, is_indexed):
    def call(method, path, **body):
        return milvus.call(method, path, collection_name=name, **body)

    def has_built_index():
        progress = call("GET", "index/progress", field_name="vector")
        return progress.get("indexed_rows") == len(PARTITIONS) * ROWS_PER_PARTITION

    assert_equal(partitions.keys() - call("GET", "partitions")["partition_names"], set())
    if is_indexed:
        milvus.process.wait_for(f"the index of {name}", has_built_index)

    for partition, rows in partitions.items():
        if not rows:
            continue
        query = {"partition_names": [partition], "expr": "id >= 0", "output_fields": ["id"]}
        result = milvus.process.wait_for(f"{name} to load", lambda: call("POST", "query", **query))
        found = result["fields_data"][0]["Field"]["Scalars"]["Data"]["LongData"]["data"]
        assert_equal(sorted(found), rows)

        row = random.choice(rows)
        nearest = pairs(anns_field="vector", topk="1", metric_type="L2", params='{"nprobe":4}')
        search = {"vectors": [vector(name, row)], "search_params": nearest, "dsl_type": 1}
        result = call("POST", "search", **search)
        assert_equal(result["results"]["ids"]["IdField"]["IntId"]["data"], [row])


def run(sandbox, _options):
    cluster = Holdfast(sandbox, tls=True)
    cluster.split(*SPLIT_KEYS)
    milvus = Milvus(sandbox, cluster)
    log("Milvus is ready")

    writers = Writers(milvus)
    with Loops() as loops:
        for _ in range(WRITERS):
            loops.repeat(writers.write_collection, 0)
        writers.wait_for_collections(loops)
        assert_equal(writers.errors, [])

        leader = cluster.kill_leader()
        writers.wait_for_collections(loops)
        leader.start()
        cluster.wait_until_ready()
        writers.wait_for_collections(loops)
    log(f"{len(writers.indexed)} collections filled; errors: {writers.errors or 'none'}")
    verify(milvus, writers)

    # Milvus caches its metadata, so only a restart shows what Holdfast has.
    milvus.process.kill()
    milvus.process.start()
    milvus.wait_until_ready()
    log("Milvus has restarted")
    verify(milvus, writers)

    keys = cluster.cli("kv", "count", f"--prefix={ROOT}/").strip()
    log(f"{keys} keys in {len(cluster.cli_json('range', 'ls'))} ranges")
    cluster.check_processes()
