"""Runs etcdctl in plaintext, with TLS and a token, and with a client certificate."""

import subprocess

from harness import TIMEOUT, Etcdctl, Sandbox, assert_equal, fails_with, log, wait_for
from launcher import Holdfast

SPLIT_KEYS = ["kv/b", "txn/b", "watch/b", "lease/b", "lock/4", "election/4"]


def check_kv(etcdctl):
    for key, value in [("kv/b", "3"), ("kv/c", "1"), ("kv/a", "2")]:
        revision = etcdctl.json("put", key, value)["header"]["revision"]
    assert_equal(etcdctl("get", "kv/a", "kv/c"), ["kv/a", "2", "kv/b", "3"])
    keys = ["get", "--prefix", "kv/", "--keys-only"]
    assert_equal(etcdctl(*keys, "--sort-by=CREATE"), ["kv/b", "kv/c", "kv/a"])
    assert_equal(etcdctl(*keys, "--order=DESCEND", "--limit=2"), ["kv/c", "kv/b"])
    assert_equal(etcdctl("put", "kv/a", "4", "--prev-kv"), ["OK", "kv/a", "2"])
    assert_equal(etcdctl("del", "kv/c", "--prev-kv"), ["1", "kv/c", "1"])
    assert_equal(etcdctl("del", "--prefix", "kv/"), ["2"])
    assert_equal(etcdctl(*keys), [])
    assert_equal(etcdctl("get", "kv/a", f"--rev={revision}"), ["kv/a", "2"])


def check_txn(etcdctl):
    etcdctl("put", "txn/a", "old")
    script = 'value("txn/a") = "old"\n\nput txn/a new\nput txn/b new\n\nget txn/b\n\n'
    assert_equal(etcdctl("txn", input=script), ["SUCCESS", "OK", "OK"])
    assert_equal(etcdctl("txn", input=script), ["FAILURE", "txn/b", "new"])


def check_watch(etcdctl, spawn):
    revision = etcdctl.json("put", "watch/b", "1")["header"]["revision"]
    watch = spawn("watch", "watch", "--prefix", "watch/", f"--rev={revision}")
    watch.wait_for_output("watch/b")
    etcdctl("put", "watch/a", "2")
    etcdctl("del", "--prefix", "watch/")
    watch.wait_for_output("DELETE\nwatch/b")
    expected = "PUT watch/b 1 PUT watch/a 2 DELETE watch/a DELETE watch/b"
    assert_equal(watch.output().split(), expected.split())
    watch.kill()


def check_leases(etcdctl):
    def grant_with_keys(ttl):
        lease = etcdctl("lease", "grant", ttl)[1]
        for key in ("lease/a", "lease/b"):
            etcdctl("put", key, "1", f"--lease={lease}")
        return lease

    lease = grant_with_keys(600)
    assert lease in etcdctl("lease", "list")
    assert "TTL(600)" in etcdctl("lease", "keep-alive", "--once", lease)
    status = etcdctl.json("lease", "timetolive", "--keys", lease)
    assert_equal((status["granted-ttl"], len(status["keys"])), (600, 2))
    etcdctl("lease", "revoke", lease)
    assert_equal(etcdctl("get", "--prefix", "lease/"), [])
    with fails_with("etcdserver: requested lease not found"):
        etcdctl("put", "lease/a", "1", f"--lease={lease}")

    lease = wait_for("a short lease", lambda: grant_with_keys(3))
    wait_for("the lease to expire", lambda: not etcdctl("get", "--prefix", "lease/"))
    assert "expired" in etcdctl("lease", "timetolive", lease)


def wait_for_two_contenders(etcdctl, prefix):
    wait_for("two contenders", lambda: len(etcdctl("get", "--prefix", "--keys-only", prefix)) == 2)


def check_lock(etcdctl, spawn):
    holder = spawn("holder", "lock", "lock")
    holder.wait_for_output("lock/")
    waiter = spawn("waiter", "lock", "lock")
    wait_for_two_contenders(etcdctl, "lock/")
    assert_equal(waiter.output(), "")
    holder.kill()
    waiter.wait_for_output("lock/")
    assert_equal(waiter.interrupt(), 0)
    assert_equal(etcdctl("lock", "lock", "echo", "locked"), ["locked"])


def check_election(etcdctl, spawn):
    observer = spawn("observer", "elect", "--listen", "election")
    first = spawn("first", "elect", "election", "first")
    first.wait_for_output("first")
    observer.wait_for_output("first")
    second = spawn("second", "elect", "election", "second")
    wait_for_two_contenders(etcdctl, "election/")
    assert_equal(second.output(), "")
    assert_equal(first.interrupt(), 0)
    second.wait_for_output("second")
    observer.wait_for_output("second")
    assert_equal(second.interrupt(), 0)
    observer.kill()


def check_compaction(etcdctl):
    old, new = (etcdctl.json("put", "history", value)["header"]["revision"] for value in "12")
    etcdctl("compaction", new)
    assert_equal(etcdctl("get", "history", f"--rev={new}"), ["history", "2"])
    for read in ("get", "watch"):
        with fails_with("required revision has been compacted"):
            etcdctl(read, "history", f"--rev={old}")
    with fails_with("required revision is a future revision"):
        etcdctl("compaction", 2**62)


def check_cluster(etcdctl, urls):
    def client_urls():
        members = etcdctl.json("member", "list")["members"]
        return sorted(url for member in members for url in member["clientURLs"])

    wait_for("all routers in the member list", lambda: client_urls() == sorted(urls))
    statuses = [item["Status"] for item in etcdctl.json("endpoint", "status")]
    assert_equal(len({status["header"]["member_id"] for status in statuses}), len(urls))
    assert all(status["leader"] and status["version"] for status in statuses), statuses
    health = [item["health"] for item in etcdctl.json("endpoint", "health")]
    assert_equal(health, [True] * len(urls))
    assert_equal(etcdctl("alarm", "list"), [])
    assert_equal(etcdctl("alarm", "disarm"), [])
    etcdctl("defrag")
    with fails_with("Unimplemented"):
        etcdctl("member", "remove", "1")


def check_perf(etcdctl):
    """Every request must succeed. The verdicts on speed depend on the machine and are printed."""
    argv = [*etcdctl.argv, "check", "perf"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT)
    verdicts = [line for line in done.stdout.splitlines() if line.strip() and "%" not in line]
    log(f"check perf: {'; '.join(verdicts)}")
    assert "Throughput" in done.stdout and "too many errors" not in done.stdout, done.stderr
    assert_equal(etcdctl("get", "--prefix", "/etcdctl-check-perf/"), [])


def check_commands(sandbox, mode, cluster, *flags):
    log(f"etcdctl with {mode}")
    etcdctl = Etcdctl(cluster.urls, *flags)

    def spawn(name, *arguments):
        return sandbox.spawn(f"{mode}-{name}", *etcdctl.argv, *arguments)

    check_kv(etcdctl)
    check_txn(etcdctl)
    check_watch(etcdctl, spawn)
    check_leases(etcdctl)
    check_lock(etcdctl, spawn)
    check_election(etcdctl, spawn)
    check_compaction(etcdctl)
    check_cluster(etcdctl, cluster.urls)


def check_access_control(cluster):
    etcdctl = Etcdctl(cluster.urls, f"--cacert={cluster.ca}")
    with fails_with("etcdserver: user name is empty"):
        etcdctl("get", "app/key")
    with fails_with("etcdserver: authentication failed"):
        etcdctl("--user=app:wrong", "get", "app/key")
    user = f"--user=app:{cluster.token('app', prefix='app/')}"
    assert_equal(etcdctl(user, "put", "app/key", "1"), ["OK"])
    assert_equal(etcdctl(user, "lock", "app/lock", "echo", "locked"), ["locked"])
    etcdctl(user, "endpoint", "health")
    for arguments in (["put", "other", "1"], ["get", "--from-key", "app/"], ["compaction", 1]):
        with fails_with("etcdserver: permission denied"):
            etcdctl(user, *arguments)


def run(sandbox, options):
    with Sandbox("etcdctl/plaintext") as nested:
        cluster = Holdfast(nested)
        cluster.split(*SPLIT_KEYS)
        check_commands(nested, "plaintext", cluster)
        if not options.short:
            check_perf(Etcdctl(cluster.urls))

    cluster = Holdfast(sandbox, tls=True)
    cluster.split(*SPLIT_KEYS)
    ca = f"--cacert={cluster.ca}"
    user = f"--user=operator:{cluster.token('operator', role='admin')}"
    check_commands(sandbox, "token", cluster, ca, user)
    cert, key = cluster.client_certificate("etcdctl", role="admin")
    check_commands(sandbox, "certificate", cluster, ca, f"--cert={cert}", f"--key={key}")
    check_access_control(cluster)
    if not options.short:
        check_perf(Etcdctl(cluster.urls, ca, user))
