"""Simulated hosts on one network. Needs root, overlayfs, `ip`, `dpkg` and `systemd-sysusers`.

A host has its own network, mount, PID and UTS namespaces, and overlays on the directories that an
installation changes. The scripts in bin/ stand in for SSH and systemd.
"""

import os
import shutil
from pathlib import Path

from harness import command
from zones import CLONE_NEWNET, libc

ADDRESSES = {f"kv{number}": f"10.78.0.{number}" for number in range(1, 6)}

BOOT = """
hostname "$0"
for directory in /etc /usr /var/cache /var/lib /var/log; do
    mkdir -p upper$directory work$directory
    mount -t overlay overlay $directory \
        -o lowerdir=$directory,upperdir=upper$directory,workdir=work$directory
done
cp --remove-destination ../hosts /etc/hosts
echo booted
sleep infinity &
wait
"""


class Hosts:
    """The calling thread, and what it starts, is on the hosts' network until the sandbox closes."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.running = {}
        self.names = sandbox.directory / "hosts"
        entries = {"localhost": "127.0.0.1", **ADDRESSES}.items()
        self.names.write_text("".join(f"{address} {name}\n" for name, address in entries))

        original = sandbox.enter_context(open("/proc/thread-self/ns/net"))
        sandbox.callback(libc, "setns", original.fileno(), CLONE_NEWNET)
        libc("unshare", CLONE_NEWNET)
        # Without a fixed MAC address, a bridge changes its own when a host is added or removed.
        command(*"ip link add hub address 02:00:00:00:00:01 up type bridge".split())
        command(*"ip address add 10.78.0.100/24 dev hub".split())
        command(*"ip link set lo up".split())

    def shell(self, script, **options):
        """Runs a script on the workstation, which can resolve the hosts and log in to them."""
        environment = {
            "PATH": f"{Path(__file__).resolve().parent}/bin:{os.environ['PATH']}",
            "HOSTS_DIRECTORY": self.sandbox.directory,
        }
        script = f"mount --bind {self.names} /etc/hosts\n{script}"
        return command("unshare", "--mount", "bash", "-euc", script, env=environment, **options)

    def boot(self, name):
        """Starts a host with an empty disk."""
        disk = self.sandbox.directory / name
        (disk / "home").mkdir(parents=True)
        (disk / "home/exits").touch()
        (disk / "home/journal").symlink_to(self.sandbox.logs / f"{name}.log")

        unshare = "unshare --net --mount --uts --pid --kill-child --mount-proc".split()
        init = self.sandbox.spawn(f"{name}-boot", *unshare, "bash", "-euc", BOOT, name, cwd=disk)
        init.wait_for_output("booted")
        init.log_path.unlink()
        self.running[name] = init

        pid = command("pgrep", "--parent", init.child.pid).strip()
        (disk / "pid").write_text(pid)
        self.shell(f"""
            ip link add {name} up master hub type veth peer name eth0 netns {pid}
            ssh root@{name} ip address add {ADDRESSES[name]}/24 dev eth0
            ssh root@{name} ip link set eth0 up
            ssh root@{name} ip link set lo up
        """)

    def destroy(self, name):
        """Erases a host. As in a power failure, its peers see no connection close."""
        command("ip", "link", "delete", name)
        self.running.pop(name).kill()
        disk = self.sandbox.directory / name
        shutil.rmtree(disk.rename(disk.with_suffix(".lost")), ignore_errors=True)

    def exit_codes(self, name):
        """Returns the exit code of each server process that has ended on a host."""
        return list(map(int, (self.sandbox.directory / name / "home/exits").read_text().split()))
