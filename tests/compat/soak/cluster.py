"""Three servers of Holdfast or of etcd, each in a network namespace. Needs root and `ip`."""

import contextlib
import json
import os
from pathlib import Path

import tools
from harness import HOLDFAST, command, http_get, wait_for
from zones import CLONE_NEWNET, libc

HOSTS = {f"kv{number}": f"10.79.0.{number}" for number in (1, 2, 3)}
CHECK_TIMEOUT = 600


class Cluster:
    """The calling thread, and what it starts, is on the hosts' network until the sandbox closes.

    A subclass provides `port`, `ready_path` and `argv`.
    """

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.urls = [f"http://{address}:{self.port}" for address in HOSTS.values()]
        os.environ["no_proxy"] = ",".join([*HOSTS.values(), os.environ["no_proxy"]])
        self.enter = self._create_network()
        self.servers = {
            name: sandbox.spawn(name, *self.enter[name], *self.argv(name, address))
            for name, address in HOSTS.items()
        }
        self.wait_until_ready()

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
        command(*"ip link add hub up type bridge".split())
        command(*"ip address add 10.79.0.100/24 dev hub".split())
        enter = {name: ["nsenter", f"--net={path}"] for name, path in paths.items()}
        for name, address in HOSTS.items():
            peer = f"peer name eth0 netns {paths[name]}"
            command(*f"ip link add {name} up master hub type veth {peer}".split())
            for step in (f"addr add {address}/24 dev eth0", "link set eth0 up", "link set lo up"):
                command(*enter[name], "ip", *step.split())
        return enter

    def wait_until_ready(self):
        for server, url in zip(self.servers.values(), self.urls):
            server.wait_for("readiness", lambda: http_get(url + self.ready_path))

    @contextlib.contextmanager
    def killed(self, name):
        assert self.servers[name].is_running(), f"{name} crashed"
        self.servers[name].kill()
        yield
        self.servers[name].start()
        self.wait_until_ready()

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


def disk_mib(directory):
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += Path(parent, name).stat().st_blocks
    return blocks * 512 >> 20


class HoldfastCluster(Cluster):
    """Servers with default settings. `stable` is the server that no fault kills."""

    port, ready_path, stable = 7400, "/ready", "kv3"

    def __init__(self, sandbox):
        super().__init__(sandbox)
        self.admin = f"http://{HOSTS[self.stable]}:7410"
        self.cli_environment = {
            "HOLDFAST_PLACEMENT": self.admin,
            "HOLDFAST_ROUTER": ",".join(self.urls),
            "TMPDIR": sandbox.directory,
        }
        wait_for("full replication", self._is_replicated)

    def argv(self, name, address):
        initial_cluster = ",".join(f"{host}:{self.port}" for host in HOSTS.values())
        flags = [f"--name={name}", f"--data-dir={self.sandbox.directory / name}", "--insecure"]
        flags += [f"--listen={address}", f"--initial-cluster={initial_cluster}"]
        return [HOLDFAST, "server", *flags]

    def get(self, path):
        return json.loads(http_get(f"{self.admin}/v1/{path}"))

    def _is_replicated(self):
        status = self.get("cluster")
        voters = (status["sequencer"] or {}).get("voters")
        return status["under_replicated_ranges"] == 0 and voters == len(HOSTS)

    def check_replicas(self):
        """Fails unless the cluster is healthy and its replicas agree. Scans read only leaders."""
        wait_for("a healthy cluster", lambda: self.get("cluster")["health"] == "ok")
        argv = [HOLDFAST, "range", "check", "--all"]
        table = command(*argv, env=self.cli_environment, timeout=CHECK_TIMEOUT)
        assert {row.split()[1] for row in table.splitlines()[1:]} == {"agree"}, table

    def leader(self):
        """Returns the name of the server that leads the sequencer."""
        store = wait_for("a leader", lambda: self.get("cluster")["sequencer"]["leader_store"])
        return self.get(f"stores/{store}")["name"]


class EtcdCluster(Cluster):
    """Members with default settings, except for the largest quota that etcd supports."""

    port, ready_path = 2379, "/health"

    def __init__(self, sandbox):
        # Install it while the host's network is reachable.
        self.program = tools.install("etcd-latest") / "etcd"
        super().__init__(sandbox)

    def argv(self, name, address):
        members = ",".join(f"{member}=http://{host}:2380" for member, host in HOSTS.items())
        return [
            self.program,
            f"--name={name}",
            f"--data-dir={self.sandbox.directory / name}",
            f"--listen-client-urls=http://{address}:2379",
            f"--advertise-client-urls=http://{address}:2379",
            f"--listen-peer-urls=http://{address}:2380",
            f"--initial-advertise-peer-urls=http://{address}:2380",
            f"--initial-cluster={members}",
            f"--quota-backend-bytes={8 << 30}",
            "--log-level=error",
        ]
