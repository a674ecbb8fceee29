"""Stores more Kubernetes objects than etcd can hold, and reports latencies and memory use."""

import base64
import collections
import concurrent.futures
import contextlib
import hashlib
import random
import shutil
import time

from apiserver import ApiError, ApiServer, name_of
from harness import assert_equal, log, wait_for
from launcher import Holdfast

# The test uses ConfigMaps, because the API server's own informers keep all Secrets in memory.
PATH = "/api/v1/namespaces/default/configmaps"

# The API server still reads whole objects from storage, but returns only their metadata.
METADATA = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
METADATA_LIST = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"

WRITERS = 8
SAMPLES = 200

# The API server counts each resource every 60 to 132 seconds.
COUNT_TIMEOUT = 300


def add_arguments(parser):
    parser.add_argument("--gib", type=float, default=9, help="total size of the objects")
    parser.add_argument("--object-kib", type=int, default=128, help="size of one object")
    parser.add_argument("--page-size", type=int, default=500, help="objects per page of a list")


def field(number, content):
    """Encodes a length-delimited protobuf field."""
    header, length = [number << 3 | 2], len(content)
    while length > 0x7F:
        header.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*header, length]) + content


def config_map(name, data):
    """Encodes a ConfigMap as protobuf, which the API server decodes much faster than JSON."""
    type_meta = field(1, b"v1") + field(2, b"ConfigMap")
    metadata = field(1, name.encode())
    binary_data = field(1, b"data") + field(2, data)
    return b"k8s\0" + field(1, type_meta) + field(2, field(1, metadata) + field(3, binary_data))


class DataSet:
    def __init__(self, api, object_bytes):
        self.api = api
        self.object_bytes = object_bytes
        self.latencies = collections.defaultdict(list)
        self.failed_creates = 0

    @contextlib.contextmanager
    def timed(self, operation):
        started = time.monotonic()
        yield
        self.latencies[operation].append(time.monotonic() - started)

    def payload(self, seed):
        """Returns incompressible data."""
        return random.Random(seed).randbytes(self.object_bytes)

    def create(self, name, operation="create (load)"):
        item = config_map(name, self.payload(name))

        def attempt():
            try:
                return self.api.request("POST", PATH, item, accept=METADATA)
            except ApiError as error:
                # A conflict means that an earlier attempt succeeded.
                if error.code == 409:
                    return True
                self.failed_creates += 1
                log(f"create failed: {str(error).strip():.200}")
                raise

        with self.timed(operation):
            wait_for(f"the creation of {name}", attempt)

    def load(self, names):
        with concurrent.futures.ThreadPoolExecutor(WRITERS) as threads:
            for done, _ in enumerate(threads.map(self.create, names), 1):
                if done % (len(names) // 20 + 1) == 0:
                    log(f"created {done} of {len(names)} objects")

    def read_and_write(self, name):
        with self.timed("get"):
            item = self.api.get(f"{PATH}/{name}")
        assert_equal(base64.b64decode(item["binaryData"]["data"]), self.payload(name))
        item = config_map(name, self.payload(f"updated {name}"))
        with self.timed("update"):
            self.api.request("PUT", f"{PATH}/{name}", item, accept=METADATA)
        with self.timed("delete"):
            self.api.request("DELETE", f"{PATH}/{name}")
        self.create(name, "create")

    def check_list(self, names, page_size):
        pages = self.api.pages(PATH, limit=page_size, accept=METADATA_LIST)
        listed = []
        while len(listed) < len(names):
            with self.timed("list page"):
                page = next(pages)
            listed += map(name_of, page["items"])
            assert_equal(page["metadata"].get("remainingItemCount", 0), len(names) - len(listed))
        assert_equal(listed, sorted(names))

    def report(self):
        print_row("operation", "count", "p50 ms", "p99 ms", "max ms")
        for operation, seconds in self.latencies.items():
            ms = sorted(round(value * 1000) for value in seconds)
            print_row(operation, len(ms), ms[len(ms) // 2], ms[len(ms) * 99 // 100], ms[-1])
        print(f"{self.failed_creates} creates failed and were retried\n")


def check_periodic_count(api, count):
    """Waits until the API server has counted all objects, and checks that no count has failed."""

    def is_counted():
        # The API server also has ConfigMaps of its own.
        return api.counter("apiserver_storage_objects", 'resource="configmaps"') >= count

    wait_for("the periodic count", is_counted, timeout=COUNT_TIMEOUT)
    operations = 'operation="(?:listWithCount|listOnlyKeys)"'
    assert api.counter("etcd_requests_total", operations) > 0, "no count was recorded"
    assert_equal(api.counter("etcd_request_errors_total", operations), 0)
    log("the periodic count succeeded")


def print_row(label, *cells):
    print(f"{label:16}" + "".join(f"{cell:>10}" for cell in cells), flush=True)


def report_processes(cluster, api):
    replicas = {store["name"]: [store["ranges"]] for store in cluster.cli_json("store", "ls")}
    print_row("process", "RSS MiB", "peak MiB", "CPU s", "replicas")
    for process in [*cluster.processes, api.process]:
        assert process.is_running(), f"{process.name} exited"
        usage = [*process.memory_mib(), process.cpu_seconds()]
        print_row(process.name, *usage, *replicas.get(process.name, []))
    sizes = [range["size_bytes"] for range in cluster.cli_json("range", "ls")]
    print(f"{len(sizes)} ranges hold {sum(sizes) / 2**30:.2f} GiB before replication")


def run(sandbox, options):
    total_bytes, object_bytes = int(options.gib * 2**30), options.object_kib * 1024
    # Three replicas, and space for Raft logs and compactions.
    needed, free = 4 * total_bytes, shutil.disk_usage(sandbox.directory).free
    assert free > needed, f"{needed >> 30} GiB needed, {free >> 30} free; set --gib or TMPDIR"

    cluster = Holdfast(sandbox, size=5, tls=True)
    # Holdfast has its defaults. A list must finish before the API server compacts its revision.
    flags = ["--watch-cache-sizes=configmaps#0", "--etcd-compaction-interval=30m"]
    api = ApiServer(sandbox, cluster, *flags)
    data = DataSet(api, object_bytes)
    count = total_bytes // object_bytes
    names = [hashlib.sha256(b"%d" % number).hexdigest()[:16] for number in range(count)]
    try:
        with data.timed("whole load"):
            data.load(names)
        for name in random.sample(names, min(SAMPLES, count // 10)):
            data.read_and_write(name)
        check_periodic_count(api, count)
        with data.timed("whole list"):
            data.check_list(names, options.page_size)
    finally:
        data.report()
        report_processes(cluster, api)
