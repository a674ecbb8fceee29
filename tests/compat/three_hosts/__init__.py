"""Follows docs/operations/three-hosts.md on simulated hosts.

Clients write throughout the guide's procedures. No request may fail, and no write may be lost.
"""

import json
import re

import tools
from harness import HOLDFAST, Loops, assert_equal, build_debian_package, log, wait_for

from .client import Client
from .hosts import ADDRESSES, Hosts

GUIDE = tools.REPOSITORY / "docs/operations/three-hosts.md"
MAX_COMMANDS = 20
# Each prefix has one client and one range.
PREFIXES = [f"app/load/{number}/" for number in range(6)]


def blocks(heading):
    """Returns the code blocks of one section of the guide."""
    section = GUIDE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?s)```\w*\n(.*?)\n```", section)


def count_commands(block):
    """Counts a command in a loop once for each host."""
    loop = re.fullmatch(r"(?s)for host in ([\w ]+); do\n(.*)\ndone", block)
    repeats, body = (len(loop[1].split()), loop[2]) if loop else (1, block)
    assert not re.search("[;&|]", body), f"expected one command per line:\n{body}"
    return repeats * len(body.splitlines())


class Operator:
    """Runs the guide's commands in a directory with the Debian package."""

    def __init__(self, sandbox):
        self.hosts = Hosts(sandbox)
        self.servers = ["kv1", "kv2", "kv3"]
        self.directory = sandbox.directory / "workstation"
        self.directory.mkdir()
        (self.directory / "holdfast").symlink_to(HOLDFAST)
        build_debian_package(self.directory / "holdfast.deb")
        (self.directory / "variables").write_text("PATH=$PWD:$PATH")

    def shell(self, script):
        """Runs a script, and keeps its variables for the next one."""
        script = f"set -a; source ./variables\n{script}\nexport -p >variables"
        return self.hosts.shell(script, cwd=self.directory)

    def follow(self, heading, example, actual):
        log(f"{heading}: {actual}")
        (block,) = blocks(heading)
        self.shell(block.replace(example, actual))

    def wait_until_healthy(self):
        """Waits for a healthy cluster of exactly `servers`. Returns its members' roles by name."""
        status = None

        def roles():
            nonlocal status
            status = json.loads(self.shell("holdfast status --output=json"))
            members = {member["name"]: member["role"] for member in status["members"]}
            voters = sorted(role for role in members.values() if role != "learner")
            return (
                status["health"] == "ok"
                and status["stores"]["up"] == len(status["routers"]) == len(self.servers)
                and sorted(members) == self.servers
                and voters == ["follower", "follower", "leader"]
                and members
            )

        try:
            return wait_for("a healthy cluster", roles)
        except AssertionError as error:
            raise AssertionError(f"last status: {status}") from error

    def create(self):
        steps = blocks("Create the cluster")
        count = sum(map(count_commands, steps))
        assert count <= MAX_COMMANDS and f"in {count} commands" in GUIDE.read_text(), count

        for name in self.servers:
            self.hosts.boot(name)
        for block in steps:
            if block == "holdfast status":
                self.wait_until_healthy()
                self.check_credentials_are_required()
                self.check_revoked_certificate_is_rejected()
            self.shell(block)
            if "create-ca" in block:
                # As when a lost cluster is rebuilt with its CA: only the file has the revocation.
                self.shell("holdfast cert create-client --ca pki --out pki --name stolen --admin")
                self.shell("holdfast cert revoke --ca pki pki/stolen.pem")

        # Most users have no such file, so the other procedures run without it.
        (self.directory / "pki/crl.pem").unlink()

    def check_revoked_certificate_is_rejected(self):
        def is_accepted(user, url):
            curl = f"curl --cacert pki/ca.pem --cert pki/{user}.pem --key pki/{user}-key.pem"
            curl += " --output /dev/null --write-out '%{http_code}'"
            return self.shell(f"{curl} {url} || true") in ("200", "404")

        for name in self.servers:
            for path in ("7400/v1/kv/app/hello", "7410/v1/cluster"):
                url = f"https://{name}:{path}"
                assert is_accepted("admin", url) and not is_accepted("stolen", url), url

    def check_credentials_are_required(self):
        curl = "curl --cacert pki/ca.pem --output /dev/null --write-out '%{http_code}'"
        for name in self.servers:
            for path in ("7400/v1/kv/app/hello", "7410/v1/cluster"):
                assert_equal(self.shell(f"{curl} https://{name}:{path}"), "401")

    def replace(self):
        """Replaces the host that founded the cluster, and must not found another."""
        self.hosts.destroy("kv1")
        self.hosts.boot("kv1")
        self.follow("Replace a host", "kv1", "kv1")

    def upgrade(self):
        """Installs the same release again. `just upgrade-test` covers two releases."""
        self.follow("Upgrade the hosts", "kv1 kv2 kv3", " ".join(self.servers))

    def restart(self):
        self.follow("Restart the hosts", "kv1 kv2 kv3", " ".join(self.servers))

    def restart_with_broken_link(self):
        """Restarts a server that can reach the placement leader only through the third."""
        by_role = {role: name for name, role in self.wait_until_healthy().items()}
        name, leader = by_role["follower"], ADDRESSES[by_role["leader"]]
        route = f"ssh root@{name} ip route %s blackhole {leader}"
        self.shell(route % "add")
        self.follow("Restart the hosts", "kv1 kv2 kv3", name)
        self.shell(route % "delete")

    def grow(self):
        for name in ("kv4", "kv5"):
            self.hosts.boot(name)
            self.follow("Add a host", "kv4", name)
            self.shell(f"HOLDFAST_ROUTER+=,https://{name}:7400")
            self.shell(f"HOLDFAST_PLACEMENT+=,https://{name}:7410")
            self.servers.append(name)

        def all_have_replicas():
            ranges = json.loads(self.shell("holdfast range ls --output=json"))
            return len({it["store_id"] for range in ranges for it in range["replicas"]}) == 5

        wait_for("replicas on the new hosts", all_have_replicas)

    def shrink(self):
        for role in ("leader", "follower"):
            name = min(name for name, it in self.wait_until_healthy().items() if it == role)
            exits = self.hosts.exit_codes(name)
            self.follow("Remove a host", "kv4", name)
            wait_for(f"{name} to exit", lambda: self.hosts.exit_codes(name) != exits)
            self.servers.remove(name)


def run(sandbox, _options):
    operator = Operator(sandbox)
    operator.create()
    split = "holdfast range split " + " ".join(f"--key={prefix}" for prefix in PREFIXES[1:])
    wait_for("the splits", lambda: operator.shell(split))

    ca, token = operator.directory / "pki/ca.pem", operator.shell("echo $TOKEN").strip()
    clients = [Client(operator.servers, ca, token, prefix) for prefix in PREFIXES]
    with Loops() as loops:
        for client in clients:
            loops.repeat(client.write_and_read, 0.05)

        def wait_for_writes():
            goals = {client: len(client.acknowledged) + 3 for client in clients}
            for it, goal in goals.items():
                wait_for("writes", lambda: loops.raise_failure() or len(it.acknowledged) >= goal)

        # The last restart shows that servers do not depend on the removed hosts in their lists.
        wait_for_writes()
        for step in ("replace", "upgrade", "restart_with_broken_link", "grow", "shrink", "restart"):
            getattr(operator, step)()
            wait_for_writes()

    operator.wait_until_healthy()
    operator.check_credentials_are_required()
    for name in operator.hosts.running:
        assert_equal((name, set(operator.hosts.exit_codes(name))), (name, {0}))

    written = {f"{key}\t{value}" for it in clients for key, value in it.acknowledged.items()}
    for name in operator.servers:
        scan = f"holdfast kv scan --prefix=app/load/ --limit={len(written) + 1}"
        rows = operator.shell(f"{scan} --router=https://{name}:7400")
        assert_equal(set(rows.splitlines()) ^ written, set())
    log(
        f"{len(written)} writes, {sum(it.retries for it in clients)} retries on another address;"
        f" the slowest request took {max(it.slowest_seconds for it in clients):.1f} s"
    )
