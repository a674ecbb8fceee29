"""Restores the storage of a Kubernetes API server, whose watchers must then list again."""

import signal

from apiserver import ApiError, ApiServer, name_of, version_of
from harness import Holdfast, assert_equal, wait_for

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


def run(sandbox, _options):
    cluster = Holdfast(sandbox, tls=True)
    api = ApiServer(sandbox, cluster, "--watch-cache-sizes=secrets#0")
    url = (sandbox.directory / "backup").as_uri()
    for backup in ("full", "incremental"):
        for path in PATHS:
            for number in range(20):
                create(api, path, f"{backup}-{number}")
        # Events are attached to leases.
        create(api, EVENTS, backup, involvedObject={"namespace": "default"})
        cluster.cli("backup", "create", url)
    saved = {path: api.get(path)["items"] for path in [*PATHS, EVENTS]}
    old_versions = {}
    for path in PATHS:
        api.request("DELETE", f"{path}/full-0")
        old_versions[path] = version_of(create(api, path, "lost"))

    # Pausing keeps the API server's caches and watches, which a restart would discard. Its
    # certificate gets access to the new cluster only through the restored credentials.
    api.process.child.send_signal(signal.SIGSTOP)
    cluster.recreate()
    cluster.cli("backup", "restore", url)
    api.process.child.send_signal(signal.SIGCONT)
    for path in PATHS:
        check_relist(api, path, saved[path], old_versions[path])
        saved[path] = api.get(path)["items"]

    api.process.kill()
    api.process.start()
    api.process.wait_for("readiness", lambda: api.text("/readyz") == "ok")
    for path, items in saved.items():
        assert_equal(api.get(path)["items"], items)
