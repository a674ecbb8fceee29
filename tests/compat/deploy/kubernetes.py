"""Applies the manifests to kube-apiserver, and runs the pods that the real controllers create."""

import base64
import os
import random
import re
import ssl
import time

import tools
from apiserver import ApiServer, name_of
from harness import HOLDFAST, Loops, assert_equal, command, fails_with, log, wait_for
from launcher import Holdfast

from .containers import DEPLOY, Buildah, Container, Network
from .containers import check_restore, probe, request, wait_until_healthy

CORE = "/api/v1/namespaces/holdfast"
SERVICE = "holdfast.holdfast.svc.cluster.local"


class Node:
    """Replaces the scheduler, the kubelet and DNS, for the fields that the manifests use."""

    def __init__(self, api, buildah, network):
        self.api, self.buildah, self.network = api, buildah, network
        self.volumes = buildah.sandbox.directory / "volumes"
        # By pod name.
        self.containers = {}
        # The addresses of the ready pods that the Service selects.
        self.endpoints = set()
        # The names of the pods that are reported as not ready, whatever their probes return.
        self.unready = set()

    def sync(self):
        for pod in self.api.get(f"{CORE}/pods")["items"]:
            name = name_of(pod)
            if "nodeName" not in pod["spec"]:
                binding = {"metadata": {"name": name}, "target": {"name": f"node-{name}"}}
                self.api.request("POST", f"{CORE}/pods/{name}/binding", binding)
            elif "deletionTimestamp" in pod["metadata"]:
                self._stop(pod, self.containers.pop(name))
            elif name not in self.containers:
                self.containers[name] = self._start(pod)
            else:
                self._report(pod, self.containers[name])

    def _volume(self, pod, name):
        [volume] = [volume for volume in pod["spec"]["volumes"] if volume["name"] == name]
        claim = volume.get("persistentVolumeClaim")
        if claim:
            self.api.get(f"{CORE}/persistentvolumeclaims/{claim['claimName']}")
        path = self.volumes / (claim["claimName"] if claim else f"{pod['metadata']['uid']}-{name}")
        # A new ext4 volume is not empty.
        (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        os.chown(path, 0, pod["spec"]["securityContext"]["fsGroup"])
        path.chmod(0o2775)

        if secret := volume.get("secret"):
            data = self.api.get(f"{CORE}/secrets/{secret['secretName']}")["data"]
            for item in secret.get("items", [{"key": key, "path": key} for key in data]):
                if item["key"] in data:
                    (path / item["path"]).write_bytes(base64.b64decode(data[item["key"]]))
                    (path / item["path"]).chmod(secret["defaultMode"])
        return path

    def _start(self, pod):
        [spec], environment = pod["spec"]["containers"], {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], text)

        for variable in spec["env"]:
            if "value" in variable:
                environment[variable["name"]] = expand(variable["value"])
            else:
                section, field = variable["valueFrom"]["fieldRef"]["fieldPath"].split(".")
                environment[variable["name"]] = pod[section][field]

        mounts = []
        for mount in spec["volumeMounts"]:
            source = self._volume(pod, mount["name"]) / expand(mount.get("subPathExpr", ""))
            mounts.append((source, mount["mountPath"], mount.get("readOnly")))

        container = Container(self.buildah, self.network, name_of(pod), environment, mounts)
        entrypoint = spec.get("command", self.buildah.config["Entrypoint"])
        container.start(*entrypoint, *map(expand, spec["args"]))

        # DNS can lag, so a server must pass its probes before its own name resolves.
        for kind in spec.keys() & {"startupProbe", "livenessProbe"}:
            container.process.wait_for(kind, lambda: self._probe(spec, container, kind))
        self._set_name(pod, container.address)
        return container

    def _stop(self, pod, container):
        [spec] = pod["spec"]["containers"]
        self.endpoints.discard(container.address)
        container.run(*spec["lifecycle"]["preStop"]["exec"]["command"])
        container.stop(pod["spec"]["terminationGracePeriodSeconds"])
        self._set_name(pod, None)
        self.api.request("DELETE", f"{CORE}/pods/{name_of(pod)}", gracePeriodSeconds=0)

    def _selects(self, service, pod):
        selector = self.api.get(f"{CORE}/services/{service}")["spec"]["selector"]
        return selector.items() <= pod["metadata"]["labels"].items()

    def _set_name(self, pod, address):
        if (service := pod["spec"].get("subdomain")) and self._selects(service, pod):
            self.network.set_names({f"{name_of(pod)}.{service}.holdfast.svc": address})

    def _probe(self, spec, container, kind):
        ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
        target = spec[kind]["httpGet"]
        return probe(container.address, ports[target["port"]], target["path"])

    def _report(self, pod, container):
        [spec] = pod["spec"]["containers"]
        code = container.process.child.poll()
        assert not code, f"{container.name} failed:\n{container.process.output()[-2000:]}"
        ready = "readinessProbe" not in spec or self._probe(spec, container, "readinessProbe")
        ready = ready and name_of(pod) not in self.unready

        if ready and self._selects("holdfast", pod):
            self.endpoints.add(container.address)
            self.network.set_names({"holdfast": container.address})
        else:
            self.endpoints.discard(container.address)

        pod["status"]["phase"] = "Running" if code is None else "Succeeded"
        condition = {"type": "Ready", "status": str(ready and code is None)}
        if not any(condition.items() <= it.items() for it in pod["status"].get("conditions", [])):
            condition["lastTransitionTime"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            pod["status"]["conditions"] = [condition]
        del pod["metadata"]["resourceVersion"]
        self.api.request("PUT", f"{CORE}/pods/{name_of(pod)}/status", pod)


def apply_manifests(sandbox, api, pki):
    programs = sandbox.directory / "bin"
    programs.mkdir()
    (programs / "holdfast").symlink_to(HOLDFAST)
    path = f"{programs}:{api.programs}:{os.environ['PATH']}"
    environment = {"PATH": path, "KUBECONFIG": api.kubeconfig, "HOME": sandbox.directory}
    api.kubectl("apply", "-f", DEPLOY / "kubernetes/base/namespace.yaml")
    command(DEPLOY / "kubernetes/make-secrets", pki, env=environment)

    # Pod Security rejects pods, but only warns about their templates.
    wait_for("the service account", lambda: api.get(f"{CORE}/serviceaccounts/default"))
    with fails_with("violates PodSecurity"):
        api.kubectl("run", "--namespace=holdfast", "unrestricted", "--image=holdfast")
    apply = ["apply", "--warnings-as-errors", "-k"]
    for overlay in ("one-node", "zones"):
        api.kubectl(*apply, DEPLOY / "kubernetes" / overlay, "--dry-run=server")
    api.kubectl(*apply, DEPLOY / "kubernetes/base")


def run(sandbox, options):
    tools.install("kubernetes")
    buildah = Buildah(sandbox)
    buildah.build()
    network = Network(sandbox)
    api = ApiServer(sandbox, Holdfast(sandbox, tls=True))
    flags = [f"--kubeconfig={api.kubeconfig}", "--secure-port=0", "--leader-elect=false"]
    flags.append("--controllers=statefulset,disruption,job,serviceaccount")
    flags.append("--use-service-account-credentials")
    sandbox.spawn("controllers", api.programs / "kube-controller-manager", *flags)

    pki = sandbox.directory / "deployed-pki"
    apply_manifests(sandbox, api, pki)
    node = Node(api, buildah, network)
    tls = ssl.create_default_context(cafile=pki / "ca.pem")
    tls.load_cert_chain(pki / "operator.pem", pki / "operator-key.pem")

    def kubectl(*arguments):
        return api.kubectl("--namespace=holdfast", *arguments)

    def is_rolled_out():
        node.sync()
        item = api.get("/apis/apps/v1/namespaces/holdfast/statefulsets/holdfast")
        goal = {"readyReplicas": 3, "updatedReplicas": 3}
        goal["observedGeneration"] = item["metadata"]["generation"]
        return goal.items() <= item["status"].items() and len(node.endpoints) == 3

    def put(key, value):
        address = random.choice(list(node.endpoints))
        status, body = request(address, 7400, tls, SERVICE, "PUT", f"/v1/kv/{key}", value)
        assert status < 300, body

    log("starting the pods")
    wait_for("the StatefulSet", is_rolled_out)
    put("greeting", "hello")
    for name, container in node.containers.items():
        for host in (SERVICE, f"{name}.holdfast-peers.holdfast.svc"):
            response = request(container.address, 7400, tls, host, "GET", "/v1/kv/greeting")
            assert_equal(response, (200, "hello"))

    log("running the CronJob")
    kubectl("create", "job", "backup", "--from=cronjob/holdfast-backup")
    job = "/apis/batch/v1/namespaces/holdfast/jobs/backup"
    wait_for("the backup", lambda: node.sync() or api.get(job)["status"].get("succeeded"))
    [backup] = [it for name, it in node.containers.items() if name.startswith("backup")]

    def cli(*arguments):
        return backup.run("holdfast", *arguments)

    check_restore(cli, "/backups/holdfast")
    wait_until_healthy(cli)

    def is_budget_used():
        node.sync()
        return kubectl("get", "pdb/holdfast", "-o=jsonpath={.status.currentHealthy}") == "2"

    log("starting an update while a pod is not ready")
    old, written = set(node.endpoints), []
    node.unready.add("holdfast-0")
    wait_for("the disruption budget", is_budget_used)
    kubectl("rollout", "restart", "statefulset/holdfast")
    wait_for("a rejected delete", lambda: "another server is down" in kubectl("get", "events"))
    assert "Terminating" not in kubectl("get", "pods")

    log("replacing the pods, while a client writes without retries")
    with Loops() as loops:
        loops.repeat(lambda: written.append(put(f"load-{len(written)}", "value")), 0.05)
        node.unready.clear()
        wait_for("the rolling update", is_rolled_out)
    assert old.isdisjoint(node.endpoints)
    assert_equal(int(cli("kv", "count", "--prefix=load-")), len(written))
    wait_until_healthy(cli)
    log(f"all {len(written)} writes succeeded")
