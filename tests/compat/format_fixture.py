"""Writes tests/fixtures/RELEASE.tar.gz, which tests/tests/cluster/format_fixtures.rs opens.

The archive has the data directories of a cluster, a backup of it, and `expected.json` with the
cluster's responses. TTLs and idempotency keys last for 95 years. History does not expire in the
archive, because the sequencer clock does not advance while a cluster is stopped.
"""

import json
import os
import re
import urllib.request

import harness
import tools
from harness import TIMEOUT, assert_equal, command, wait_for
from launcher import SeparateRoles

LIFETIME_SECONDS = 3_000_000_000
LARGE_BYTES = 64 << 10
ENVIRONMENT = {
    "HOLDFAST_ROUTER_LIMITS": f"idempotency_window_ms={LIFETIME_SECONDS * 1000}",
    # The smallest memtables, so that a few MiB flush the Raft log.
    "HOLDFAST_STORE_MEMORY_BYTES": "128MiB",
}
SETTINGS = {
    "history_retention_seconds": 86_400,
    "split_bytes": 80 << 20,
    "schedulers": dict.fromkeys(["merge", "balance", "balance_leaders", "hot"], False),
}
RULE = {"prefix": "rule/", "replicas": 3, "forbid": ["disk=hdd"], "max_bytes": 1 << 30}
LIMITS = {"requests_per_second": 1000, "bytes_per_second": 1 << 20, "concurrent_requests": 10}
ROLE = {
    "name": "reader",
    "permissions": [{"access": "read", "keys": {"key": "a/", "range_end": "a0"}}],
}
# The first phase of writes ends up in SSTs, and the second only in WALs.
PHASES = ["flushed", "unflushed"]


class Api:
    def __init__(self, url):
        self.url = url
        self.headers = {"content-type": "application/json"}

    def __call__(self, method, path, body=None, **headers):
        """Sends bytes or JSON, and returns the JSON response, if any."""
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        request = urllib.request.Request(self.url + path, data, self.headers | headers)
        request.method = method
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return json.loads(response.read() or "null")

    def record(self, path, *fields):
        """Returns `{path: response}`, with only the given fields of the response."""
        response = self("GET", path)
        assert response.get("next_cursor") is None, f"{path} has several pages"
        return {path: {field: response[field] for field in fields}}

    def record_items(self, path, *fields):
        """Like `record`, for the fields of each item in a list. An absent field must stay so."""
        items = self("GET", path)["items"]
        return {path: {"items": [{field: item.get(field) for field in fields} for item in items]}}


def write_placement_state(cluster, placement):
    placement("PATCH", "/v1/config", SETTINGS)
    cluster.split("h", "rule/", "rule0")
    placement("PUT", "/v1/rules/fixture", RULE)
    token = cluster.cli("token", "create", "--name=fixture", "--role=admin").strip()
    cluster.cli("token", "require", "off", f"--token={token}")
    placement("POST", "/v1/roles", ROLE)
    placement("POST", "/v1/users", {"name": "app", "password": "the fixture's password"})
    placement("POST", "/v1/users/app/grant", {"role": ROLE["name"]})
    placement("PUT", "/v1/users/app/limits", LIMITS)
    # The placement driver writes its first snapshot after 10,000 log entries.
    for _ in range(10_000):
        placement("PATCH", "/v1/config", {})
    wait_for("a snapshot", (cluster.sandbox.directory / "placement-1/state/SNAPSHOT").exists)
    # This change is only in the log.
    placement("PATCH", "/v1/config", {"max_operators": 48})


def write_keys(router, phase, lease):
    """Writes each kind of row. Returns an idempotent request and its response."""
    router("POST", "/v1/leases", {"id": str(lease), "ttl": LIFETIME_SECONDS})
    value = phase.encode()
    for path, body in {
        f"binary/{phase}%00%FF": bytes(range(256)),
        f"deleted/{phase}": value,
        f"empty/{phase}": b"",
        f"large/{phase}": (value * LARGE_BYTES)[:LARGE_BYTES],
        f"a/leased/{phase}?lease={lease}": value,
        f"z/leased/{phase}?lease={lease}": value,
        f"rule/{phase}": value,
        f"ttl/{phase}?ttl={LIFETIME_SECONDS}": value,
        "overwritten": value.ljust(LARGE_BYTES),
    }.items():
        router("PUT", f"/v1/kv/{path}", body)
    router("DELETE", f"/v1/kv/deleted/{phase}")
    txn = {"then": [{"put": {"key": f"{prefix}/txn/{phase}", "value": phase}} for prefix in "az"]}
    response = router("POST", "/v1/txn", txn, **{"idempotency-key": phase})
    return {"key": phase, "request": txn, "response": response}


def write_data(cluster, router):
    """Returns the idempotent requests, and the revision at the end of the first phase."""
    backup = ["backup", "create", f"file://{cluster.sandbox.directory}/backup"]
    # Enough to flush the Raft log and truncate it.
    for _ in range(160):
        router("PUT", "/v1/kv/padding", b"x" * LARGE_BYTES)
    retries = [write_keys(router, PHASES[0], lease=1)]
    revision = router("GET", "/v1/revision")["revision"]
    cluster.cli(*backup)
    for store in cluster.cli_json("store", "ls"):
        cluster.cli("store", "compact", store["id"])

    retries.append(write_keys(router, PHASES[1], lease=2))
    # A delete in the WAL and the incremental backup, of a key in an SST and the full backup.
    router("DELETE", "/v1/kv/padding")
    cluster.cli(*backup)
    assert_equal(router("GET", "/v1/kv?count=true")["count"], 19)
    return retries, revision


def record(router, placement, revision):
    """Returns the responses that a backup preserves, and those that only the directories do."""
    return {
        "backed_up": {
            "router": router.record("/v1/kv", "items")
            | router.record("/v1/leases/1", "ttl", "keys")
            | router.record("/v1/leases/2", "ttl", "keys"),
            "placement": placement.record("/v1/config", "max_operators", *SETTINGS)
            | placement.record_items("/v1/rules", "name", *RULE)
            | placement.record_items("/v1/roles", *ROLE)
            | placement.record_items("/v1/users", "name", "roles", "has_password", "limits")
            | placement.record_items("/v1/tokens", "name", "role"),
        },
        "not_backed_up": {
            "router": router.record(f"/v1/kv?revision={revision}", "items")
            | router.record("/v1/history/overwritten", "items")
            | router.record("/v1/history/deleted/flushed", "items")
            | router.record("/v1/history/deleted/unflushed", "items"),
            "placement": placement.record("/v1/cluster", "id")
            | placement.record_items("/v1/ranges", "id", "start", "end", "manual_split")
            | placement.record_items("/v1/stores", "id", "name"),
        },
    }


def run(sandbox, _options):
    version = command(harness.HOLDFAST, "--version").split()[1]
    archive = tools.REPOSITORY / f"tests/fixtures/{version}.tar.gz"
    releases = (archive.parent / "releases.toml").read_text()
    minor = version.rpartition(".")[0]
    # 0.1 and 0.2 were released before that file existed.
    released = ["0.1", "0.2", *re.findall(r'(?m)^"(\d+\.\d+)\.', releases)]
    assert minor not in released, f"{minor} is released, so its archive must not be replaced"

    # The directories record the addresses. Test clusters never listen on these ports.
    harness.use_ports_from(9_600)
    cluster = SeparateRoles(sandbox, environment=ENVIRONMENT)
    router = Api(cluster.urls[0])
    placement = Api(cluster.admin_urls[0])
    write_placement_state(cluster, placement)
    cluster.wait_until_ready()
    retries, revision = write_data(cluster, router)
    expected = record(router, placement, revision) | {"retries": retries}

    # The router and one store shut down gracefully, and the other processes crash.
    assert_equal(cluster.routers[0].interrupt(), 0)
    assert_equal(cluster.stores[0].interrupt(), 0)
    for process in cluster.processes:
        process.kill()

    root = sandbox.directory
    for database in (root / "store-1/data", root / "store-1/raft"):
        # Keyspace 0 holds fjall's own metadata.
        assert any(database.glob("keyspaces/[1-9]*/tables/*")), f"{database} has no SST"
        has_writes = any(b"unflushed" in wal.read_bytes() for wal in database.glob("*.jnl"))
        assert has_writes, f"the WAL of {database} lacks the last writes"
    assert any(root.glob("store-1/data/keyspaces/*/blobs/*")), "store-1 has no blob file"
    for path in root.glob("*/IDENTITY"):
        # A process rejects a copied directory unless this field is removed.
        identity = json.loads(path.read_text())
        del identity["inode"]
        path.write_text(json.dumps(identity, indent=2))
    (root / "expected.json").write_text(json.dumps(expected, indent=2))

    # The WALs and RESERVE are preallocated. A store recreates RESERVE.
    flags = ["--sparse", "--hole-detection=raw", "--exclude=RESERVE", "--sort=name"]
    owner = ["--owner=0", "--group=0", "--numeric-owner"]
    command("tar", "-czf", archive, *flags, *owner, *sorted(os.listdir(root)), cwd=root)
    harness.log(f"wrote {archive}: {archive.stat().st_size >> 10} KiB")
