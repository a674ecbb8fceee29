"""Processes, clusters and assertions shared by the compatibility tests."""

import base64
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import tools

HOLDFAST = Path(os.environ.get("HOLDFAST", tools.TARGET / "release/holdfast")).resolve()

# Bound on each wait, in seconds. It detects hangs and is far above the usual times.
TIMEOUT = 180

# Errors that a request gets while a server starts or fails.
NETWORK_ERRORS = (OSError, http.client.HTTPException)

# Below the ephemeral ports, so that no outgoing connection takes the port of a stopped server.
_ports = itertools.count(random.randrange(20_000, 30_000))


class CommandFailed(Exception):
    """A command exited with a nonzero code. The message includes its output."""


def log(message):
    print(time.strftime("%H:%M:%S"), message, flush=True)


def assert_equal(actual, expected):
    assert actual == expected, f"expected {expected!r:.2000}, got {actual!r:.2000}"


@contextlib.contextmanager
def fails_with(text):
    """Asserts that a command in the block fails with `text` in its output."""
    try:
        yield
    except CommandFailed as error:
        assert text in str(error), f"expected {text!r}, got {error}"
    else:
        raise AssertionError(f"expected {text!r}, but the command succeeded")


def wait_for(description, condition, timeout=TIMEOUT):
    """Polls until `condition` returns a true value, and returns it. Retries after errors."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if result := condition():
                return result
        except (CommandFailed, *NETWORK_ERRORS) as error:
            result = error
        assert time.monotonic() < deadline, f"timed out waiting for {description}: {result}"
        time.sleep(0.2)


def command(*argv, timeout=TIMEOUT, **options):
    """Runs a command and returns its standard output. Raises CommandFailed."""
    argv = [str(argument) for argument in argv]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout, **options)
    if done.returncode != 0:
        output = done.stdout[-2000:] + done.stderr[-2000:]
        raise CommandFailed(f"{' '.join(argv)} exited with {done.returncode}:\n{output}")
    return done.stdout


def http_get(url, tls=None):
    with urllib.request.urlopen(url, timeout=TIMEOUT, context=tls) as response:
        return response.read().decode()


def http_post(url, body):
    """Sends and returns JSON."""
    with urllib.request.urlopen(url, json.dumps(body).encode(), TIMEOUT) as response:
        return json.load(response)


def use_ports_from(first):
    """Makes the search for unused ports continue at `first`."""
    global _ports
    _ports = itertools.count(first)


def free_ports(count):
    """Returns the first of `count` consecutive unused ports."""
    while True:
        ports = list(itertools.islice(_ports, count))
        with contextlib.suppress(OSError):
            for port in ports:
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            return ports[0]


def free_address():
    """Returns an unused `127.0.0.1:PORT`."""
    return f"127.0.0.1:{free_ports(1)}"


def bench_key(index, count):
    """Returns a key of `holdfast bench --keys COUNT`."""
    return f"k{index * (10**15 // count):015}"


def describe_report(report):
    """Formats the JSON output of `holdfast bench` as one line."""
    p50, p99 = (report["latency"][name] / 1000 for name in ("p50_us", "p99_us"))
    return (
        f"{report['workload']}, {report['clients']} clients: {report['operations_per_second']:.0f}"
        f" ops/s, p50 {p50:.2f} ms, p99 {p99:.2f} ms, errors: {report['errors'] or 'none'}"
    )


class Loops(contextlib.AbstractContextManager):
    """Threads that each repeat a step until they are stopped."""

    def __init__(self):
        self.stopped = threading.Event()
        self.threads = concurrent.futures.ThreadPoolExecutor(max_workers=32)
        self.futures = []

    def repeat(self, step, pause_seconds):
        def loop():
            while not self.stopped.wait(pause_seconds):
                step()

        self.futures.append(self.threads.submit(loop))

    def raise_failure(self):
        for future in self.futures:
            if future.done():
                future.result()

    def __exit__(self, *_):
        self.stopped.set()
        self.threads.shutdown()
        self.raise_failure()


class Process:
    """A restartable background process that writes its output to a log file."""

    def __init__(self, name, argv, log_path, options):
        self.name = name
        self.argv = [str(argument) for argument in argv]
        self.log_path = log_path
        self.options = {"stdin": subprocess.DEVNULL, "start_new_session": True, **options}
        self.start()

    def start(self):
        with open(self.log_path, "ab") as output:
            self.child = subprocess.Popen(self.argv, stdout=output, stderr=output, **self.options)

    def is_running(self):
        return self.child.poll() is None

    def kill(self):
        """Sends SIGKILL to the process group."""
        if self.is_running():
            os.killpg(self.child.pid, signal.SIGKILL)
            self.child.wait()

    def interrupt(self):
        """Sends SIGINT and returns the exit code."""
        self.child.send_signal(signal.SIGINT)
        return self.child.wait(TIMEOUT)

    def output(self):
        return self.log_path.read_text(errors="replace")

    def wait_for(self, description, condition):
        """Like `wait_for`, but fails at once if the process exits."""

        def check():
            assert self.is_running(), f"{self.name} exited:\n{self.output()[-2000:]}"
            return condition()

        return wait_for(f"{self.name}: {description}", check)

    def wait_for_output(self, text):
        self.wait_for(repr(text), lambda: text in self.output())

    def cpu_seconds(self):
        user, system = Path(f"/proc/{self.child.pid}/stat").read_text().split()[13:15]
        return (int(user) + int(system)) // os.sysconf("SC_CLK_TCK")

    def memory_mib(self):
        """Returns the current and the peak resident set size."""
        status = Path(f"/proc/{self.child.pid}/status").read_text()
        return [int(re.search(rf"{name}:\s*(\d+)", status)[1]) >> 10 for name in ("VmRSS", "VmHWM")]


class Sandbox(contextlib.ExitStack):
    """Owns the processes and the temporary directory of one test. Only the logs outlive it."""

    def __init__(self, name):
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="compat-")))
        self.logs = tools.DIRECTORY / "logs" / name
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)

    def spawn(self, name, *argv, **options):
        process = Process(name, argv, self.logs / f"{name}.log", options)
        self.callback(process.kill)
        return process


class Etcdctl:
    """Runs etcdctl with fixed endpoints and flags."""

    def __init__(self, urls, *flags):
        timeouts = ["--dial-timeout=60s", "--command-timeout=60s"]
        program = tools.install("etcd") / "etcdctl"
        self.argv = [program, f"--endpoints={','.join(urls)}", *timeouts, *flags]

    def __call__(self, *arguments, **options):
        """Returns the words of the output."""
        return command(*self.argv, *arguments, **options).split()

    def json(self, *arguments, **options):
        return json.loads(command(*self.argv, "--write-out=json", *arguments, **options))


class Kubeadm:
    """Runs kubeadm. `pki` has the certificates that it makes for a control plane and its etcd."""

    def __init__(self, sandbox):
        self.directory = sandbox.directory
        self.pki = self.directory / "kubeadm"
        self.etcd_ca = self.pki / "etcd/ca.crt"
        self.phase("certs", "all")

    def pair(self, name):
        return self.pki / f"{name}.crt", self.pki / f"{name}.key"

    def phase(self, *arguments, **settings):
        """Runs a phase of `kubeadm init`, and returns all of its output."""
        settings.update(
            kind="ClusterConfiguration",
            kubernetesVersion="v1.34.3",
            certificatesDir=str(self.pki),
            apiServer={"certSANs": ["127.0.0.1"]},
        )
        node = {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"}}
        documents = [{"apiVersion": "kubeadm.k8s.io/v1beta4", **it} for it in (node, settings)]
        config = self.directory / "kubeadm.yaml"
        config.write_text("\n---\n".join(map(json.dumps, documents)))
        argv = [tools.install("kubernetes") / "kubeadm", "init", "phase", *arguments]
        environment = {**os.environ, "KUBEADM_INIT_DRYRUN_DIR": self.directory}
        return command("sh", "-c", '"$@" 2>&1', "sh", *argv, "--config", config, env=environment)


class Etcd:
    """A real etcd with one member. `endpoints` are `HOST:PORT`, and `urls` add the scheme."""

    tool = "etcd"

    def __init__(self, sandbox, *flags, kubeadm=None):
        self.endpoints, tls = [free_address()], None
        self.urls = [f"{'https' if kubeadm else 'http'}://{self.endpoints[0]}"]
        if kubeadm:
            cert, key = kubeadm.pair("etcd/server")
            flags += (f"--cert-file={cert}", f"--key-file={key}")
            flags += (f"--trusted-ca-file={kubeadm.etcd_ca}", "--client-cert-auth")
            tls = ssl.create_default_context(cafile=kubeadm.etcd_ca)
            tls.load_cert_chain(cert, key)
        self.process = sandbox.spawn(
            "etcd",
            tools.install(self.tool) / "etcd",
            f"--data-dir={sandbox.directory}/etcd",
            f"--listen-client-urls={self.urls[0]}",
            f"--advertise-client-urls={self.urls[0]}",
            f"--listen-peer-urls=http://{free_address()}",
            *flags,
        )
        self.process.wait_for("health", lambda: "true" in http_get(f"{self.urls[0]}/health", tls))
        self.version = json.loads(http_get(f"{self.urls[0]}/version", tls))["etcdserver"]


class Holdfast:
    """A Holdfast cluster. `endpoints` are the routers' `HOST:PORT`, and `urls` add the scheme.

    With `tls`, the cluster also requires credentials. With `kubeadm` too, the routers use the
    certificates of its etcd, and authentication stays off.
    """

    # The default budget assumes that a store has the machine to itself.
    store_settings = {"HOLDFAST_STORE_MEMORY_BYTES": "1GiB"}

    def __init__(self, sandbox, stores=3, routers=2, tls=False, kubeadm=None):
        self.sandbox = sandbox
        self.tls = tls
        self.pki = sandbox.directory / "pki"
        self.ca = self.pki / "ca.pem"
        scheme = "https" if tls else "http"
        admin, rpc = free_address(), free_address()
        self.endpoints = [free_address() for _ in range(routers)]
        self.urls = [f"{scheme}://{endpoint}" for endpoint in self.endpoints]
        self.cli_environment = {
            "HOLDFAST_PLACEMENT": f"{scheme}://{admin}",
            "HOLDFAST_ROUTER": self.urls[0],
        }
        if tls:
            self.cli("cert", "create-ca", "--out", self.pki)
            cert, key = self.certificate("create-client", "admin", "--admin")
            self.cli_environment.update(
                HOLDFAST_CA=self.ca, HOLDFAST_CERT=cert, HOLDFAST_CERT_KEY=key
            )

        router_flags = []
        if kubeadm:
            cert, key = kubeadm.pair("etcd/server")
            router_flags += ["--auth", f"--client-ca={kubeadm.etcd_ca}"]
            router_flags += [f"--client-tls-cert={cert}", f"--client-tls-key={key}"]
            both = self.cli_environment["HOLDFAST_CA"] = self.pki / "both.pem"
            both.write_text(self.ca.read_text() + kubeadm.etcd_ca.read_text())

        bootstrap = [f"--rpc={rpc}", f"--members=placement-1={rpc}", "--bootstrap"]
        self.join = f"--placement={rpc}"
        self.placement = self._spawn("placement", 1, admin, *bootstrap)
        self.stores = [self.spawn_store(number) for number in range(1, stores + 1)]
        self.routers = [
            self._spawn("router", number, endpoint, self.join, *router_flags)
            for number, endpoint in enumerate(self.endpoints, 1)
        ]
        self.processes = [self.placement, *self.stores, *self.routers]
        self.wait_until_ready()
        if tls and not kubeadm:
            self.cli("token", "create", "--name=root", "--role=admin")

    def certificate(self, kind, name, *flags):
        """Runs `holdfast cert KIND` and returns the paths of the certificate and its key."""
        self.cli("cert", kind, "--ca", self.pki, "--out", self.pki, "--name", name, *flags)
        return self.pki / f"{name}.pem", self.pki / f"{name}-key.pem"

    def _spawn(self, role, number, address, *flags):
        name = f"{role}-{number}"
        argv = [HOLDFAST, role, f"--http={address}", *flags]
        if role != "router":
            argv += [f"--name={name}", f"--data-dir={self.sandbox.directory / name}"]
        if self.tls:
            cert, key = self.certificate("create-node", name, "--role", role)
            argv += [f"--tls-ca={self.ca}", f"--tls-cert={cert}", f"--tls-key={key}"]
        environment = {**self.store_settings, **os.environ}
        return self.sandbox.spawn(name, *self.wrapper(role, number), *argv, env=environment)

    def wrapper(self, role, number):
        """Returns the prefix of a server's command. Subclasses override this."""
        return []

    def spawn_store(self, number):
        return self._spawn("store", number, free_address(), f"--rpc={free_address()}", self.join)

    def recreate(self):
        """Replaces the cluster with an empty one that has the same addresses and certificates."""
        for process in self.processes:
            process.kill()
        for process in [self.placement, *self.stores]:
            shutil.rmtree(self.sandbox.directory / process.name)
        for process in self.processes:
            process.start()
        self.wait_until_ready()

    def wait_until_ready(self):
        """Waits until every range is fully replicated and every router serves reads."""
        for router, url in zip(self.routers, self.urls):
            router.wait_for("a read", lambda: self.cli("kv", "count", "--router", url))
        wait_for("full replication", self._is_replicated)

    def _is_replicated(self):
        status = self.cli_json("status")
        return (
            status["stores"].get("up") == len(self.stores)
            and status["under_replicated_ranges"] == 0
            and status["sequencer"] is not None
            and status["sequencer"]["voters"] >= 3
        )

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
        argv = [HOLDFAST, "kv", "import", f"--timeout={TIMEOUT}s", "-"]
        process = self.sandbox.spawn("import", *argv, **options)
        with contextlib.suppress(BrokenPipeError), process.child.stdin as pipe:
            for key, value in rows:
                row = {"key": key, "value_base64": base64.b64encode(value).decode()}
                pipe.write(f"{json.dumps(row)}\n".encode())
        assert process.child.wait(TIMEOUT) == 0, process.output()

    def cli(self, *arguments):
        """Runs a `holdfast` command as an admin and returns its output."""
        return command(HOLDFAST, *arguments, env=self.cli_environment)

    def spawn_cli(self, name, *arguments):
        """Like `cli`, but in the background."""
        return self.sandbox.spawn(name, HOLDFAST, *arguments, env=self.cli_environment)

    def cli_json(self, *arguments):
        return json.loads(self.cli(*arguments, "--output=json"))

    def client_certificate(self, name, role):
        """Returns the paths of a new certificate and its key. The cluster must use TLS."""
        grant = [f"--name={name}", f"--certificate={name}", f"--role={role}"]
        self.cli("token", "create", *grant)
        cert, key = self.certificate("create-client", name)
        self._wait_for_access(f"--cert={cert}", f"--cert-key={key}")
        return cert, key

    def token(self, name, role="read-write", prefix=None):
        """Returns a new token. The cluster must use TLS."""
        flags = [f"--prefix={prefix}"] if prefix else []
        token = self.cli("token", "create", f"--name={name}", f"--role={role}", *flags).strip()
        self._wait_for_access(f"--token={token}", *flags)
        return token

    def _wait_for_access(self, *flags):
        """Waits until a new credential has reached every router."""
        count = [HOLDFAST, "kv", "count", f"--ca={self.ca}", *flags]
        for url in self.urls:
            wait_for("the credential", lambda: command(*count, f"--router={url}", env={}))

    def split(self, *keys):
        """Makes each key the start of a range."""
        flags = [f"--key={key}" for key in keys]
        # A split can fail while the scheduler changes the range. A retry skips the finished ones.
        wait_for("the splits", lambda: self.cli("range", "split", *flags))
