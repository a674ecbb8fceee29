"""Servers of Holdfast or of etcd, each in a network namespace. Needs root and `ip`."""

import base64
import collections
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import cgroup
import tools
import zones
from harness import TIMEOUT, command, http_get, wait_for
from launcher import Etcd, Holdfast
from zones import CLONE_NEWNET, libc

HOSTS = {f"kv{number}": f"10.79.0.{number}" for number in range(1, 7)}
# The founders are in different zones, and so are the servers that join them.
ZONES = dict(zip(HOSTS, itertools.cycle("abc")))
ZONE_RTT_MS = 2
# No host has this address, so the packets that are routed through it are lost without an error.
DEAD_GATEWAY = "10.79.0.99"
PORT = 7400
URLS = {name: f"https://{host}:{PORT}" for name, host in HOSTS.items()}
# The servers that found the cluster.
FOUNDERS = 3
MEMORY_BYTES = 2 << 30
DISK_RESERVE_BYTES = 1 << 30
# Bound on a job whose time grows with the data, in seconds.
JOB_TIMEOUT = 2400


class Network:
    """The calling thread, and what it starts, is on the hosts' network until the sandbox closes."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.hosts = list(HOSTS.values())
        os.environ["no_proxy"] = ",".join([*self.hosts, os.environ["no_proxy"]])
        self.namespaces = self._create_namespaces()
        self.enter = {name: ["nsenter", f"--net={path}"] for name, path in self.namespaces.items()}
        self._connect_hosts()

    def wrapper(self, _role, number):
        return self.enter[f"kv{number}"]

    def ip(self, name, arguments):
        """Runs `ip` on a host."""
        command(*self.enter[name], "ip", *arguments.split())

    def _create_namespaces(self):
        """Returns the path of each host's namespace, and moves the thread to another new one."""

        def open_current():
            return self.sandbox.enter_context(open("/proc/thread-self/ns/net")).fileno()

        self.sandbox.callback(libc, "setns", open_current(), CLONE_NEWNET)
        paths = {}
        for name in HOSTS:
            libc("unshare", CLONE_NEWNET)
            paths[name] = f"/proc/{os.getpid()}/fd/{open_current()}"

        libc("unshare", CLONE_NEWNET)
        return paths

    def _connect_hosts(self):
        """Connects all hosts and the calling thread to one bridge, which has no delay."""
        command(*"ip link set lo up".split())
        command(*"ip link add hub up type bridge".split())
        command(*"ip address add 10.79.0.100/24 dev hub".split())
        for name, address in HOSTS.items():
            peer = f"peer name eth0 netns {self.namespaces[name]}"
            command(*f"ip link add {name} up master hub type veth {peer}".split())
            self.ip(name, f"address add {address}/24 dev eth0")
            self.ip(name, "link set eth0 up")
            self.ip(name, "link set lo up")
            self.ip(name, f"neighbor add {DEAD_GATEWAY} dev eth0 lladdr 02:00:00:00:00:99")

    def delay_between_zones(self):
        """Routes the packets between hosts of different zones through the relay of `zones`."""
        for name, address in HOSTS.items():
            zones.add_device(self.enter[name])
            # The high metric lets `disconnected` override these routes.
            for other in outside_zone(ZONES[name]):
                self.ip(name, f"route add {HOSTS[other]} dev zone src {address} metric 10")
        namespaces = {HOSTS[name]: path for name, path in self.namespaces.items()}
        zones.start_relay(self.sandbox, ZONE_RTT_MS, namespaces)

    @contextlib.contextmanager
    def disconnected(self, some, others):
        """Silently drops the packets between two groups of hosts. Clients still reach both."""

        def route(action):
            for one, other in itertools.product(some, others):
                self.ip(one, f"route {action} {HOSTS[other]} via {DEAD_GATEWAY}")
                self.ip(other, f"route {action} {HOSTS[one]} via {DEAD_GATEWAY}")

        route("add")
        yield
        route("delete")


def outside_zone(zone):
    return [name for name in HOSTS if ZONES[name] != zone]


def file_bytes(directory, parents=None):
    """Returns the space of all files, or of those in subdirectories with one of these names."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names if not parents or Path(parent).name in parents else []:
            with contextlib.suppress(FileNotFoundError):
                blocks += Path(parent, name).stat().st_blocks
    return blocks * 512


def mount_disk(sandbox, directory, size):
    """Mounts an empty file system, which takes only as much real space as its files."""
    image = directory.with_suffix(".img")
    command("truncate", f"--size={size}", image)
    command("mkfs.ext4", "-q", "-m0", "-N65536", image)
    # Without direct I/O, the data would be cached twice in the server's cgroup.
    device = command("losetup", "--find", "--show", "--direct-io=on", image).strip()
    sandbox.callback(command, "losetup", "--detach", device)
    directory.mkdir()
    command("mount", "-o", "discard", device, directory)
    sandbox.callback(command, "umount", "--lazy", directory)
    (directory / "lost+found").rmdir()


class HoldfastCluster(Holdfast):
    """Three servers with default settings."""

    def __init__(self, sandbox, **options):
        self.network = Network(sandbox)
        super().__init__(sandbox, FOUNDERS, hosts=self.network.hosts, wrapper=self._wrap, **options)

    def _wrap(self, role, number):
        return self.network.wrapper(role, number)

    def _address(self, number, ports=1):
        # Each host has its own ports, so a server's address is known before it starts.
        return f"{self.hosts[number - 1]}:{PORT}"


class DeployedCluster(HoldfastCluster):
    """Up to six servers in three zones, with TLS and authentication.

    Each has MEMORY_BYTES of memory and a file system of `disk_bytes`. `members` names those that
    are meant to stay.
    """

    # The periodic faults never kill this server, which serves the `admin` calls.
    stable = "kv3"

    def __init__(self, sandbox, program, parent_cgroup, disk_bytes):
        self.cgroups = {name: cgroup.Cgroup(sandbox, parent_cgroup, MEMORY_BYTES) for name in HOSTS}
        self.members = list(HOSTS)[:FOUNDERS]
        self.expected_exits = set()
        for name in HOSTS:
            mount_disk(sandbox, sandbox.directory / name, disk_bytes)

        environment = {"HOLDFAST_SERVER_DISK_RESERVE_BYTES": str(DISK_RESERVE_BYTES)}
        super().__init__(sandbox, tls=True, program=program, environment=environment)
        self.network.delay_between_zones()
        self.cli_environment["TMPDIR"] = sandbox.directory

    def _wrap(self, role, number):
        return [*self.cgroups[f"kv{number}"].wrapper, *super()._wrap(role, number)]

    def _spawn_role(self, role, number, *flags):
        return super()._spawn_role(role, number, *flags, f"--label=zone={ZONES[f'kv{number}']}")

    @property
    def servers(self):
        return {server.name: server for server in self.processes}

    def check_processes(self):
        """Fails if a server has exited, unless it was stopped or removed."""
        for name, server in self.servers.items():
            assert not self.cgroups[name].oom_kills(), f"{name} was killed for lack of memory"
            # Another thread can restart the server, so test one of its processes.
            child = server.child
            assert child.poll() is None or child in self.expected_exits, (
                f"{name} exited with {child.returncode}:\n{server.output()[-2000:]}"
            )

    def expect_exit(self, name):
        self.check_processes()
        self.expected_exits.add(self.servers[name].child)
        return self.servers[name]

    def wait_for_server(self, name):
        """Waits until a server has caught up, so that another one may stop."""

        def is_ready():
            self.check_processes()
            return http_get(f"{URLS[name]}/ready", self.admin_tls) is not None

        wait_for(f"{name} to be ready", is_ready, JOB_TIMEOUT)

    @contextlib.contextmanager
    def killed(self, *names):
        for name in names:
            self.expect_exit(name).kill()
        yield
        for name in names:
            self.servers[name].start()
        for name in names:
            self.wait_for_server(name)

    def erase(self, name):
        """Empties a server's data directory, which is a mount point."""
        command("find", self.sandbox.directory / name, "-mindepth", 1, "-delete")

    def restart_with(self, name, program):
        """Stops a server as a service manager does, and starts it with another binary."""
        server = self.expect_exit(name)
        server.child.send_signal(signal.SIGTERM)
        assert server.child.wait(TIMEOUT) == 0, f"{name}:\n{server.output()[-2000:]}"
        server.argv[server.argv.index("server") - 1] = str(program)
        server.start()
        self.wait_for_server(name)

    @contextlib.contextmanager
    def filler(self, name):
        """Yields a function that fills a server's disk until it has a number of bytes free."""
        directory = self.sandbox.directory / name
        # The file has no name, so the store does not count it as its own.
        with tempfile.TemporaryFile(dir=directory) as file:

            def fill(free_bytes):
                excess = shutil.disk_usage(directory).free - free_bytes
                if excess > 0:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, excess)

            yield fill

    def import_until_rejected(self, prefix):
        """Imports incompressible values under `prefix` until that fails. Returns the error."""
        options = {"env": self.cli_environment, "stdin": subprocess.PIPE}
        argv = [self.program, "kv", "import", f"--timeout={TIMEOUT}s", "-"]
        process = self.sandbox.spawn("import", *argv, **options)
        with contextlib.suppress(BrokenPipeError), process.child.stdin as pipe:
            while True:
                value = base64.b64encode(os.urandom(16_384)).decode()
                row = {"key": f"{prefix}{os.urandom(8).hex()}", "value_base64": value}
                pipe.write(f"{json.dumps(row)}\n".encode())
        process.child.wait(TIMEOUT)
        return process.output().splitlines()[-1]

    def available_bytes(self):
        """Returns the space that each store that is up has left for puts, by name."""
        stores = self.stores_up().items()
        return {name: (store.get("capacity") or {}).get("available") for name, store in stores}

    def usage(self):
        """Returns the resources that each running server uses, as columns of a table."""
        columns = {}
        for name, server in self.servers.items():
            # A server can be killed at any time.
            with contextlib.suppress(OSError, TypeError):
                columns |= {
                    f"{name}_memory_mib": server.memory_mib()[0],
                    f"{name}_disk_mib": file_bytes(self.sandbox.directory / name) >> 20,
                    f"{name}_descriptors": len(os.listdir(f"/proc/{server.child.pid}/fd")),
                    f"{name}_cpu_seconds": server.cpu_seconds(),
                }
        return columns

    def disk_bytes(self):
        """Returns the space of the members' SSTs and blob files, and that of all their files."""
        directories = [self.sandbox.directory / name for name in self.members]
        data = sum(file_bytes(it / "store/data", ["tables", "blobs"]) for it in directories)
        return data, sum(map(file_bytes, directories))

    def stores_up(self):
        """Returns the stores that are up, by name. A replaced store has the same name."""
        return {it["name"]: it for it in self.admin("stores")["items"] if it["state"] == "up"}

    def replica_bytes(self):
        """Returns the size of the replicas on each store that is up, by name."""
        sizes = collections.Counter()
        for item in self.cli_json("range", "ls"):
            sizes.update({replica["store_id"]: item["size_bytes"] for replica in item["replicas"]})
        return {name: sizes[store["id"]] for name, store in self.stores_up().items()}

    def check_replicas(self):
        """Fails unless the cluster is healthy and its replicas agree. Scans read only leaders."""
        # The check takes minutes, and would miss a range that is merged or moved meanwhile.
        schedulers = ["split", "split_by_load", "merge", "balance", "balance_leaders", "hot"]
        self.cli("config", "set", *(f"schedulers.{name}=false" for name in schedulers))
        wait_for("the last operators", self.has_no_operators)
        wait_for("a healthy cluster", lambda: self.admin("cluster")["health"] == "ok")
        argv = [self.program, "range", "check", "--all"]
        table = command(*argv, env=self.cli_environment, timeout=JOB_TIMEOUT)
        assert {row.split()[1] for row in table.splitlines()[1:]} == {"agree"}, table

    def leader(self):
        """Returns the name of the server that leads the sequencer."""

        def name():
            store = (self.admin("cluster")["sequencer"] or {}).get("leader_store")
            return store and self.admin(f"stores/{store}")["name"]

        return wait_for("a leader", name)


def start_etcd(sandbox):
    # Install it while the host's network is reachable.
    program = tools.install("etcd-latest") / "etcd"
    network = Network(sandbox)
    options = {"program": program, "hosts": network.hosts, "wrapper": network.wrapper}
    return Etcd(sandbox, *Etcd.BENCHMARK_FLAGS, members=FOUNDERS, **options)
