"""Boots three hosts with systemd-nspawn, and installs Holdfast on them.

Two hosts use the Debian package. The third starts with the archive's installer.
"""

import os
import shutil
import signal
from pathlib import Path

from harness import HOLDFAST, TIMEOUT, assert_equal, build_debian_package, command, fails_with
from harness import log, wait_for

from .containers import BASE, DEPLOY, Buildah, Network
from .containers import check_restore, descendants, probe, wait_until_healthy

NAMES = ["kv1", "kv2", "kv3"]

# Gives systemd-nspawn its own /run, and only cgroup v2.
MOUNT = """
mount -t tmpfs none /run
mount -t tmpfs none /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
exec "$@"
"""


def create_cgroup(sandbox, name):
    """Returns a new child of this process's cgroup, so that each systemd manages its own tree."""
    mount = command("findmnt", "--types=cgroup2", "--noheadings", "--output=TARGET").split()[0]
    own = Path("/proc/self/cgroup").read_text().split("0::/")[1].split("\n")[0]
    cgroup = Path(mount, own, f"holdfast-{os.getpid()}-{name}")
    cgroup.mkdir()
    sandbox.callback(command, "find", cgroup, "-type", "d", "-delete")
    return cgroup


class Host:
    """A booted Debian system, with the directory `files` at /mnt."""

    def __init__(self, sandbox, buildah, network, name, files):
        self.address, prefix = network.add_host()
        network.set_names({name: self.address})
        join = ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', create_cgroup(sandbox, name)]
        flags = ["--boot", "--register=no", "--keep-unit", "--link-journal=no", f"--machine={name}"]
        flags += [f"--bind-ro={files}:/mnt", f"--bind-ro={network.hosts}:/etc/hosts"]
        flags.append(f"--directory={buildah.unpack(BASE)}")
        mount = ["unshare", "--cgroup", "--pid", "--fork", "--mount-proc", "sh", "-ec", MOUNT, "sh"]
        self.process = sandbox.spawn(name, *prefix, *join, *mount, "systemd-nspawn", *flags)
        self.process.wait_for_output("Multi-User System")
        self.init = descendants(self.process.child.pid)[1]
        sandbox.callback(self._stop)

    def run(self, *argv):
        shell = ["sh", "-ec", 'cd /mnt; exec "$@"', "sh"]
        path = {"PATH": "/usr/sbin:/usr/bin"}
        return command("nsenter", "--all", f"--target={self.init}", *shell, *argv, env=path)

    def wait_until_ready(self):
        wait_for("readiness", lambda: probe(self.address, 7400, "/ready"))

    def show(self, name):
        return self.run("systemctl", "show", "--value", f"--property={name}", "holdfast").strip()

    def _stop(self):
        try:
            self.process.log_path.write_text(self.run("journalctl"))
        finally:
            os.kill(self.init, signal.SIGKILL)
            self.process.child.wait(TIMEOUT)


def build_next_package(files):
    """Writes next.deb, which has a later version and a changed example configuration."""
    root = files.with_name("next")
    command("dpkg-deb", "--raw-extract", files / "holdfast.deb", root)
    command("sed", "--in-place", "/^Version:/s/$/+next/", root / "DEBIAN/control")
    command("sed", "--in-place", "$a# A new comment.", root / "etc/holdfast/server.toml")
    command("dpkg-deb", "-Znone", "--build", root, files / "next.deb")


def check_nothing_starts(host):
    assert_equal((host.show("ActiveState"), host.show("UnitFileState")), ("inactive", "disabled"))
    with fails_with("disabled"):
        host.run("systemctl", "is-enabled", "holdfast-backup.timer")


def check_upgrade(host):
    """Asserts that a new package changes neither the process nor its configuration."""

    def state():
        return host.show("MainPID"), host.run("cat", "/etc/holdfast/server.toml")

    before = state()
    output = host.run("dpkg", "--install", "--force-confold", "next.deb")
    assert "still runs the previous binary" in output, output
    assert_equal(state(), before)


def check_purge(host):
    """Asserts that a purge keeps the data, the backups and the certificates."""
    kept = ["/var/lib/holdfast", "/srv/backups", "/etc/holdfast/tls", "/etc/holdfast/backup.env"]

    def files():
        return host.run("find", *kept, "-printf", r"%p %s %u\n")

    host.run("systemctl", "stop", "holdfast")
    before = files()
    host.run("dpkg", "--remove", "holdfast")
    host.run("dpkg", "--purge", "holdfast")
    assert_equal(files(), before)
    assert_equal(host.run("find", "/etc/systemd", "-name", "holdfast*"), "")


def run(sandbox, options):
    files = sandbox.directory / "files"
    shutil.copytree(DEPLOY / "systemd", files / "systemd")
    shutil.copy(HOLDFAST, files / "holdfast")
    build_debian_package(files / "holdfast.deb")
    build_next_package(files)
    servers = ",".join(NAMES)
    command(HOLDFAST, "cert", "create-ca", cwd=files)
    command(HOLDFAST, "cert", "create-client", "--name=backup", "--admin", cwd=files)
    buildah, network = Buildah(sandbox), Network(sandbox)
    hosts = [Host(sandbox, buildah, network, name, files) for name in NAMES]
    first, second, third = hosts
    installers = ["holdfast-setup", "holdfast-setup", "systemd/install"]

    def cli(*arguments):
        variables = ["HOLDFAST_ROUTER=https://kv1:7400", "HOLDFAST_PLACEMENT=https://kv1:7410"]
        flags = ["--ca=ca.pem", "--cert=backup.pem", "--cert-key=backup-key.pem"]
        return first.run("env", *variables, "holdfast", *arguments, *flags)

    log("installing the servers")
    for host in (first, second):
        host.run("dpkg", "--install", "holdfast.deb")
        check_nothing_starts(host)
        host.run("test", "!", "-e", "/var/lib/holdfast")
    command(HOLDFAST, "cert", "create-node", f"--name={servers}", cwd=files)
    with fails_with("separate the hosts with commas"):
        first.run("holdfast-setup", "server", NAMES[0], *NAMES)
    for name, host, installer in zip(NAMES, hosts, installers):
        host.run(installer, "server", name, servers)
    wait_until_healthy(cli)
    cli("kv", "put", "greeting", "hello")

    log("backing up")
    with fails_with("cannot write to /var"):
        first.run("holdfast-setup", "backup", "/var", servers)
    with fails_with("name a permanent directory"):
        first.run("holdfast-setup", "backup", "/var/tmp/backups", servers)
    first.run("holdfast-setup", "backup", "/srv/backups/holdfast", servers)
    first.run("systemctl", "is-active", "holdfast-backup.timer")
    first.run("systemctl", "start", "holdfast-backup")
    check_restore(cli, "/srv/backups/holdfast")
    with fails_with("Permission denied"):
        first.run("runuser", "--user=holdfast", "cat", "/etc/holdfast/tls/backup-key.pem")
    third.run("systemd/install", "backup", "/srv/backups/holdfast", servers)
    third.run("systemctl", "is-active", "holdfast-backup.timer")

    log("reinstalling and restarting each server")
    for name, host, installer in zip(NAMES, hosts, installers):
        host.run(installer, "server", name, servers)
        host.run("systemctl", "stop", "holdfast")
        assert_equal(host.show("Result"), "success")
        host.run("systemctl", "start", "holdfast")
        host.wait_until_ready()

    log("upgrading the package, and moving the third host to it")
    for host in hosts:
        check_upgrade(host)
    third.run("rm", "/etc/systemd/system/holdfast.service")
    third.run("systemctl", "reenable", "holdfast")
    assert third.show("FragmentPath").endswith("/lib/systemd/system/holdfast.service")
    assert_equal(third.show("UnitFileState"), "enabled")

    log("removing the package from a running server")
    second.run("dpkg", "--remove", "holdfast")
    assert_equal(second.show("MainPID"), "0")
    second.run("dpkg", "--install", "next.deb")
    assert_equal(second.show("MainPID"), "0")
    second.run("systemctl", "start", "holdfast")
    second.wait_until_ready()

    log("purging the package, and installing it again")
    check_purge(first)
    first.run("dpkg", "--install", "holdfast.deb")
    check_nothing_starts(first)
    first.run("holdfast-setup", "server", NAMES[0], servers)
    wait_until_healthy(cli)

    log("killing a server")
    first.run("systemctl", "kill", "--signal=KILL", "holdfast")
    wait_for("a restart", lambda: first.show("NRestarts") == "1")
    first.wait_until_ready()
    assert_equal(cli("kv", "get", "greeting").strip(), "hello")
