"""Continuous backup to S3 and to a directory during bank transfers, splits and crashes."""

import contextlib
import json
import random
import urllib.error
import urllib.request

import tools
from harness import (
    NETWORK_ERRORS,
    TIMEOUT,
    Loops,
    Sandbox,
    assert_equal,
    fails_with,
    free_address,
    http_get,
    http_post,
    log,
    wait_for,
)
from launcher import Holdfast

ACCOUNTS = [f"bank/{number:02}" for number in range(50)]
OPENING_BALANCE = 100

# Values of 64 KiB. They fill several chunks, so that a command can be killed halfway.
DOCUMENTS = 256


class Directory:
    def __init__(self, sandbox):
        self.path = sandbox.directory / "backup"
        self.url = self.path.as_uri()
        self.environment = {}

    def exists(self, name):
        return (self.path / name).exists()

    def remove(self, name):
        (self.path / name).unlink()


class S3:
    """A bucket on a SeaweedFS server that requires signed requests."""

    def __init__(self, sandbox):
        addresses = {name: free_address() for name in ("master", "volume", "filer", "s3")}
        self.url = "s3://holdfast/backup"
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://{addresses['s3']}",
            "AWS_ACCESS_KEY_ID": "holdfast",
            "AWS_SECRET_ACCESS_KEY": "test-secret",
            "AWS_REGION": "us-east-1",
        }
        directory = sandbox.directory / "seaweedfs"
        directory.mkdir()
        flags = [f"-dir={directory}", "-ip=127.0.0.1", "-volume.max=64", "-s3.port.iceberg=0"]
        flags += [f"-{name}.localSocket={directory}/{name}.sock" for name in ("filer", "s3")]
        for name, address in addresses.items():
            flags.append(f"-{name}.port={address.split(':')[1]}")
            flags.append(f"-{name}.port.grpc={free_address().split(':')[1]}")
        weed = tools.install("seaweedfs") / "weed"
        server = sandbox.spawn("seaweedfs", weed, "server", "-s3", *flags, env=self.environment)
        # The filer serves the same files without signatures. A bucket is one of its directories.
        self.bucket = f"http://{addresses['filer']}/buckets/holdfast"
        server.wait_for("the bucket", lambda: self._request("PUT", "probe", b"probe"))
        server.wait_for("S3", lambda: http_get(f"http://{addresses['s3']}/status") is not None)

    def _request(self, method, path, body=None):
        request = urllib.request.Request(f"{self.bucket}/{path}", body, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return response.status

    def exists(self, name):
        with contextlib.suppress(urllib.error.HTTPError):
            return self._request("HEAD", f"backup/{name}") == 200
        return False

    def remove(self, name):
        self._request("DELETE", f"backup/{name}")


class Bank:
    def __init__(self, cluster):
        self.urls = cluster.urls
        # The revision of each acknowledged transfer.
        self.revisions = []
        self._txn({"then": [self._put(key, OPENING_BALANCE) for key in ACCOUNTS]})

    def _txn(self, body):
        return http_post(f"{random.choice(self.urls)}/v1/txn", body)

    @staticmethod
    def _put(key, balance):
        return {"put": {"key": key, "value": str(balance)}}

    def transfer(self):
        keys, amount = random.sample(ACCOUNTS, 2), random.randint(1, 10)
        with contextlib.suppress(*NETWORK_ERRORS):
            reads = self._txn({"then": [{"get": {"key": key}} for key in keys]})["results"]
            body = {"if": [], "then": []}
            for key, read, change in zip(keys, reads, (-amount, amount)):
                body["if"].append({"key": key, "revision_equals": read["revision"]})
                body["then"].append(self._put(key, int(read["value"]) + change))
            response = self._txn(body)
            if response["succeeded"]:
                self.revisions.append(int(response["revision"]))

    def wait_for_progress(self):
        goal = len(self.revisions) + 50
        wait_for("transfers", lambda: len(self.revisions) >= goal)


def scan(cluster, *flags):
    """Returns the rows with all their metadata, by key."""
    lines = cluster.cli("kv", "scan", "--limit=100000", "--output=json", *flags).splitlines()
    return {row["key"]: row for row in map(json.loads, lines)}


def wait_until_backed_up(cluster, follower, url):
    """Waits until the backup includes the current revision, and returns that revision."""
    revision = int(cluster.cli("kv", "revision"))
    follower.wait_for(
        f"revision {revision}",
        lambda: int(cluster.cli_json("backup", "ls", url)["revision"]) >= revision,
    )
    return revision


def resume_killed_backup(cluster, location):
    """Returns the continuous backup that has taken over."""
    create = ["backup", "create", location.url]
    killed = cluster.spawn_cli("killed-backup", *create, "--rate-limit=1MiB")
    killed.wait_for("a checkpoint", lambda: location.exists("CHECKPOINT"))
    killed.kill()
    follower = cluster.spawn_cli("backup", *create, "--follow", "--interval=1s")
    follower.wait_for_output("resuming the full backup")
    return follower


def undo_a_delete(cluster, follower, url):
    def documents():
        return {key: row["value"] for key, row in scan(cluster, "--prefix=doc/").items()}

    before = documents()
    cluster.cli("kv", "put", "doc0", "old")
    revision = wait_until_backed_up(cluster, follower, url)
    cluster.cli("kv", "delete", "--prefix=doc/")
    cluster.cli("kv", "put", "doc0", "new")
    cluster.cli("backup", "restore", url, "--prefix=doc/", f"--to-revision={revision}")
    assert_equal(documents(), before)
    assert_equal(cluster.cli("kv", "get", "doc0"), "new")


def check_restore(source, target, url, revision, kill):
    restore = ["backup", "restore", url, f"--to-revision={revision}"]
    expected = scan(source, f"--revision={revision}")
    if kill:
        killed = target.spawn_cli("killed-restore", *restore, "--rate-limit=1MiB")
        killed.wait_for("a key", lambda: target.cli("kv", "get", ACCOUNTS[0]))
        killed.kill()
        assert len(scan(target)) < len(expected), "the restore ended before it was killed"
    target.cli(*restore)
    restored = scan(target)
    assert_equal([key for key in expected | restored if expected.get(key) != restored.get(key)], [])
    total = sum(int(restored[key]["value"]) for key in ACCOUNTS)
    assert_equal(total, OPENING_BALANCE * len(ACCOUNTS))
    compact_revision = int(target.cli_json("kv", "revision")["compact_revision"])
    assert compact_revision > int(source.cli("kv", "revision"))
    log(f"{url}: revision {revision} has the same {len(restored)} keys")


def back_up_during_faults(cluster, location, rounds):
    """Returns the revisions of the transfers that can be restored, in order."""
    cluster.cli("config", "set", "history_retention_seconds=3600")
    for number in range(DOCUMENTS):
        put = {"key": f"doc/{number}", "value": random.randbytes(32 << 10).hex()}
        http_post(f"{cluster.urls[0]}/v1/txn", {"then": [{"put": put}]})
    cluster.cli("kv", "put", "expiring", "value", "--ttl=3600")
    lease = cluster.cli("lease", "grant", "1h").strip()
    cluster.cli("kv", "put", "leased", "value", f"--lease={lease}")
    bank = Bank(cluster)
    with Loops() as loops:
        for _ in range(4):
            loops.repeat(bank.transfer, 0.02)
        follower = resume_killed_backup(cluster, location)
        wait_until_backed_up(cluster, follower, location.url)
        with fails_with("exited with 4"):
            cluster.cli("backup", "create", location.url)
        for server in cluster.processes[:rounds]:
            for process in (server, follower):
                wait_for("a split", lambda: cluster.split(random.choice(ACCOUNTS)) is None)
                process.kill()
                bank.wait_for_progress()
                process.start()
                cluster.wait_until_ready()
                wait_until_backed_up(cluster, follower, location.url)
        undo_a_delete(cluster, follower, location.url)
        bank.wait_for_progress()
    assert follower.interrupt() == 0, follower.output()
    first = int(cluster.cli_json("backup", "ls", location.url)["items"][0]["from_revision"])
    return sorted(revision for revision in bank.revisions if revision >= first)


def check_location(name, location, short):
    with Sandbox(f"backup/{name}") as old, Sandbox(f"backup/{name}-restored") as new:
        source = Holdfast(old)
        source.cli_environment.update(location.environment)
        *earlier, last = back_up_during_faults(source, location, rounds=1 if short else 3)
        source.cli("backup", "verify", location.url)
        target = Holdfast(new)
        target.cli_environment.update(location.environment)
        for revision in [last, *random.sample(earlier, 1 if short else 10)]:
            check_restore(source, target, location.url, revision, kill=revision == last)
            target.recreate()

        location.remove("manifests/0000000002")
        for command in ("verify", "restore"):
            with fails_with("0000000002"):
                target.cli("backup", command, location.url)
        assert_equal(scan(target), {})


def run(sandbox, options):
    check_location("s3", S3(sandbox), options.short)
    if not options.short:
        check_location("directory", Directory(sandbox), short=False)
