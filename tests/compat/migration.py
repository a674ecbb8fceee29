"""`holdfast kv import --from-etcd` copies an etcd that is being written to, and follows it."""

import random

import grpc
from aetcd import rpc

from harness import HOLDFAST, Etcd, Holdfast, assert_equal, log

KEYS = 3000


class Client:
    def __init__(self, sandbox, server):
        options = [("grpc.max_receive_message_length", -1)]
        channel = sandbox.enter_context(grpc.insecure_channel(server.endpoints[0], options))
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


def run(sandbox, _options):
    etcd, cluster = Etcd(sandbox, "--unsafe-no-fsync"), Holdfast(sandbox, routers=1)
    cluster.split(key(1000).decode(), key(2000).decode())
    source, target = Client(sandbox, etcd), Client(sandbox, cluster)
    leases = [source.grant(600) for _ in range(10)]
    for number in range(KEYS):
        lease = random.choice(leases) if number % 50 == 0 else 0
        source.put(key(number), random.randbytes(100), lease)
    source.put(b"\xff\x00binary", b"")
    source.put(b"large", random.randbytes(1_400_000))

    arguments = ["kv", "import", f"--from-etcd={etcd.urls[0]}", f"--router={cluster.urls[0]}"]
    follower = sandbox.spawn("import", HOLDFAST, *arguments, "--follow")

    def change_until_copied():
        change(source, leases)
        return "following changes" in follower.output()

    follower.wait_for("the copy", change_until_copied)
    source.put(b"expiring", b"", source.grant(3))
    cluster.stores[0].kill()
    for _ in range(30):
        change(source, leases)
    follower.wait_for("expiry", lambda: all(row[0] != b"expiring" for row in source.rows()))
    follower.wait_for("the changes", lambda: target.rows() == source.rows())

    # The cutover must include the changes that the import has not applied yet.
    for _ in range(30):
        change(source, leases)
    assert follower.interrupt() == 0, follower.output()
    log(follower.output().splitlines()[-1])
    assert_copied(source, target)

    # A second import, without --follow, brings an outdated copy up to date.
    source.put(b"large", b"small", leases[0])
    source.kv.DeleteRange(rpc.DeleteRangeRequest(key=key(900), range_end=key(1100)))
    cluster.cli(*arguments, "--prune")
    assert_copied(source, target)

    for client in (source, target):
        client.revoke(leases[0])
    assert_copied(source, target)
