"""Starts clusters of Holdfast and of etcd for all tests and benchmarks in Python."""

import base64
import contextlib
import json
import os
import re
import shutil
import ssl
import statistics
import subprocess
import urllib.request

import tools
from harness import HOLDFAST, TIMEOUT, command, free_ports, http_get, http_post, log, wait_for

# The number of ports from a server's base port on, and the offset of its admin API.
SERVER_PORTS = 52
ADMIN_OFFSET = 10


class Cluster:
    """The `processes` of one system. `endpoints` are `HOST:PORT`, and `urls` add the scheme.

    Process number N of a role, counted from 1, listens on the Nth of `hosts`, or else on loopback.
    `wrapper(role, N)` returns the prefix of its command, which can enter a cgroup or a namespace.
    """

    def __init__(self, sandbox, program, tls, hosts=(), wrapper=None, environment=None):
        self.sandbox = sandbox
        self.program = program
        self.scheme = "https" if tls else "http"
        self.hosts = hosts
        self.wrapper = wrapper or (lambda role, number: [])
        self.environment = {**os.environ, **(environment or {})}
        self.processes = []
        self.endpoints = []

    @property
    def urls(self):
        return [f"{self.scheme}://{endpoint}" for endpoint in self.endpoints]

    def check_processes(self):
        for process in self.processes:
            assert process.is_running(), f"{process.name} exited:\n{process.output()[-2000:]}"

    def _address(self, number, ports=1):
        return f"{self.hosts[number - 1] if self.hosts else '127.0.0.1'}:{free_ports(ports)}"

    def _spawn(self, role, number, name, *arguments):
        argv = [*self.wrapper(role, number), self.program, *arguments]
        if role != "router":
            argv += [f"--name={name}", f"--data-dir={self.sandbox.directory / name}"]
        self.processes.append(self.sandbox.spawn(name, *argv, env=self.environment))
        return self.processes[-1]


def mean_of_metric(urls, name):
    """Skips the series of a server's placement member, which has a Raft log of its own."""
    series = re.compile(rf'(?m)^{name}(?!.*"placement").* (\S+)$')
    return statistics.mean(float(series.search(http_get(f"{url}/metrics"))[1]) for url in urls)


class Etcd(Cluster):
    """A real etcd. `client_tls` has the paths of its clients' CA, its certificate and its key."""

    # The largest quota that etcd supports, so that no run triggers its NOSPACE alarm.
    BENCHMARK_FLAGS = [f"--quota-backend-bytes={8 << 30}", "--log-level=error"]

    def __init__(self, sandbox, *flags, members=1, client_tls=None, program=None, **options):
        super().__init__(sandbox, program or tools.install("etcd") / "etcd", client_tls, **options)
        tls = None
        if client_tls:
            ca, cert, key = client_tls
            flags += (f"--cert-file={cert}", f"--key-file={key}")
            flags += (f"--trusted-ca-file={ca}", "--client-cert-auth")
            tls = ssl.create_default_context(cafile=ca)
            tls.load_cert_chain(cert, key)

        numbers = range(1, members + 1)
        self.endpoints = [self._address(number) for number in numbers]
        peers = {f"etcd-{number}": f"http://{self._address(number)}" for number in numbers}
        flags += ("--initial-cluster=" + ",".join(map("=".join, peers.items())),)
        for number, url, (name, peer) in zip(numbers, self.urls, peers.items()):
            addresses = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
            addresses += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            self._spawn("etcd", number, name, *addresses, *flags)

        for process, url in zip(self.processes, self.urls):
            process.wait_for("health", lambda: "true" in http_get(f"{url}/health", tls))
        self.version = json.loads(http_get(f"{self.urls[0]}/version", tls))["etcdserver"]

    def leader_url(self):
        def is_leader(url):
            status = http_post(f"{url}/v3/maintenance/status", {})
            return status.get("leader") == status["header"]["member_id"]

        return wait_for("a leader", lambda: next(filter(is_leader, self.urls), None))

    def raft_entries(self):
        """Returns the number of Raft entries so far, as the mean over the members."""
        return mean_of_metric(self.urls, "etcd_server_proposals_committed_total")


class Holdfast(Cluster):
    """`size` processes of `holdfast server`, named from `kv1` on, with default settings.

    `stores` and `routers` are the processes that have those roles. With `tls`, the cluster also
    requires credentials. With `client_tls` too, it serves clients with these files as `Etcd` does,
    and authentication stays off.
    """

    def __init__(self, sandbox, size=3, tls=False, client_tls=None, program=HOLDFAST, **options):
        super().__init__(sandbox, program, tls, **options)
        self.tls = tls
        self.pki = sandbox.directory / "pki"
        self.ca = self.pki / "ca.pem"
        self.cli_environment = {}
        self.admin_tls = None
        if tls:
            self.cli("cert", "create-ca", "--out", self.pki)
            cert, key = self.certificate("create-client", "admin", "--admin")
            self.cli_environment.update(
                HOLDFAST_CA=self.ca, HOLDFAST_CERT=cert, HOLDFAST_CERT_KEY=key
            )
            self.admin_tls = ssl.create_default_context(cafile=self.ca)
            self.admin_tls.load_cert_chain(cert, key)

        client_flags = []
        if client_tls:
            ca, cert, key = client_tls
            client_flags += ["--auth", f"--client-ca={ca}"]
            client_flags += [f"--client-tls-cert={cert}", f"--client-tls-key={key}"]
            both = self.cli_environment["HOLDFAST_CA"] = self.pki / "both.pem"
            both.write_text(self.ca.read_text() + ca.read_text())

        self.admin_urls = [f"{self.scheme}://{it}" for it in self._start(size, client_flags)]
        self.cli_environment.update(
            HOLDFAST_PLACEMENT=",".join(self.admin_urls), HOLDFAST_ROUTER=",".join(self.urls)
        )
        self.wait_until_ready()
        if tls and not client_tls:
            self.cli("token", "create", "--name=root", "--role=admin")

    def _start(self, size, client_flags):
        """Starts the processes, and returns the addresses of the admin API."""
        self.stores = self.routers = self.processes
        self.endpoints = [self._address(number, SERVER_PORTS) for number in range(1, size + 1)]
        admin_addresses = []
        for number, endpoint in enumerate(self.endpoints, 1):
            host, port = endpoint.split(":")
            flags = [f"--listen={host}", f"--base-port={port}", *client_flags]
            flags.append(f"--initial-cluster={','.join(self.endpoints)}")
            self._spawn_role("server", number, *flags)
            admin_addresses.append(f"{host}:{int(port) + ADMIN_OFFSET}")
        return admin_addresses

    def add_server(self):
        """Starts another server, which joins the others."""
        number = len(self.endpoints) + 1
        host, port = (endpoint := self._address(number, SERVER_PORTS)).split(":")
        flags = [f"--listen={host}", f"--base-port={port}", f"--join={self.endpoints[0]}"]
        self.endpoints.append(endpoint)
        return self._spawn_role("server", number, *flags)

    def _spawn_role(self, role, number, *flags):
        name = f"kv{number}" if role == "server" else f"{role}-{number}"
        if self.tls:
            host = self.hosts[number - 1] if self.hosts else "127.0.0.1"
            cert, key = self.certificate("create-node", name, f"--host={host}")
            flags += (f"--tls-ca={self.ca}", f"--tls-cert={cert}", f"--tls-key={key}")
        elif self.hosts:
            flags += ("--insecure",)
        return self._spawn(role, number, name, role, *flags)

    def certificate(self, kind, name, *flags):
        """Runs `holdfast cert KIND` and returns the paths of the certificate and its key."""
        self.cli("cert", kind, "--ca", self.pki, "--out", self.pki, "--name", name, *flags)
        return self.pki / f"{name}.pem", self.pki / f"{name}-key.pem"

    def recreate(self):
        """Replaces the cluster with an empty one that has the same addresses and certificates."""
        for process in self.processes:
            process.kill()
            shutil.rmtree(self.sandbox.directory / process.name)
        for process in self.processes:
            process.start()
        self.wait_until_ready()

    def wait_until_ready(self):
        """Waits until every router is ready, and every Raft group has all of its voters."""
        for url in self.urls:
            probe = ["probe", f"{url}/ready"]
            wait_for(url, lambda: self.check_processes() or self.cli(*probe) is not None)
        wait_for("full replication", self._is_replicated)

    def _is_replicated(self):
        status = self.cli_json("status")
        voters = [it for it in status["members"] if it["role"] in ("leader", "follower")]
        return (
            status["stores"].get("up") == len(self.stores)
            and (status["under_replicated_ranges"] == 0 or len(self.stores) < 3)
            and status["sequencer"] is not None
            and status["sequencer"]["voters"] >= min(3, len(self.stores))
            and len(voters) >= min(3, len(self.admin_urls))
        )

    def admin(self, path, method="GET", body=None):
        """Calls the admin API of the last member, as an admin."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.admin_urls[-1]}/v1/{path}", data, method=method)
        request.add_header("content-type", "application/json")
        return json.loads(http_get(request, self.admin_tls))

    def leader_url(self):
        """Returns the URL of the server that leads the most ranges, or of the separate router."""
        leaders = [range["leader_store"] for range in self.cli_json("range", "ls")]
        counts = {it["name"]: leaders.count(it["id"]) for it in self.cli_json("store", "ls")}
        return max(zip(self.routers, self.urls), key=lambda it: counts.get(it[0].name, 0))[1]

    def kill_leader(self):
        """Sends SIGKILL to the server that leads the most ranges, and returns its process."""
        server = self.routers[self.urls.index(self.leader_url())]
        server.kill()
        log(f"killed {server.name}")
        return server

    def store_urls(self):
        return [f"{self.scheme}://{store['http']}" for store in self.admin("stores")["items"]]

    def raft_entries(self):
        """Returns the number of Raft entries so far, as the mean over the stores."""
        return mean_of_metric(self.store_urls(), "holdfast_wal_group_commit_entries_sum")

    def has_no_operators(self):
        return self.cli_json("status")["counts"]["operators"] == 0

    def describe_store(self, store):
        """Returns the item of `store ls` for a process, or None if it has not registered."""
        return {item["name"]: item for item in self.cli_json("store", "ls")}.get(store.name)

    def has_caught_up(self, store):
        """Returns whether `store` has applied, in every range, what the other stores have."""

        def applied(process):
            url = f"http://{self.describe_store(process)['http']}/debug/ranges"
            items = json.loads(http_get(url))["items"]
            return [(item["range"], item["applied"]["index"]) for item in items if item["applied"]]

        goals = [goal for other in self.stores if other is not store for goal in applied(other)]
        indexes = dict(applied(store))
        return all(indexes.get(range, -1) >= index for range, index in goals)

    def import_rows(self, rows):
        """Runs `kv import` on pairs of a text key and a binary value."""
        options = {"env": self.cli_environment, "stdin": subprocess.PIPE}
        argv = [self.program, "kv", "import", f"--timeout={TIMEOUT}s", "-"]
        process = self.sandbox.spawn("import", *argv, **options)
        with contextlib.suppress(BrokenPipeError), process.child.stdin as pipe:
            for key, value in rows:
                row = {"key": key, "value_base64": base64.b64encode(value).decode()}
                pipe.write(f"{json.dumps(row)}\n".encode())
        assert process.child.wait(TIMEOUT) == 0, process.output()

    def cli(self, *arguments):
        """Runs a `holdfast` command as an admin and returns its output."""
        return command(self.program, *arguments, env=self.cli_environment)

    def spawn_cli(self, name, *arguments):
        """Like `cli`, but in the background."""
        return self.sandbox.spawn(name, self.program, *arguments, env=self.cli_environment)

    def cli_json(self, *arguments):
        return json.loads(self.cli(*arguments, "--output=json"))

    def client_certificate(self, name, role, prefixes=()):
        """Returns the paths of a new certificate and its key. The cluster must use TLS."""
        flags = [f"--prefix={prefix}" for prefix in prefixes]
        grant = [f"--name={name}", f"--certificate={name}", f"--role={role}", *flags]
        self.cli("token", "create", *grant)
        cert, key = self.certificate("create-client", name)
        self.wait_for_access(f"--cert={cert}", f"--cert-key={key}", *flags[:1])
        return cert, key

    def token(self, name, role="read-write", prefix=None):
        """Returns a new token. The cluster must use TLS."""
        flags = [f"--prefix={prefix}"] if prefix else []
        token = self.cli("token", "create", f"--name={name}", f"--role={role}", *flags).strip()
        self.wait_for_access(f"--token={token}", *flags)
        return token

    def wait_for_access(self, *flags):
        """Waits until a new credential has reached every router."""
        count = [self.program, "kv", "count", f"--ca={self.ca}", *flags]
        for url in self.urls:
            wait_for("the credential", lambda: command(*count, f"--router={url}", env={}))

    def split(self, *keys):
        """Makes each key the start of a range."""
        flags = [f"--key={key}" for key in keys]
        # A split can fail while the scheduler changes the range. A retry skips the finished ones.
        wait_for("the splits", lambda: self.cli("range", "split", *flags))


class SeparateRoles(Holdfast):
    """`size` stores, one router, and a placement member on each host. Each host is a zone.

    This layout is only for work that limits, measures or saves the processes of one role.
    """

    def _start(self, size, client_flags):
        numbers = range(1, max(len(self.hosts), 1) + 1)
        admin_addresses = [self._address(number) for number in numbers]
        rpcs = [self._address(number) for number in numbers]
        self.endpoints = [self._address(1)]
        self.join = f"--placement={','.join(rpcs)}"

        members = ",".join(f"placement-{number}={rpc}" for number, rpc in zip(numbers, rpcs))
        self.placements = []
        for number, http, rpc in zip(numbers, admin_addresses, rpcs):
            flags = [f"--http={http}", f"--rpc={rpc}", f"--members={members}"]
            flags += ["--bootstrap"] if number == 1 else []
            self.placements.append(self._spawn_role("placement", number, *flags))

        self.stores = []
        for number in range(1, size + 1):
            self.add_store(number)
        flags = [f"--http={self.endpoints[0]}", self.join, *client_flags]
        self.routers = [self._spawn_role("router", 1, *flags)]
        return admin_addresses

    def add_store(self, number):
        flags = [f"--http={self._address(number)}", f"--rpc={self._address(number)}", self.join]
        flags += [f"--label=zone=zone-{number}"] if self.hosts else []
        self.stores.append(self._spawn_role("store", number, *flags))
        return self.stores[-1]
