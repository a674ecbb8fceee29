"""Processes, tools and assertions shared by the compatibility tests."""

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
import subprocess
import sys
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


def init():
    """Prepares a program that starts clusters."""
    # All servers are local, so clients must not use a proxy.
    os.environ["no_proxy"] = f"127.0.0.1,{os.environ.get('no_proxy', 'localhost')}"

    # Unwind as on Ctrl-C, so that the sandboxes stop their processes. `just` can forward a signal
    # that this program has already received, which must not interrupt the cleanup.
    def unwind(number, _frame):
        signal.signal(number, signal.SIG_IGN)
        sys.exit(128 + number)

    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, unwind)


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


def build_debian_package(path):
    """Packages the binary under test, without compression because a debug build is large."""
    script = tools.REPOSITORY / "deploy/debian/build.sh"
    environment = {**os.environ, "DPKG_DEB_COMPRESSOR_TYPE": "none"}
    Path(command("bash", script, HOLDFAST, path.parent, env=environment).strip()).rename(path)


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


def cpu_seconds(pid):
    # The name of the process, in parentheses, may contain spaces.
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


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
        return int(cpu_seconds(self.child.pid))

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
        self.etcd_tls = (self.etcd_ca, *self.pair("etcd/server"))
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
