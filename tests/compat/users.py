"""Compares users, roles and permission checks with etcd's, using random requests.

Each request goes to a random router, so a change must be in force on all of them once it returns.
The responses of Auth calls are compared in full, and otherwise only the errors.
"""

import base64
import collections
import json
import random
import re
import urllib.error
import urllib.request

import grpc
import tools
from aetcd import rpc
from differential import exclusions
from differential.generator import SPLIT_KEYS, Generator
from differential.server import Error
from harness import TIMEOUT, log
from launcher import Etcd, Holdfast

USERS = ["ann", "bo b", "cy/d"]
ROLES = ["r1", "r2", "r3"]
PASSWORDS = ["first-secret", "second\nsecret"]
BOUNDS = [b"\0", b"a", b"b", b"c", b"c\0", b"c/1", b"d", b"f", b"h"]
MAX_KEY_BYTES = 4096
# The generator does not use this ID.
LOCK_LEASE = 99


def add_arguments(parser):
    parser.add_argument("--users-seed", type=int, help="users: seed (default random)")


def run(sandbox, options):
    seed = options.users_seed or (1 if options.short else random.randrange(1, 10**6))
    flags = ["--unsafe-no-fsync", "--max-txn-ops=1024", "--bcrypt-cost=4"]
    # Older versions lack the checks on leases and nested transactions.
    etcd = Etcd(sandbox, *flags, program=tools.install("etcd-latest") / "etcd")
    holdfast = Holdfast(sandbox)
    holdfast.split(*SPLIT_KEYS)
    log(f"etcd {etcd.version}; repeat with --users-seed {seed}")
    test = Comparison([Cluster(sandbox, it) for it in (etcd, holdfast)], random.Random(seed))
    test.set_up()
    test.check_overlong_key()
    test.check_revoked_lease()
    while test.results.total() < (1_500 if options.short else 10_000):
        test.step()
    for (method, result), count in sorted(test.results.items()):
        log(f"{count:7} {method}: {result}")

    logs = "".join(server.output() for server in holdfast.processes)
    assert "Auth/UserAdd" in logs, "changes are audited"
    assert "secret" not in logs and "hf_login" not in logs


def encode(key):
    return base64.b64encode(key).decode()


def abbreviate(request):
    """Formats a request so that a long key does not hide the fields after it."""
    return re.sub(r"(.)\1{31,}", lambda run: f"<{len(run[0])} times {run[1]}>", str(request))[:2000]


def used_leases(request):
    """Returns the leases that a request renews or attaches keys to."""
    if isinstance(request, rpc.LeaseKeepAliveRequest):
        return {request.ID}
    if isinstance(request, rpc.PutRequest):
        return {request.lease} - {0}
    if isinstance(request, rpc.TxnRequest):
        ops = [*request.success, *request.failure]
        inner = [getattr(op, kind) for op in ops if (kind := op.WhichOneof("request"))]
        return set().union(*map(used_leases, inner))
    return set()


class Cluster:
    """Connections to all endpoints, and the latest token of each user."""

    def __init__(self, sandbox, cluster):
        self.urls, self.tokens, self.stubs = cluster.urls, {}, []
        for endpoint in cluster.endpoints:
            channel = sandbox.enter_context(grpc.insecure_channel(endpoint))
            stubs = rpc.KVStub, rpc.LeaseStub, rpc.WatchStub
            self.stubs.append(collections.ChainMap(*(vars(stub(channel)) for stub in stubs)))

    def post(self, user, path, body):
        """Calls the JSON gateway. Returns the response or an Error."""
        headers = {"Authorization": self.tokens[user]} if user in self.tokens else {}
        url = f"{random.choice(self.urls)}/v3/{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT) as reply:
                response = json.load(reply)
        except urllib.error.HTTPError as reply:
            error = json.load(reply)
            # etcd's Lock and Election services lose the codes.
            return Error(path.startswith("auth/") and error["code"], error["message"])

        del response["header"]
        if "token" in response:
            self.tokens[body["name"]] = response.pop("token")
        response.get("perm", []).sort(key=lambda it: sorted(it.items()))
        if path == "lock/lock":
            return self.post(user, "lock/unlock", response)
        if path == "election/campaign":
            calls = "election/proclaim", "election/resign"
            return [self.post(user, call, response) for call in calls]
        return response

    def call(self, user, method, request):
        """Calls gRPC. Returns an Error or None."""
        metadata = [("token", self.tokens[user])] if user in self.tokens else []
        is_stream = method in ("Watch", "LeaseKeepAlive")
        try:
            stub = random.choice(self.stubs)[method]
            reply = stub(iter([request]) if is_stream else request, TIMEOUT, metadata)
            reason = is_stream and getattr(next(reply), "cancel_reason", None)
        except grpc.RpcError as error:
            return Error(error.code().name, error.details())
        if is_stream:
            reply.cancel()
        return Error(None, reason) if reason else None


class ValidKeys(Generator):
    """Avoids revisions, which differ, and empty ranges, for which the needed rights differ."""

    def some_revision(self):
        return 0

    def use_one_key(self, txn):
        super().use_one_key(txn)
        reads = [op.request_range for op in (*txn.success, *txn.failure)]
        for part in (*txn.compare, *reads):
            if b"\0" < part.range_end <= part.key:
                part.range_end = b""

    def span(self, single, wide):
        span = super().span(single, wide)
        is_empty = b"\0" < span.get("range_end", b"") <= span["key"]
        return {"key": span["key"]} if is_empty else span


class Comparison:
    def __init__(self, clusters, rng):
        self.clusters, self.rng = clusters, rng
        self.generator = ValidKeys(rng)
        self.results = collections.Counter()
        self.passwords = {}

    def send(self, user, method, request):
        """Sends a request to both clusters, compares the results and returns etcd's."""
        send = Cluster.post if "/" in method else Cluster.call
        expected, actual = (send(cluster, user, method, request) for cluster in self.clusters)
        assert expected == actual, (
            f"{method} by {user}: {abbreviate(request)}\netcd: {expected}\nholdfast: {actual}"
        )
        self.results[method, expected.text if isinstance(expected, Error) else "ok"] += 1
        return expected

    def auth(self, path, caller="root", **body):
        result = self.send(caller, f"auth/{path}", body)
        if path in ("user/add", "user/changepw") and result == {}:
            self.passwords[body["name"]] = body["password"]
        return result

    def log_in(self, name):
        return self.auth("authenticate", None, name=name, password=self.passwords[name]) == {}

    def set_up(self):
        self.auth("enable")
        self.auth("user/add", name="root", password=PASSWORDS[0])
        self.auth("enable")
        self.auth("user/grant", user="root", role="root")
        self.auth("user/add", name="cert", password="", options={"no_password": True})
        self.auth("user/changepw", name="cert", password=PASSWORDS[0])
        for user, role in zip(USERS, ROLES):
            self.auth("role/add", name=role)
            self.auth("user/add", name=user, password=PASSWORDS[1])
            self.auth("user/grant", user=user, role=role)
        self.log_in("root")
        self.enable()

        self.log_in("cert")
        for name in "ann", "unknown":
            self.auth("authenticate", None, name=name, password="secondsecret")
        for path in "user/delete", "user/revoke", "role/get", "role/add", "role/delete":
            self.auth(path, name="root", role="root")
        self.auth("role/grant", name="r1")
        for path in "user/add", "role/add":
            self.auth(path, name="")

    def check_overlong_key(self):
        """A key that cannot exist in Holdfast needs rights too. Random requests rarely have one."""
        span = {"key": b"d" * (MAX_KEY_BYTES + 1)}
        for method, request in {
            "Range": rpc.RangeRequest(**span),
            "DeleteRange": rpc.DeleteRangeRequest(**span),
            "Txn": rpc.TxnRequest(compare=[span]),
            "Watch": rpc.WatchRequest(create_request=span),
        }.items():
            assert "permission denied" in self.send(USERS[0], method, request).text

    def check_revoked_lease(self):
        """Holdfast removes a revoked lease in the background. No user may notice the delay."""
        key, lease = b"shared", LOCK_LEASE
        put = rpc.PutRequest(key=key, lease=lease)
        self.auth("role/grant", name=ROLES[0], perm={"permType": 2, "key": encode(key)})
        requests = {
            "Put": put,
            "LeaseKeepAlive": rpc.LeaseKeepAliveRequest(ID=lease),
            "LeaseRevoke": rpc.LeaseRevokeRequest(ID=lease),
        }
        for method, request in [*requests.items()] * 5:
            self.send("root", "LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=100_000))
            self.send("root", "Put", put)
            self.send("root", "LeaseRevoke", requests["LeaseRevoke"])
            self.send(USERS[0], method, request)
        self.auth("role/revoke", role=ROLES[0], key=encode(key))

    def enable(self):
        self.auth("enable")
        for user in "root", *USERS:
            self.check_token(user)
            self.log_in(user)

    def check_token(self, user):
        self.send(user, "Range", rpc.RangeRequest(key=b"a"))

    def step(self):
        user, choice = self.rng.choice([*USERS, *USERS, "root"]), self.rng.random()
        if choice < 0.002:
            self.auth("disable")
            self.check_token(user)
            self.enable()
        elif choice < 0.008 and user != "root":
            self.change_password(user)
        elif choice < 0.15:
            self.manage(self.rng.choice([user, "root", "root"]))
        elif choice < 0.2:
            # etcd 3.5.30 checks only the first key of a watch without an upper bound.
            span = self.generator.watched_span(0.3, 0.2)
            if span.get("range_end") != b"\0":
                self.send(user, "Watch", rpc.WatchRequest(create_request=span))
        elif choice < 0.25:
            path = self.rng.choice(["lock/lock", "election/campaign", "election/leader"])
            name = encode(self.rng.choice(BOUNDS) + b"lock")
            self.send(user, "LeaseGrant", rpc.LeaseGrantRequest(ID=LOCK_LEASE, TTL=100_000))
            self.send(user, path, {"name": name, "lease": LOCK_LEASE})
            self.send("root", "LeaseRevoke", rpc.LeaseRevokeRequest(ID=LOCK_LEASE))
        else:
            method, request = self.generator.request()
            # Unlike etcd, Holdfast keeps a lease without keys from other users, and lets the user
            # who granted a lease renew it despite foreign keys.
            if method in ("LeaseGrant", "LeaseRevoke", "LeaseLeases"):
                user = "root"
            if any(self.lacks_keys(lease) for lease in used_leases(request)):
                user = "root"
            if not exclusions.is_documented_difference(request):
                self.send(user, method, request)

    def lacks_keys(self, lease):
        """Returns true if the lease exists in etcd, and has no keys."""
        body = {"ID": str(lease), "keys": True}
        found = self.clusters[0].post("root", "lease/timetolive", body)
        return "grantedTTL" in found and "keys" not in found

    def change_password(self, user):
        for path in self.rng.choice([["user/changepw"], ["user/delete", "user/get", "user/add"]]):
            self.auth(path, name=user, password=self.rng.choice(PASSWORDS))
            self.check_token(user)
        self.auth("user/grant", user=user, role=self.rng.choice(ROLES))
        assert self.log_in(user)

    def manage(self, caller):
        user, role = self.rng.choice(USERS), self.rng.choice(ROLES)
        # Each key has one range in a role, because etcd can otherwise list a range twice.
        key = self.rng.choice(BOUNDS)
        end = (BOUNDS * 2)[BOUNDS.index(key) + ROLES.index(role) + 1] if key != b"c" else b""
        keys = {"key": encode(key), "range_end": encode(end)}
        choices = {
            "role/grant": (20, {"name": role, "perm": {"permType": self.rng.randrange(3), **keys}}),
            "role/revoke": (5, {"role": role, **keys}),
            "role/add": (4, {"name": role}),
            "role/delete": (0.3, {"role": role}),
            "role/get": (4, {"role": role}),
            "role/list": (1, {}),
            "user/grant": (6, {"user": user, "role": role}),
            "user/revoke": (2, {"name": user, "role": role}),
            "user/add": (0.3, {"name": user, "password": ""}),
            "user/get": (3, {"name": user}),
            "user/list": (1, {}),
        }
        [path] = self.rng.choices(list(choices), [weight for weight, _ in choices.values()])
        self.auth(path, caller, **choices[path][1])
        self.auth("status")
