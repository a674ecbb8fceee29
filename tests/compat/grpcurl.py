"""grpcurl finds the services through reflection and calls them, without proto files."""

import json

import tools
from harness import assert_equal, command, fails_with, wait_for
from launcher import Holdfast

SERVICES = [
    "etcdserverpb.KV",
    "etcdserverpb.Lease",
    "etcdserverpb.Watch",
    "grpc.health.v1.Health",
    "holdfast.v1.Cluster",
    "v3electionpb.Election",
    "v3lockpb.Lock",
]


def run(sandbox, _options):
    cluster = Holdfast(sandbox, size=4, tls=True)
    admin, tenant = cluster.token("operator", role="admin"), cluster.token("app")

    def grpcurl(*arguments, flags=(), token=admin):
        program = tools.install("grpcurl") / "grpcurl"
        access = ["-cacert", cluster.ca, "-H", f"authorization: Bearer {token}"]
        return command(program, *access, *flags, cluster.endpoints[0], *arguments)

    def call(method, token=admin, **request):
        return json.loads(grpcurl(method, flags=["-d", json.dumps(request)], token=token))

    def store_states():
        stores = call("holdfast.v1.Cluster/ListStores")["stores"]
        return {store["name"]: store["state"] for store in stores}

    listed = grpcurl("list").split()
    for service in SERVICES:
        assert service in listed, listed
        assert "rpc " in grpcurl("describe", service)
    assert_equal(call("grpc.health.v1.Health/Check"), {"status": "SERVING"})

    # Both APIs serve the same keys. These are "key" and "value" in base64.
    call("etcdserverpb.KV/Put", key="a2V5", value="dmFsdWU=")
    assert_equal(cluster.cli("kv", "get", "key").strip(), "value")
    assert_equal(call("etcdserverpb.KV/Range", key="a2V5")["kvs"][0]["value"], "dmFsdWU=")
    with fails_with("etcdserver: key is not provided"):
        call("etcdserverpb.KV/Put")

    # The Go client implements locks and elections itself, so etcdctl does not reach these services.
    lease = call("etcdserverpb.Lease/LeaseGrant", TTL=600)["ID"]
    lock = call("v3lockpb.Lock/Lock", name="a2V5", lease=lease)
    call("v3lockpb.Lock/Unlock", key=lock["key"])
    call("v3electionpb.Election/Campaign", name="a2V5", lease=lease, value="dmFsdWU=")
    assert_equal(call("v3electionpb.Election/Leader", name="a2V5")["kv"]["value"], "dmFsdWU=")

    all_up = {store.name: "up" for store in cluster.stores}
    wait_for("all stores in the list", lambda: store_states() == all_up)
    join = call("holdfast.v1.Cluster/JoinCluster", peer_address="127.0.0.1:7464")
    assert "holdfast store" in join["command"], join
    with fails_with("PermissionDenied"):
        call("holdfast.v1.Cluster/LeaveCluster", token=tenant, node_id="kv4")
    call("holdfast.v1.Cluster/LeaveCluster", node_id="kv4")
    wait_for("kv4 to leave", lambda: store_states().get("kv4") != "up")
