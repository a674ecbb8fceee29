"""Runs a Kubernetes control plane while ranges change and servers are killed."""

import concurrent.futures
import itertools
import time
import uuid
from pathlib import Path

from apiserver import ApiError, ApiServer, version_of
from harness import TIMEOUT, Loops, assert_equal, log, wait_for
from launcher import Holdfast

from .faults import Faults
from .workload import Workload

DEFAULT_NAMESPACE = "/api/v1/namespaces/default"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"

# The API server first compares each cache with storage after 5 to 7.5 minutes.
FULL_RUN_SECONDS = 460


def start_controller(sandbox, api, name):
    return sandbox.spawn(
        name,
        api.programs / name,
        f"--kubeconfig={api.kubeconfig}",
        "--secure-port=0",
        "--leader-elect",
        # Longer than the defaults, because a leader that misses a renewal exits.
        "--leader-elect-lease-duration=45s",
        "--leader-elect-renew-deadline=40s",
    )


def check_deployment(api, replicas):
    """The controller manager creates or deletes Pods, and the scheduler binds them."""
    path = f"{DEFAULT_NAMESPACE}/pods"

    def nodes():
        pods = api.get(path)["items"]
        # A deletion first marks a Pod and then removes it. If a killed server interrupts that, the
        # controller ignores the marked Pod, and expects the kubelet to remove it. None runs here.
        for metadata in (pod["metadata"] for pod in pods):
            if "deletionTimestamp" in metadata:
                api.request("DELETE", f"{path}/{metadata['name']}", {"gracePeriodSeconds": 0})
        return [pod["spec"].get("nodeName") for pod in pods]

    wait_for("scaling", lambda: api.kubectl("scale", "deployment/web", f"--replicas={replicas}"))
    wait_for(f"{replicas} scheduled Pods", lambda: nodes() == ["node-1"] * replicas)


def check_event_expiry(api):
    """The end of an Event's lease deletes it, and watches report that."""
    path = f"{DEFAULT_NAMESPACE}/events"

    def create_and_watch():
        name = uuid.uuid4().hex
        event = {"metadata": {"name": name}, "involvedObject": {"namespace": "default"}}
        created = version_of(api.request("POST", path, event))
        selector = {"fieldSelector": f"metadata.name={name}"}
        for type, _ in api.watch(path, created, timeoutSeconds=TIMEOUT, **selector):
            return type, api.get(path, **selector)["items"]

    assert_equal(wait_for("an Event to expire", create_and_watch), ("DELETED", []))


def check_compaction(api, path, old_version):
    """Lists and watches at a version that the API server has compacted fail with 410 Gone."""

    def is_gone(request):
        try:
            request()
        except ApiError as error:
            return error.code == 410
        return False

    exact = {"resourceVersion": old_version, "resourceVersionMatch": "Exact"}
    wait_for("compaction", lambda: is_gone(lambda: api.get(path, **exact)))
    assert is_gone(lambda: next(api.watch(path, old_version - 1)))


def check_remaining_counts(api, path):
    pages = list(api.pages(path, limit=7))
    remaining = sum(len(page["items"]) for page in pages)
    for page in pages:
        remaining -= len(page["items"])
        assert_equal(page["metadata"].get("remainingItemCount", 0), remaining)


def check_cache(api, short):
    reads = api.counter("apiserver_watch_cache_consistent_read_total", 'fallback="false".*"true"')
    assert reads > 0, "progress requests never let the watch cache serve a consistent list"
    checks = {
        status: api.counter("apiserver_storage_consistency_checks_total", f'status="{status}"')
        for status in ("success", "failure", "error")
    }
    log(f"watch cache: {reads} consistent lists; consistency checks: {checks}")
    assert checks["failure"] == 0
    assert short or checks["success"] > 0


def check_leader_change(api, controllers):
    """A restarted controller has a new identity, and takes over when the old lease ends."""

    def holder(process):
        return api.get(f"{LEASES}/{process.name}")["spec"]["holderIdentity"]

    before = {process: holder(process) for process in controllers}
    for process in controllers:
        process.kill()
        process.start()
    for process in controllers:
        process.wait_for("leadership", lambda: holder(process) != before[process])
    check_deployment(api, 12)


def run(sandbox, options):
    # A replica can move only to a fourth server.
    cluster = Holdfast(sandbox, size=4, tls=True)
    api = ApiServer(
        sandbox,
        cluster,
        f"--etcd-compaction-interval={25 if options.short else 60}s",
        "--event-ttl=5s",
        # Lists and watches of Secrets go directly to Holdfast.
        "--watch-cache-sizes=secrets#0",
    )
    log(f"kube-apiserver {api.get('/version')['gitVersion']} is ready")
    secrets = f"{DEFAULT_NAMESPACE}/secrets"
    first_version = version_of(api.get(secrets))
    controllers = [
        start_controller(sandbox, api, name)
        for name in ("kube-controller-manager", "kube-scheduler")
    ]
    api.kubectl("create", "--validate=false", "-f", Path(__file__).with_name("objects.yaml"))
    check_deployment(api, 2)

    workloads = [
        Workload(api, "example.com/v1", "Widget", "/registry/example.com/widgets/default/"),
        Workload(api, "v1", "ConfigMap", "/registry/configmaps/default/"),
        Workload(api, "v1", "Secret", "/registry/secrets/default/"),
    ]
    faults = Faults(cluster, workloads)
    replicas = itertools.cycle([6, 3])
    end = time.monotonic() + (0 if options.short else FULL_RUN_SECONDS)
    with Loops() as loops:
        for workload in workloads:
            loops.repeat(workload.write, 0.3)
            loops.repeat(workload.write, 0.3)
            loops.repeat(workload.list, 1)
            loops.repeat(workload.watch, 0.1)
        # The workloads outlast these slower steps, so that compaction cannot pass an idle watch.
        with Loops() as checks:
            checks.repeat(lambda: check_deployment(api, next(replicas)), 2)
            checks.repeat(lambda: check_event_expiry(api), 1)
            while faults.rounds < 2 or time.monotonic() < end:
                faults.round()
                loops.raise_failure()
                checks.raise_failure()
    log(f"faults: {dict(faults.counts)}")

    with concurrent.futures.ThreadPoolExecutor(len(workloads)) as threads:
        list(threads.map(Workload.check, workloads))
    check_remaining_counts(api, secrets)
    check_compaction(api, secrets, first_version)
    check_cache(api, options.short)
    for process in [*cluster.processes, api.process, *controllers]:
        assert process.is_running(), f"{process.name} exited"
    if not options.short:
        check_leader_change(api, controllers)
