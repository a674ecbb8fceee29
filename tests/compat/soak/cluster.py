"""Three servers of Holdfast or of etcd, each in a network namespace. Needs root and `ip`."""

import contextlib
import os
from pathlib import Path

import tools
from harness import HOLDFAST, command, wait_for
from launcher import Etcd, Holdfast
from zones import CLONE_NEWNET, libc

HOSTS = {f"kv{number}": f"10.79.0.{number}" for number in (1, 2, 3)}
CHECK_TIMEOUT = 600


class Network:
    """The calling thread, and what it starts, is on the hosts' network until the sandbox closes."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.hosts = list(HOSTS.values())
        os.environ["no_proxy"] = ",".join([*self.hosts, os.environ["no_proxy"]])
        self.enter = self._create_network()

    def wrapper(self, _role, number):
        return self.enter[f"kv{number}"]

    def _create_network(self):
        """Returns the prefix of a command that runs on each host."""

        def open_current():
            return self.sandbox.enter_context(open("/proc/thread-self/ns/net")).fileno()

        self.sandbox.callback(libc, "setns", open_current(), CLONE_NEWNET)
        paths = {}
        for name in HOSTS:
            libc("unshare", CLONE_NEWNET)
            paths[name] = f"/proc/{os.getpid()}/fd/{open_current()}"

        libc("unshare", CLONE_NEWNET)
        command(*"ip link set lo up".split())
        command(*"ip link add hub up type bridge".split())
        command(*"ip address add 10.79.0.100/24 dev hub".split())
        enter = {name: ["nsenter", f"--net={path}"] for name, path in paths.items()}
        for name, address in HOSTS.items():
            peer = f"peer name eth0 netns {paths[name]}"
            command(*f"ip link add {name} up master hub type veth {peer}".split())
            for step in (f"addr add {address}/24 dev eth0", "link set eth0 up", "link set lo up"):
                command(*enter[name], "ip", *step.split())
        return enter

    @contextlib.contextmanager
    def disconnected(self, one, other):
        """Drops the packets between two hosts silently: they go to an unused MAC address."""

        def neighbor(action, *arguments):
            for source, target in ((one, other), (other, one)):
                entry = [HOSTS[target], "dev", "eth0", *arguments]
                command(*self.enter[source], "ip", "neighbor", action, *entry)

        neighbor("replace", "lladdr", "02:00:00:00:00:99")
        yield
        neighbor("delete")


def disk_mib(directory):
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += Path(parent, name).stat().st_blocks
    return blocks * 512 >> 20


class HoldfastCluster(Holdfast):
    """Servers with default settings. No fault kills `stable`, which serves the `admin` calls."""

    stable = "kv3"

    def __init__(self, sandbox):
        self.network = Network(sandbox)
        super().__init__(sandbox, hosts=self.network.hosts, wrapper=self.network.wrapper)
        self.servers = {server.name: server for server in self.processes}
        self.cli_environment["TMPDIR"] = sandbox.directory

    @contextlib.contextmanager
    def killed(self, name):
        assert self.servers[name].is_running(), f"{name} crashed"
        self.servers[name].kill()
        yield
        self.servers[name].start()
        self.wait_until_ready()

    def usage(self):
        """Returns the resources that each running server uses, as columns of a table."""
        columns = {}
        for name, server in self.servers.items():
            # A server can be killed at any time.
            with contextlib.suppress(OSError, TypeError):
                columns |= {
                    f"{name}_memory_mib": server.memory_mib()[0],
                    f"{name}_disk_mib": disk_mib(self.sandbox.directory / name),
                    f"{name}_descriptors": len(os.listdir(f"/proc/{server.child.pid}/fd")),
                    f"{name}_cpu_seconds": server.cpu_seconds(),
                }
        return columns

    def check_replicas(self):
        """Fails unless the cluster is healthy and its replicas agree. Scans read only leaders."""
        wait_for("a healthy cluster", lambda: self.admin("cluster")["health"] == "ok")
        argv = [HOLDFAST, "range", "check", "--all"]
        table = command(*argv, env=self.cli_environment, timeout=CHECK_TIMEOUT)
        assert {row.split()[1] for row in table.splitlines()[1:]} == {"agree"}, table

    def leader(self):
        """Returns the name of the server that leads the sequencer."""
        store = wait_for("a leader", lambda: self.admin("cluster")["sequencer"]["leader_store"])
        return self.admin(f"stores/{store}")["name"]


def start_etcd(sandbox):
    # Install it while the host's network is reachable.
    program = tools.install("etcd-latest") / "etcd"
    network = Network(sandbox)
    options = {"program": program, "hosts": network.hosts, "wrapper": network.wrapper}
    return Etcd(sandbox, *Etcd.BENCHMARK_FLAGS, members=len(HOSTS), **options)
