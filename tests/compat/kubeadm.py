"""Two API servers with kubeadm's certificates migrate from etcd, and then survive a restore."""

import signal

from apiserver import ApiError, ApiServer, name_of, version_of
from harness import Kubeadm, assert_equal, fails_with, log, wait_for
from launcher import Etcd, Holdfast
from migration import Guide

# ConfigMaps are served from the API server's watch cache, and Secrets directly from Holdfast.
PATHS = [f"/api/v1/namespaces/default/{resource}" for resource in ("configmaps", "secrets")]
EVENTS = "/api/v1/namespaces/default/events"


def create(api, path, name, **fields):
    return api.request("POST", path, {"metadata": {"name": name}, **fields})


def check_relist(api, path, saved, old_version):
    """A watcher that has seen lost changes gets 410 Gone, lists again and then misses nothing."""
    # Version 0 reads the cache, which must also drop the lost changes.
    wait_for("the restored objects", lambda: api.get(path, resourceVersion=0)["items"] == saved)
    listing = wait_for("a consistent list", lambda: api.get(path))
    assert_equal(listing["items"], saved)
    created = create(api, path, "after")
    assert version_of(created) > old_version
    try:
        event = next(api.watch(path, old_version))
    except ApiError as error:
        assert_equal(error.code, 410)
    else:
        raise AssertionError(f"a watch from before the restore continued with {event}")
    type, item = next(api.watch(path, version_of(listing)))
    assert_equal((type, name_of(item)), ("ADDED", "after"))
    # Updates are conditional on the resource version, which the restore has kept.
    changed = {**saved[0], "data": {"key": "dmFsdWU="}}
    api.request("PUT", f"{path}/{name_of(changed)}", changed)


def check_preflight(kubeadm, cluster):
    """The checks of the host fail here, so all errors become warnings."""
    files = map(str, [kubeadm.etcd_ca, *kubeadm.pair("apiserver-etcd-client")])
    external = dict(zip(["caFile", "certFile", "keyFile"], files), endpoints=cluster.urls)
    flags = ["--dry-run", "--ignore-preflight-errors=all", "--v=1"]
    output = kubeadm.phase("preflight", *flags, etcd={"external": external})
    assert "validating the external etcd version" in output and "ExternalEtcd" not in output, output


def populate(apis, name):
    for number in range(20):
        for path in PATHS:
            create(apis[number % 2], path, f"{name}-{number}")
    # Events are attached to leases.
    create(apis[0], EVENTS, name, involvedObject={"namespace": "default"})


def objects(api):
    return {path: wait_for("a list", lambda: api.get(path))["items"] for path in [*PATHS, EVENTS]}


def migrate(guide, apis, etcd, cluster):
    populate(apis, "copied")
    follower = guide.start_import()
    follower.wait_for_output("following changes")
    populate(apis, "followed")
    originals = sum(objects(apis[0]).values(), [])
    for api in apis:
        api.process.kill()
    guide.cut_over(follower)
    assert "warning" not in follower.output(), follower.output()
    etcd.processes[0].kill()

    for api in apis:
        api.restart_on(cluster)
        for original, copy in zip(originals, sum(objects(api).values(), []), strict=True):
            assert version_of(copy) > version_of(original)
            copy["metadata"]["resourceVersion"] = str(version_of(original))
            assert_equal(copy, original)


def restore(guide, apis, cluster):
    populate(apis, "migrated")
    saved = objects(apis[0])
    guide.run("etcdctl snapshot save nightly.db", ETCDCTL_ENDPOINTS=cluster.urls[0])
    guide.run("holdfast backup verify nightly.db")
    old_versions = {}
    for path in PATHS:
        apis[0].request("DELETE", f"{path}/copied-0")
        old_versions[path] = version_of(create(apis[0], path, "lost"))

    # Pausing keeps an API server's caches and watches, which a restart would discard.
    paused, restarted = apis
    paused.process.child.send_signal(signal.SIGSTOP)
    restarted.process.kill()
    cluster.recreate()
    with fails_with("exited with 7"):
        guide.run("head -c -512 nightly.db > short.db; holdfast backup restore short.db")
    with fails_with("is a snapshot of etcd"):
        guide.run("holdfast backup restore etcd.db")
    assert_equal(cluster.cli("kv", "count").strip(), "0")
    assert int(cluster.cli("kv", "revision")) < min(old_versions.values())

    log(guide.run("holdfast backup restore nightly.db").strip())
    restarted.restart_on(cluster)
    assert_equal(objects(restarted), saved)
    paused.process.child.send_signal(signal.SIGCONT)
    for path in PATHS:
        check_relist(paused, path, saved[path], old_versions[path])
    assert_equal(objects(restarted), objects(paused))


def run(sandbox, _options):
    kubeadm = Kubeadm(sandbox)
    etcd = Etcd(sandbox, "--unsafe-no-fsync", client_tls=kubeadm.etcd_tls)
    cluster = Holdfast(sandbox, tls=True, client_tls=kubeadm.etcd_tls)
    check_preflight(kubeadm, cluster)

    guide = Guide(sandbox, kubeadm, etcd, cluster)
    guide.run("etcdctl snapshot save etcd.db")
    apis = [
        ApiServer(sandbox, etcd, "--watch-cache-sizes=secrets#0", kubeadm=kubeadm, name=name)
        for name in ("kube-apiserver-1", "kube-apiserver-2")
    ]
    migrate(guide, apis, etcd, cluster)
    restore(guide, apis, cluster)
