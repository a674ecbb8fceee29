"""Follows the migration guide on an etcd that has TLS and users, and is being written to."""

import os
import random
import re
import signal
import time

import grpc
from aetcd import rpc

import tools
from harness import HOLDFAST, Kubeadm, assert_equal, command, fails_with, log
from launcher import Etcd, Holdfast

KEYS = 3000
LOGIN_TTL_SECONDS = 3

ACCOUNTS = """
etcdctl role add root
etcdctl role add app
etcdctl role add old
etcdctl role grant-permission app readwrite key/ --prefix
etcdctl role grant-permission app read large
etcdctl user add kube-apiserver-etcd-client --no-password
etcdctl user grant-role kube-apiserver-etcd-client root
for name in root app old; do
    etcdctl user add $name:$name-password
    etcdctl user grant-role $name $name
done
etcdctl user grant-role app old
etcdctl auth enable
"""

LATER_ACCOUNTS = """
etcdctl role revoke-permission app large
etcdctl user delete old
etcdctl role delete old
etcdctl user add new:new-password
"""


class Guide:
    """The commands of the guide, by step, and the environment that it asks for."""

    def __init__(self, sandbox, kubeadm, etcd, cluster):
        text = (tools.REPOSITORY / "docs/operations/migrate-from-etcd.md").read_text()
        blocks = [block.strip() for block in re.findall(r"(?s)```sh\n(.*?)```", text)]
        self.enable_auth, self.follow, self.set_password, self.compact = blocks
        self.copy = self.follow.replace("--follow", "")
        self.sandbox = sandbox
        (sandbox.directory / "holdfast").symlink_to(HOLDFAST)
        cert, key = kubeadm.pair("etcd/healthcheck-client")
        self.environment = {
            "PATH": f"{sandbox.directory}:{tools.install('etcd')}:{os.environ['PATH']}",
            "ETCDCTL_ENDPOINTS": etcd.urls[0],
            "ETCDCTL_CACERT": kubeadm.etcd_ca,
            "ETCDCTL_CERT": cert,
            "ETCDCTL_KEY": key,
            "ETCDCTL_DIAL_TIMEOUT": "60s",
            "ETCDCTL_COMMAND_TIMEOUT": "60s",
            **cluster.cli_environment,
        }

    def run(self, script, input="", **variables):
        options = {"env": {**self.environment, **variables}, "cwd": self.sandbox.directory}
        return command("sh", "-ec", script, input=input, **options)

    def start_import(self):
        return self.sandbox.spawn("import", "sh", "-c", f"exec {self.follow}", env=self.environment)

    def cut_over(self, follower):
        assert follower.interrupt() == 0, follower.output()
        log("; ".join(follower.output().splitlines()[-2:]))
        self.run(self.compact)


class Client:
    def __init__(self, sandbox, kubeadm, server):
        cert, key = kubeadm.pair("apiserver-etcd-client")
        files = [file.read_bytes() for file in (kubeadm.etcd_ca, key, cert)]
        tls = grpc.ssl_channel_credentials(*files)
        options = [("grpc.max_receive_message_length", -1)]
        channel = sandbox.enter_context(grpc.secure_channel(server.endpoints[-1], tls, options))
        self.kv, self.leases = rpc.KVStub(channel), rpc.LeaseStub(channel)

    def put(self, key, value, lease=0):
        self.kv.Put(rpc.PutRequest(key=key, value=value, lease=lease))

    def grant(self, ttl):
        return self.leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=ttl)).ID

    def revoke(self, lease):
        self.leases.LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease))

    def read_all(self):
        return self.kv.Range(rpc.RangeRequest(key=b"\0", range_end=b"\0"))

    def rows(self):
        return {(kv.key, kv.value, kv.lease) for kv in self.read_all().kvs}

    def lease_ttls(self):
        listed = self.leases.LeaseLeases(rpc.LeaseLeasesRequest()).leases
        requests = [rpc.LeaseTimeToLiveRequest(ID=lease.ID) for lease in listed]
        return {request.ID: self.leases.LeaseTimeToLive(request).grantedTTL for request in requests}


def key(number):
    return b"key/%04d" % number


def change(source, leases):
    """Makes one change of each kind."""
    first, second, third, fourth = random.sample(range(KEYS), 4)
    source.put(key(first), random.randbytes(50), random.choice([0, *leases]))
    puts = [{"request_put": {"key": key(number), "value": b"txn"}} for number in (second, third)]
    source.kv.Txn(rpc.TxnRequest(success=puts))
    source.kv.DeleteRange(rpc.DeleteRangeRequest(key=key(fourth), range_end=key(fourth + 3)))
    source.revoke(leases.pop(0))
    leases.append(source.grant(random.randrange(600, 900)))


def assert_copied(source, target):
    assert_equal(source.rows() ^ target.rows(), set())
    assert_equal(target.lease_ttls(), source.lease_ttls())
    original, copy = source.read_all(), target.read_all()
    assert copy.header.revision > original.header.revision
    assert all(new.mod_revision > old.mod_revision for old, new in zip(original.kvs, copy.kvs))


def login(name):
    return {"ETCDCTL_USER": name, "ETCDCTL_PASSWORD": f"{name}-password"}


def secure(guide, cluster):
    """Turns authentication on, and checks the cases in which the import must not start."""
    guide.run(ACCOUNTS)
    admin = {"ETCDCTL_CERT": "crt", "ETCDCTL_KEY": "key"}
    admin = {name: f"kubeadm/apiserver-etcd-client.{suffix}" for name, suffix in admin.items()}
    for credential in (admin, login("root")):
        with fails_with("on in etcd but off in Holdfast"):
            guide.run(guide.copy, **credential)

    guide.environment.update(login("root"))
    guide.run(guide.enable_auth)
    with fails_with("cannot list etcd's users"):
        guide.run(f"{guide.copy} --prefix key/", **login("app"))
    cluster.cli("user", "add", "app", "--no-password")
    with fails_with('other rights for user "app"'):
        guide.run(guide.copy)
    cluster.cli("user", "delete", "app")
    assert_equal(cluster.cli("kv", "count").strip(), "0")


def check_accounts(guide, cluster):
    router = {"ETCDCTL_ENDPOINTS": cluster.urls[-1]}
    show = "etcdctl user list; etcdctl role list; etcdctl user get app; etcdctl role get app"
    assert_equal(guide.run(show, **router), guide.run(show))
    guide.run("etcdctl get key/", **router, **login("app"))
    with fails_with("permission denied"):
        guide.run("etcdctl get large", **router, **login("app"))
    # The list also has clients that are not users, such as the admin's certificate.
    passwords = {it["name"] for it in cluster.cli_json("user", "ls") if it.get("has_password")}
    assert_equal(passwords, {"root", "app"})


def run(sandbox, _options):
    kubeadm = Kubeadm(sandbox)
    flags = ["--unsafe-no-fsync", "--bcrypt-cost=4", f"--auth-token-ttl={LOGIN_TTL_SECONDS}"]
    etcd = Etcd(sandbox, *flags, client_tls=kubeadm.etcd_tls)
    cluster = Holdfast(sandbox, tls=True, client_tls=kubeadm.etcd_tls)
    cluster.split(key(1000).decode(), key(2000).decode())
    guide = Guide(sandbox, kubeadm, etcd, cluster)
    source, target = Client(sandbox, kubeadm, etcd), Client(sandbox, kubeadm, cluster)
    leases = [source.grant(600) for _ in range(10)]
    for number in range(KEYS):
        lease = random.choice(leases) if number % 50 == 0 else 0
        source.put(key(number), random.randbytes(100), lease)
    source.put(b"\xff\x00binary", b"")
    source.put(b"large", random.randbytes(1_400_000))

    secure(guide, cluster)
    follower = guide.start_import()

    def change_until_copied():
        change(source, leases)
        return "following changes" in follower.output()

    follower.wait_for("the copy", change_until_copied)
    assert re.search('need a password.*"app"', follower.output()), follower.output()
    guide.run(guide.set_password, input="app-password\n")

    # Each request extends a login, so it expires only while the import is paused.
    follower.child.send_signal(signal.SIGSTOP)
    time.sleep(LOGIN_TTL_SECONDS + 2)
    follower.child.send_signal(signal.SIGCONT)
    etcd.processes[0].wait_for_output("invalid auth token")

    guide.run(LATER_ACCOUNTS)
    source.put(b"expiring", b"", source.grant(3))
    cluster.processes[0].kill()
    for _ in range(30):
        change(source, leases)
    follower.wait_for("expiry", lambda: all(row[0] != b"expiring" for row in source.rows()))
    follower.wait_for("the changes", lambda: target.rows() == source.rows())

    # The cutover must include the changes that the import has not applied yet.
    for _ in range(30):
        change(source, leases)
    guide.cut_over(follower)
    assert_copied(source, target)
    check_accounts(guide, cluster)

    # A second import, without --follow, brings an outdated copy up to date.
    source.put(b"large", b"small", leases[0])
    source.kv.DeleteRange(rpc.DeleteRangeRequest(key=key(900), range_end=key(1100)))
    guide.run(f"{guide.copy} --prune --prefix key/ --skip-users", **login("app"))
    guide.run(f"{guide.copy} --prune")
    assert_copied(source, target)

    for client in (source, target):
        client.revoke(leases[0])
    assert_copied(source, target)
