"""Builds the image with Buildah, and runs it in a private network.

Buildah's chroot isolation also works inside a CI container. It applies the image's user and
environment, volumes, capabilities and a seccomp filter, but has no cgroups and no PID namespace.
"""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import signal
import socket
import ssl
from pathlib import Path

import tools
from harness import HOLDFAST, NETWORK_ERRORS, TIMEOUT, assert_equal, command, wait_for
from zones import CLONE_NEWNET, libc

DEPLOY = tools.REPOSITORY / "deploy"
BASE = "localhost/base"


class Buildah:
    """Runs Buildah with private storage, which starts with the image BASE."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        # The default temporary directory may be on an overlay, which cannot hold another one.
        root = tools.DIRECTORY / f"buildah-{os.getpid()}"
        self.argv = ["buildah", f"--root={root}", f"--runroot={root}/run"]
        self.argv.append("--storage-driver=overlay")
        sandbox.callback(shutil.rmtree, root)
        sandbox.callback(self, "rm", "--all")
        base = self("from", "scratch")
        self("add", base, tools.install("debian").parent, "/")
        self("commit", "--rm", base, BASE)

    def __call__(self, *arguments):
        return command(*self.argv, *arguments).strip()

    def build(self):
        """Builds the image `holdfast` around the binary under test."""
        context = self.sandbox.directory / "context"
        shutil.copytree(DEPLOY, context / "deploy")
        shutil.copy(tools.REPOSITORY / ".dockerignore", context)
        shutil.copy(tools.REPOSITORY / "LICENSE", context)
        shutil.copy(HOLDFAST, context / "holdfast")
        flags = ["--build-arg=BINARY=prebuilt", f"--build-arg=BASE={BASE}", "--pull=never"]
        flags += ["--isolation=chroot", "--tag=holdfast", f"--file={context}/deploy/Dockerfile"]
        self("bud", *flags, context)
        self.config = json.loads(self("inspect", "--type=image", "holdfast"))["OCIv1"]["config"]

    def unpack(self, image):
        """Returns a writable copy of an image's file system."""
        return Path(self("mount", self("from", image)))


class Network:
    """A bridge without a link to the host. The calling thread is on it until the sandbox closes.

    The file `hosts` replaces DNS.
    """

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.numbers = itertools.count(2)
        self.hosts = sandbox.directory / "hosts"
        self.hosts.touch()
        self.addresses = {}
        self.set_names({"localhost": "127.0.0.1"})

        sandbox.callback(libc, "setns", self._open_namespace(), CLONE_NEWNET)
        self.namespace = self._enter_new_namespace()
        command("ip", "link", "add", "hub", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        command("ip", "address", "add", "10.78.0.1/16", "dev", "hub")

    def _open_namespace(self):
        return self.sandbox.enter_context(open("/proc/thread-self/ns/net")).fileno()

    def _enter_new_namespace(self):
        libc("unshare", CLONE_NEWNET)
        command("ip", "link", "set", "lo", "up")
        return self._open_namespace()

    def add_host(self):
        """Returns a new address, and the prefix of commands that run at it."""
        number = next(self.numbers)
        address, link = f"10.78.{number >> 8}.{number & 255}", f"host{number}"
        path = f"/proc/{os.getpid()}/fd/{self._enter_new_namespace()}"
        libc("setns", self.namespace, CLONE_NEWNET)

        prefix = ["nsenter", f"--net={path}"]
        command("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", path)
        command("ip", "link", "set", link, "master", "hub", "up")
        command(*prefix, "ip", "address", "add", f"{address}/16", "dev", "eth0")
        command(*prefix, "ip", "link", "set", "eth0", "up")
        return address, prefix

    def set_names(self, addresses):
        self.addresses.update(addresses)
        lines = [f"{address} {name}\n" for name, address in self.addresses.items() if address]
        # Overwrite without truncating, so that a concurrent lookup never finds the file empty.
        with open(self.hosts, "r+") as file:
            file.write("".join(lines).ljust(2048))


class Container:
    """A container of the image. `mounts` are tuples of a source, a target and `read_only`."""

    def __init__(self, buildah, network, name, environment, mounts):
        self.sandbox, self.name = buildah.sandbox, name
        self.address, prefix = network.add_host()

        # Buildah has no read-only root, so cover the directories that any user can write to.
        empty = self.sandbox.directory / "empty"
        empty.mkdir(exist_ok=True)
        unmounted = {"/tmp", "/var/tmp"} - {target for _, target, _ in mounts}
        mounts = [*mounts, *((empty, target, True) for target in unmounted)]
        mounts.append((network.hosts, "/etc/hosts", True))

        flags = ["--isolation=chroot", "--cap-drop=all", "--no-hosts", f"--hostname={name}"]
        flags += [f"--env={key}={value}" for key, value in environment.items()]
        for source, target, read_only in mounts:
            flags.append(f"--volume={source}:{target}:{'ro' if read_only else 'rw'}")

        # Buildah could prefer the image's anonymous volume to a mount at the same path.
        container = buildah("from", "holdfast")
        buildah("config", "--volume=-", container)
        self.prefix = [*prefix, *buildah.argv, "run", *flags, container, "--"]

    def run(self, *argv):
        return command(*self.prefix, *argv)

    def start(self, *argv):
        self.arguments = list(argv[1:])
        self.process = self.sandbox.spawn(self.name, *self.prefix, *argv)
        self.sandbox.callback(self._kill)

    def stop(self, grace_seconds):
        """Sends SIGTERM to the main process, which must exit cleanly."""

        def is_main(pid):
            return Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1:-1] == self.arguments

        os.kill(next(filter(is_main, descendants(self.process.child.pid))), signal.SIGTERM)
        assert_equal(self.process.child.wait(grace_seconds), 0)

    def _kill(self):
        if self.process.is_running():
            for pid in descendants(self.process.child.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self.process.child.wait(TIMEOUT)


def descendants(pid):
    """Returns the IDs of a process's descendants, with parents before their children."""
    lines = command("ps", "-e", "-o", "pid=,ppid=").splitlines()
    pairs = [tuple(map(int, line.split())) for line in lines]
    found = [pid]
    for ancestor in found:
        found += [child for child, parent in pairs if parent == ancestor]
    return found[1:]


def request(address, port, tls, name, method, path, body=None, headers=()):
    """Returns the status and body from `address`, whose certificate must match `name`."""
    with contextlib.closing(http.client.HTTPConnection(name, port)) as connection:
        plain = socket.create_connection((address, port), TIMEOUT)
        connection.sock = tls.wrap_socket(plain, server_hostname=name)
        connection.request(method, path, body, dict(headers))
        response = connection.getresponse()
        return response.status, response.read().decode()


def probe(address, port, path):
    """Sends an HTTPS probe. Like the kubelet, it does not verify the certificate."""
    with contextlib.suppress(*NETWORK_ERRORS):
        tls = ssl._create_unverified_context()
        return request(address, port, tls, address, "GET", path)[0] == 200
    return False


def wait_until_healthy(cli):
    """Waits until the cluster has three servers and no problem. `cli` runs an admin command."""

    def is_healthy():
        status = json.loads(cli("status", "--output=json"))
        return status["health"] == "ok" and status["stores"].get("up") == 3

    wait_for("a healthy cluster", is_healthy)


def check_restore(cli, location):
    """Asserts that a backup has the key `greeting` with the value `hello`."""
    cli("kv", "put", "greeting", "overwritten")
    cli("backup", "restore", location, "--prefix=greeting", "--overwrite")
    assert_equal(cli("kv", "get", "greeting").strip(), "hello")
