"""JuiceFS keeps the metadata of two volumes in Holdfast while servers are killed.

The first volume is written through a FUSE mount, which needs root or `fusermount`. The second is
loaded from a generated dump of empty files. The test does not install JuiceFS.
"""

import collections
import contextlib
import itertools
import json
import os
import random
import re
import resource
import shutil
import signal
import subprocess
import time
from pathlib import Path

from harness import TIMEOUT, Loops, Process, assert_equal, command, log, wait_for
from launcher import Holdfast

WRITERS = 4
# The number of files to write before the kill, without the server, and after its restart.
FILES_PER_PHASE = 200
FILES_PER_DIRECTORY = 1000


def add_arguments(parser):
    parser.add_argument("juicefs", metavar="PATH", help="juicefs: the program; after the tests")
    parser.add_argument("--files", type=int, default=100_000, help="juicefs: empty files to load")


def run(sandbox, options):
    program = shutil.which(options.juicefs)
    assert program, f"{options.juicefs} is not a program; run `just compat juicefs PATH`"
    log(command(program, "version").strip())
    cluster = Holdfast(sandbox, tls=True)
    setting = write_through_mount(cluster, Volume(cluster, program, "mounted"))
    load_and_dump(cluster, Volume(cluster, program, "loaded"), setting, options.files)
    cluster.check_processes()


class Volume:
    """A volume with eight ranges and a user of its own, as in the guide."""

    def __init__(self, cluster, program, name):
        self.cluster, self.sandbox = cluster, cluster.sandbox
        self.program, self.name = program, name

        # The keys of an inode start with the volume's path, 0xfd, `A` and the inode's lowest byte.
        prefix = f"/{name}".encode() + b"\xfdA"
        cluster.split(*(os.fsdecode(prefix + bytes([byte])) for byte in range(32, 256, 32)))

        # Before it scans a volume, JuiceFS reads the key `anything` to get the current revision.
        access = ["--role=read-write", f"--prefix=/{name}", "--prefix=anything"]
        token = cluster.cli("token", "create", f"--name={name}", *access).strip()
        cluster.wait_for_access(f"--token={token}", f"--prefix=/{name}")
        hosts = ",".join(cluster.endpoints)
        self.url = f"etcd://{name}:{token}@{hosts}/{name}?cacert={cluster.ca}"

    def spawn(self, subcommand, *arguments):
        argv = [self.program, "--no-agent", subcommand, self.url, *arguments]
        return self.sandbox.spawn(f"{self.name}-{subcommand}", *argv)

    def run(self, subcommand, *arguments, meanwhile=None, timeout=TIMEOUT):
        """Runs a command, which must succeed, and logs its costs. `meanwhile` gets its process."""
        started = time.monotonic()
        before = [server.cpu_seconds() for server in self.cluster.processes]
        process = self.spawn(subcommand, *arguments)
        if meanwhile:
            meanwhile(process)
        client_before = cpu_seconds_of_children()
        assert process.child.wait(timeout) == 0, process.output()[-2000:]

        client = cpu_seconds_of_children() - client_before
        servers = zip(self.cluster.processes, before)
        cpu = [server.cpu_seconds() - old for server, old in servers if server.is_running()]
        elapsed = time.monotonic() - started
        log(f"{subcommand}: {elapsed:.0f} s; CPU seconds: JuiceFS {client:.0f}, servers {cpu}")

    @contextlib.contextmanager
    def mount(self):
        """Starts a client without cached data, and yields its mount point."""
        path = self.sandbox.directory / "mount"
        flags = ["--no-usage-report", "--no-syslog", "--cache-size=0", "--backup-meta=0"]
        process = self.spawn("mount", path, *flags, "--metrics=127.0.0.1:0")
        try:
            process.wait_for("the mount", path.is_mount)
            yield path
        finally:
            subprocess.run([self.program, "umount", "--force", path], capture_output=True)
            process.child.send_signal(signal.SIGTERM)
            process.child.wait(TIMEOUT)

    def dump(self, **options):
        """Returns the settings of the volume, and the inode and length of each file by path."""
        path = self.sandbox.directory / f"{self.name}.json"
        self.run("dump", path, "--fast", **options)

        # Keep only what is compared, because a dump can have millions of entries.
        def shrink(item):
            return (item["inode"], item["length"]) if "nlink" in item else item

        with open(path) as file:
            dump = json.load(file, object_hook=shrink)
        path.unlink()
        files = {
            f"{parent}/{name}": entry["attr"]
            for parent, directory in dump["FSTree"]["entries"].items()
            for name, entry in directory.get("entries", {}).items()
        }
        return dump["Setting"], files


def cpu_seconds_of_children():
    """Counts only the processes that have been waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def content(path):
    generator = random.Random(path)
    return generator.randbytes(generator.randrange(64 << 10))


class Writers:
    """Creates, syncs and renames files. A file is acknowledged if all of these calls succeed."""

    def __init__(self, root):
        self.root = root
        self.numbers = itertools.count()
        self.acknowledged = {}
        self.errors = []
        self.durations = []
        for name in ["new", *map(str, range(WRITERS))]:
            (root / name).mkdir()

    def write_file(self):
        number = next(self.numbers)
        temporary, path = self.root / f"new/{number}", f"{number % WRITERS}/{number}"
        started = time.monotonic()
        try:
            with open(temporary, "wb", buffering=0) as file:
                length = file.write(content(path))
                os.fsync(file.fileno())
                inode = os.fstat(file.fileno()).st_ino
            temporary.rename(self.root / path)
        except OSError as error:
            self.errors.append(error.strerror)
        else:
            self.acknowledged[path] = inode, length
        self.durations.append(time.monotonic() - started)

    def wait_for_files(self):
        goal = len(self.acknowledged) + FILES_PER_PHASE
        wait_for("more files", lambda: len(self.acknowledged) >= goal)


def write_through_mount(cluster, volume):
    """Returns the settings of the volume."""
    volume.run("format", volume.name, f"--bucket={cluster.sandbox.directory}/objects/")

    with volume.mount() as root, Loops() as loops:
        writers = Writers(root)
        for _ in range(WRITERS):
            loops.repeat(writers.write_file, 0)
        writers.wait_for_files()
        assert_equal(writers.errors, [])

        leader = cluster.kill_leader()
        writers.wait_for_files()
        leader.start()
        cluster.wait_until_ready()
        writers.wait_for_files()
    errors = dict(collections.Counter(writers.errors))
    log(f"{len(writers.acknowledged)} files acknowledged; errors: {errors or 'none'}")
    log(f"the slowest file took {max(writers.durations):.1f} s")

    with volume.mount() as root:
        for path in writers.acknowledged:
            assert (root / path).read_bytes() == content(path), f"{path} has the wrong content"
    setting, files = volume.dump()
    assert_equal(writers.acknowledged.items() - files.items(), set())
    # Only a failed call may leave a file behind, and a rename must not leave both names.
    assert len(files) <= len(writers.acknowledged) + len(writers.errors)
    assert_equal(len({inode for inode, _ in files.values()}), len(files))

    # The first form checks the blocks of each file, and the second checks the directories.
    volume.run("fsck")
    volume.run("fsck", "--path=/", "--recursive")
    return setting


def generate_dump(path, setting, count):
    """Writes a dump of `count` empty files, and returns them as `Volume.dump` does."""
    inodes, files = itertools.count(1), {}

    def attr(kind, inode, nlink):
        fields = f'"inode":{inode},"type":"{kind}","mode":493,"nlink":{nlink},"mtime":1700000000'
        return f'"attr":{{{fields}}}'

    firsts = range(0, count, FILES_PER_DIRECTORY)
    with open(path, "w") as dump:
        dump.write(f'{{"Setting":{json.dumps(setting)},"Counters":{{}},"FSTree":')
        dump.write(f'{{{attr("directory", next(inodes), 2 + len(firsts))},"entries":{{')
        for first in firsts:
            dump.write(f'{"," if first else ""}"d{first}":{{{attr("directory", next(inodes), 2)}')
            entries = []
            for number in range(first, min(first + FILES_PER_DIRECTORY, count)):
                inode = next(inodes)
                files[f"d{first}/f{number}"] = inode, 0
                entries.append(f'"f{number}":{{{attr("regular", inode, 1)}}}')
            dump.write(f',"entries":{{{",".join(entries)}}}}}\n')
        dump.write("}}}\n")
    return files


def load_and_dump(cluster, volume, setting, count):
    path = cluster.sandbox.directory / "generated.json"
    expected = generate_dump(path, {**setting, "Name": volume.name}, count)
    timeout = TIMEOUT + count / 500
    log(f"loading {count} files")
    volume.run("load", path, timeout=timeout)
    log_size(cluster)

    # `load` exits at the first error, so the kill comes once the dump has read a part of the keys.
    def kill_leader(dump):
        wait_for(
            "the dump", lambda: not dump.is_running() or bytes_read(dump) > 50 * count, timeout
        )
        cluster.kill_leader()

    _, files = volume.dump(meanwhile=kill_leader, timeout=timeout)
    assert_equal(files.items() ^ expected.items(), set())
    log(f"the dump has all {len(files)} files")
    log_size(cluster)

    for server in cluster.processes:
        if not server.is_running():
            server.start()
    cluster.wait_until_ready()
    volume.run("fsck", timeout=timeout)
    log_size(cluster)


def bytes_read(process):
    return int(re.search(r"rchar: (\d+)", Path(f"/proc/{process.child.pid}/io").read_text())[1])


def log_size(cluster):
    log(f"{len(cluster.cli_json('range', 'ls'))} ranges")
    for server in filter(Process.is_running, cluster.processes):
        # `du` fails if a compaction deletes a file meanwhile.
        directory = cluster.sandbox.directory / server.name
        disk = wait_for("du", lambda: command("du", "-sm", directory)).split()[0]
        current, peak = server.memory_mib()
        log(f"{server.name}: {current} MiB of memory, {peak} MiB at the peak, {disk} MiB on disk")
