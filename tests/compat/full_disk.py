"""Fills small file systems until puts are rejected, deletes the data, and waits for recovery.

Each round draws its setup from a seed: the number of servers, the sizes of keys and values, the
reserve, the way of deleting, and whether a backup runs. No server may exit, no acknowledged write
may be lost, and the cluster must become healthy without an operator. One more round always removes
replicas from a full store. Needs root, loop devices and the Debian packages e2fsprogs and xfsprogs.
"""

import concurrent.futures
import dataclasses
import itertools
import os
import random
import shutil
import time

import grpc
from aetcd import rpc
from backup import wait_until_backed_up
from harness import Loops, Sandbox, assert_equal, command, log, wait_for
from launcher import Holdfast

MIB = 1 << 20
DISK_BYTES = 1024 * MIB

# Space that a store needs beside its data, mostly for WAL files.
OVERHEAD_BYTES = 330 * MIB

# Small records fill only a part of the disk, or a round would take hours.
MAX_RECORDS = 1_500_000

# Bound on the time to fill a disk, to delete its data, and to recover, in seconds.
TIMEOUT = 900

# Puts that are rejected for this long end the load, in seconds. Reclamation is done by then.
REJECTION_SECONDS = 20

# The first byte of each key of the load selects one of these prefixes.
PREFIXES = [b"a", b"b", b"c", b"d"]


@dataclasses.dataclass
class Setup:
    servers: int
    key_bytes: int
    value_bytes: int
    file_system: str
    # True for a reserve of 2 %, with memtables in the same proportion to it as on a large disk.
    small_reserve: bool
    backup: bool
    # "range" sends one DeleteRange, "cli" runs `kv delete`, and "scattered" deletes in random
    # order.
    delete: str
    # The number of prefixes that are deleted.
    deleted_prefixes: int
    # True if the last server has less space than the others.
    uneven: bool

    @classmethod
    def draw(cls, rng):
        def size(largest):
            return round(10 * (largest / 10) ** rng.random())

        return cls(
            servers=rng.choice([1, 3]),
            key_bytes=size(4096),
            value_bytes=size(65536),
            file_system=rng.choice(["tmpfs", "ext4", "xfs"]),
            small_reserve=rng.random() < 0.75,
            backup=rng.random() < 0.5,
            delete=rng.choice(["range", "range", "cli", "scattered"]),
            deleted_prefixes=rng.choice([3, 4]),
            uneven=rng.random() < 0.5,
        )


def add_arguments(parser):
    parser.add_argument("--rounds", type=int, default=8, help="rounds of `full_disk`")
    parser.add_argument("--first-seed", type=int, help="seed of the first round; default: random")
    parser.add_argument(
        "--fix", action="append", default=[], metavar="FIELD=VALUE", help="fix a part of each setup"
    )


def run(_sandbox, options):
    if options.first_seed is None:
        with Sandbox("full_disk/removal") as sandbox:
            remove_replicas_from_full_store(sandbox)

    first = random.randrange(1 << 30) if options.first_seed is None else options.first_seed
    for seed in range(first, first + options.rounds):
        setup = Setup.draw(random.Random(seed))
        for name, value in (it.split("=") for it in options.fix):
            is_text = isinstance(getattr(setup, name), str)
            setattr(setup, name, value if is_text else int(value))
        log(f"seed {seed}: {setup}")
        with Sandbox(f"full_disk/{seed}") as sandbox:
            run_round(sandbox, setup)


def mount_disk(sandbox, setup, number, size=DISK_BYTES):
    """Mounts the disk of a server, and returns its directory."""
    directory = sandbox.directory / f"disk{number}"
    directory.mkdir()
    if setup.file_system == "tmpfs":
        command("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", directory)
    else:
        image = sandbox.directory / f"disk{number}.img"
        command("truncate", "-s", size, image)
        # The servers run as root, and could use the blocks that ext4 otherwise reserves for it.
        flags = ["-m", "0"] if setup.file_system == "ext4" else []
        command(f"mkfs.{setup.file_system}", "-q", *flags, image)
        command("mount", "-o", "loop", image, directory)
    sandbox.callback(command, "umount", "--lazy", directory)

    # Another file takes the space that the round does not use.
    free = shutil.disk_usage(directory).free
    room = min(free - OVERHEAD_BYTES, MAX_RECORDS * (setup.key_bytes + setup.value_bytes + 20))
    if setup.uneven and number == 3:
        room = room * 2 // 3
    if (excess := free - OVERHEAD_BYTES - room) > 0:
        command("fallocate", "-l", excess, directory / "other")

    (directory / "data").mkdir()
    (sandbox.directory / f"kv{number}").symlink_to(directory / "data")
    return directory


class Records:
    """The records of the load, which are a function of their numbers and do not compress."""

    def __init__(self, setup):
        self.setup = setup
        self.noise = os.urandom(4 * MIB)
        self.text = self.noise.hex().encode()
        self.per_batch = max(1, min(1000, MIB // 2 // (setup.key_bytes + setup.value_bytes)))

    def key(self, batch, index):
        number = batch * self.per_batch + index
        start, rest = number * 7919 % (7 * MIB), self.setup.key_bytes - 10
        return self.prefix(batch) + b"%09d" % number + self.text[start : start + rest]

    def value(self, batch, index):
        start = (batch * self.per_batch + index) * 104729 % (3 * MIB)
        return self.noise[start : start + self.setup.value_bytes]

    @staticmethod
    def prefix(batch):
        return PREFIXES[batch % len(PREFIXES)]


class Client:
    """A client of the etcd API that moves to the next server after an error."""

    def __init__(self, cluster):
        options = [("grpc.max_receive_message_length", -1)]
        self.cluster = cluster
        channels = [grpc.insecure_channel(it, options) for it in cluster.endpoints]
        self.stubs = itertools.cycle([rpc.KVStub(channel) for channel in channels])

    def call(self, method, request, full_timeout=TIMEOUT):
        """Returns the response, or None if the disks stay full for `full_timeout` seconds."""
        started = time.monotonic()
        while True:
            try:
                return getattr(next(self.stubs), method)(request, timeout=60)
            except grpc.RpcError as error:
                self.cluster.check_processes()
                waited = time.monotonic() - started
                if "space exceeded" in error.details() and waited > full_timeout:
                    return None
                assert waited < TIMEOUT, f"{method} keeps failing: {error.details()}"
                time.sleep(0.2)

    def count(self, prefix):
        return self.call("Range", rpc.RangeRequest(**span(prefix), count_only=True)).count


def span(prefix):
    return {"key": prefix, "range_end": bytes([prefix[0] + 1])}


def fill(client, records, batches):
    """Writes an iterator of batches until puts are rejected. Returns the acknowledged ones."""
    acknowledged = []

    def write():
        for batch in batches:
            request = rpc.TxnRequest()
            for index in range(records.per_batch):
                put = request.success.add().request_put
                put.key, put.value = records.key(batch, index), records.value(batch, index)
            if client.call("Txn", request, REJECTION_SECONDS) is None:
                return
            acknowledged.append(batch)

    with concurrent.futures.ThreadPoolExecutor() as threads:
        for writer in [threads.submit(write) for _ in range(3)]:
            writer.result()
    return acknowledged


def delete(cluster, client, records, batches, prefixes):
    if records.setup.delete == "scattered":
        doomed = [batch for batch in batches if records.prefix(batch) in prefixes]
        keys = list(itertools.product(doomed, range(records.per_batch)))
        random.shuffle(keys)
        for start in range(0, len(keys), 128):
            request = rpc.TxnRequest()
            for batch, index in keys[start : start + 128]:
                request.success.add().request_delete_range.key = records.key(batch, index)
            assert client.call("Txn", request, 0), "a delete was rejected"

    # This also deletes the batches whose outcome is unknown.
    for prefix in prefixes:
        if records.setup.delete == "cli":
            argv = [cluster.program, "kv", "delete", f"--prefix={prefix.decode()}", "--timeout=60s"]
            command(*argv, env=cluster.cli_environment, timeout=TIMEOUT)
        else:
            request = rpc.DeleteRangeRequest(**span(prefix))
            assert client.call("DeleteRange", request, 0), "a delete was rejected"
        assert_equal(client.count(prefix), 0)


def check_batches(client, records, batches):
    for batch in batches:
        keys = [records.key(batch, index) for index in range(records.per_batch)]
        request = rpc.RangeRequest(key=keys[0], range_end=keys[-1] + b"\0")
        found = [(it.key, it.value) for it in client.call("Range", request).kvs]
        assert_equal(found, [(key, records.value(batch, n)) for n, key in enumerate(keys)])


def start_cluster(sandbox, setup):
    settings = {"MEMORY_BYTES": 1024 * MIB}
    if setup.small_reserve:
        settings.update(DISK_RESERVE_BYTES=DISK_BYTES // 50, MEMTABLE_BYTES=2 * MIB)
    environment = {f"HOLDFAST_SERVER_{name}": str(value) for name, value in settings.items()}
    return Holdfast(sandbox, setup.servers, environment=environment)


def remove_replicas_from_full_store(sandbox):
    """The tombstones of two replicas with long keys need far more space than the store has left."""
    setup = Setup(3, 506, 55, "tmpfs", True, False, "range", deleted_prefixes=0, uneven=False)
    *_, disk = [mount_disk(sandbox, setup, number, 2 * DISK_BYTES) for number in (1, 2, 3)]
    cluster = start_cluster(sandbox, setup)
    client, records = Client(cluster), Records(setup)
    batches = fill(client, records, iter(range(600_000 // records.per_batch)))
    cluster.split("c")
    wait_for("the last store", lambda: cluster.has_caught_up(cluster.stores[-1]))

    # A draining store loses its replicas first when there are too many.
    cluster.cli("store", "drain", cluster.stores[-1].name)

    # Compactions may still free space, so take that too.
    for number in itertools.count():
        if (excess := shutil.disk_usage(disk).free - 40 * MIB) <= 0:
            break
        command("fallocate", "-l", excess, disk / f"filler{number}")
        time.sleep(5)

    free = []
    with Loops() as loops:
        loops.repeat(lambda: free.append(shutil.disk_usage(disk).free // MIB), 0.01)
        cluster.cli("config", "set", "replication_factor=1")

        def has_freed_space():
            cluster.check_processes()
            return shutil.disk_usage(disk).free > 300 * MIB

        wait_for("the space of the replicas", has_freed_space, TIMEOUT)

    log(f"removed the replicas; at least {min(free)} MiB were free")
    assert min(free) > 0, "the store filled its disk"
    check_batches(client, records, batches[::10])


def run_round(sandbox, setup):
    disks = [mount_disk(sandbox, setup, number) for number in range(1, setup.servers + 1)]
    cluster = start_cluster(sandbox, setup)
    client, records = Client(cluster), Records(setup)

    def free_mib():
        return [shutil.disk_usage(disk).free // MIB for disk in disks]

    with Loops() as loops:
        least = free_mib()
        loops.repeat(lambda: least.__setitem__(slice(None), map(min, least, free_mib())), 0.05)

        loops.repeat(lambda: log(f"free MiB: {free_mib()}"), 15)

        batches = fill(client, records, itertools.count())
        log(f"full after {len(batches) * records.per_batch} keys; free MiB: {free_mib()}")

        # A continuous backup holds the history from its last increment on.
        url = (sandbox.directory / "backup").as_uri()
        if setup.backup:
            arguments = ["backup", "create", url, "--follow", "--rate-limit=0"]
            backup = cluster.spawn_cli("backup", *arguments)
            backup.wait_for("a full backup", lambda: " full " in cluster.cli("backup", "ls", url))

        prefixes = PREFIXES[: setup.deleted_prefixes]
        delete(cluster, client, records, batches, prefixes)
        log(f"deleted; free MiB: {free_mib()}")

        def has_recovered():
            cluster.check_processes()
            problems = {it["check"] for it in cluster.admin("cluster")["problems"]}
            is_ok = problems <= ({"no_redundancy"} if setup.servers == 1 else set())
            return is_ok and client.call("Put", rpc.PutRequest(key=b"probe", value=b"v"), 0)

        wait_for("health and puts", has_recovered, TIMEOUT)
        log(f"recovered; free MiB: {free_mib()}, at least {least}")

    # Each replica must have the remaining data, so the check also runs without the first server.
    kept = [batch for batch in batches if records.prefix(batch) not in prefixes]
    check_batches(client, records, kept)
    if setup.backup:
        # The backup scans all keys again if its history was dropped, and exits with 1 if it is
        # interrupted during that scan.
        wait_until_backed_up(cluster, backup, url)
        assert_equal(backup.interrupt(), 0)
        cluster.cli("backup", "verify", url)
    cluster.check_processes()
    if setup.servers > 1:
        cluster.processes.pop(0).kill()
        assert client.call("Put", rpc.PutRequest(key=b"probe", value=b"w"))
        check_batches(client, records, kept)
