"""Installs the chart on kube-apiserver, and runs the pods that the real controllers create.

Each source of certificates has its own namespace. Most commands come from docs/operations/helm.md.
"""

import contextlib
import json
import os
import random
import re
import socket
import ssl
import tomllib

import tools
from apiserver import ApiServer
from harness import HOLDFAST, CommandFailed, Loops, assert_equal, fails_with, log, wait_for
from launcher import Holdfast

from .containers import DEPLOY, Buildah, Network, check_restore, request, wait_until_healthy
from .node import Node
from .operators import define_resources, issue_certificates, scrape

GUIDE = tools.REPOSITORY / "docs/operations/helm.md"
GREETING = "/v1/kv/greeting"
API_HOST = "kubernetes.default.svc"
MONITORING = {it: {"enabled": True} for it in ("serviceMonitor", "prometheusRule", "dashboards")}


def blocks(heading):
    """Returns the shell blocks of one section of the guide."""
    section = GUIDE.read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    return re.findall(r"(?s)```sh\n(.*?)\n```", section)


class Kubernetes:
    """A control plane that pods can reach."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.programs = [tools.install("kubernetes"), tools.install("helm")]
        self.buildah = Buildah(sandbox)
        self.buildah.build()
        self.network = Network(sandbox)
        self.network.set_names({API_HOST: "10.78.0.1"})

        storage = Holdfast(sandbox, tls=True)
        self.ca = storage.ca
        cert, key = storage.certificate("create-node", API_HOST)
        flags = ["--bind-address=0.0.0.0", f"--tls-sni-cert-key={cert},{key}:{API_HOST}"]
        self.api = ApiServer(sandbox, storage, "--authorization-mode=RBAC", *flags)
        define_resources(self.api)

        flags = [f"--kubeconfig={self.api.kubeconfig}", "--secure-port=0", "--leader-elect=false"]
        flags.append("--controllers=statefulset,disruption,job,serviceaccount,garbagecollector")
        flags.append("--use-service-account-credentials")
        sandbox.spawn("controllers", self.api.programs / "kube-controller-manager", *flags)


class Release:
    """A cluster in its own namespace, and the directory in which its operator works."""

    def __init__(self, kubernetes, namespace, name, values):
        self.sandbox, self.api, self.namespace = kubernetes.sandbox, kubernetes.api, namespace
        self.name, self.fullname = name, name if name == "holdfast" else f"{name}-holdfast"
        self.values = {"image": {"repository": "holdfast"}, "metrics": MONITORING, **values}
        machine = kubernetes.ca, kubernetes.buildah, kubernetes.network
        self.node = Node(self.api, *machine, namespace, self.fullname)

        self.directory = self.sandbox.directory / namespace
        self.directory.mkdir()
        (self.directory / "deploy").symlink_to(DEPLOY)
        (self.directory / "holdfast").symlink_to(HOLDFAST)
        path = ":".join(map(str, [self.directory, *kubernetes.programs, os.environ["PATH"]]))
        self.environment = {"PATH": path, "KUBECONFIG": self.api.kubeconfig, "HOME": self.directory}

    def kubectl(self, *arguments):
        return self.api.kubectl(f"--namespace={self.namespace}", *arguments)

    def wait_for(self, description, condition):
        """Runs the pods until `condition` holds."""

        def check():
            issue_certificates(self.node, self.directory)
            self.node.sync()
            return condition()

        return wait_for(description, check)

    def shell(self, script):
        """Runs commands of the guide with this release's names and values."""
        (self.directory / "values.yaml").write_text(json.dumps(self.values))
        script = re.sub(r"(-n|namespace) holdfast\b", rf"\1 {self.namespace}", script)
        script = re.sub(r"(helm \w+) holdfast\b", rf"\1 {self.name}", script)
        script = re.sub(r"(statefulset/|secret )holdfast\b", rf"\1{self.fullname}", script)
        options = {"cwd": self.directory, "env": self.environment}
        shell = self.sandbox.spawn(f"{self.namespace}-shell", "bash", "-euxc", script, **options)
        self.wait_for(script, lambda: not shell.is_running())
        if shell.child.returncode != 0:
            raise CommandFailed(shell.output()[-2000:])

    def install(self):
        self.shell(blocks("Install the chart")[-1])
        self.shell(blocks("Connect")[0])
        self.use_certificate("ca.crt", "tls.crt", "tls.key")
        self.wait_until_rolled_out()

    def upgrade(self, **values):
        self.values.update(values)
        self.shell(blocks("Change or upgrade the cluster")[0])
        self.wait_until_rolled_out()

    def uninstall(self):
        self.shell("helm uninstall holdfast -n holdfast")
        self.wait_for("the pods to stop", lambda: not self.servers())

    def servers(self):
        """Returns the container of each server, by the name of its pod."""
        pattern = rf"{self.fullname}-\d+"
        return {key: it for key, it in self.node.containers.items() if re.fullmatch(pattern, key)}

    def wait_until_rolled_out(self):
        replicas = self.values.get("replicaCount", 3)

        def is_rolled_out():
            item = json.loads(self.kubectl("get", "statefulset", self.fullname, "--output=json"))
            goal = {"readyReplicas": replicas, "updatedReplicas": replicas}
            goal["observedGeneration"] = item["metadata"]["generation"]
            return goal.items() <= item["status"].items() and len(self.node.endpoints) == replicas

        self.wait_for("the StatefulSet", is_rolled_out)

    def use_certificate(self, ca, cert, key):
        self.tls = ssl.create_default_context(cafile=self.directory / ca)
        self.tls.load_cert_chain(self.directory / cert, self.directory / key)

    def put(self, key, value):
        address, path = random.choice(list(self.node.endpoints)), f"/v1/kv/{key}"
        status, body = request(address, 7400, self.tls, self.fullname, "PUT", path, value)
        assert status < 300, body

    def check_greeting(self):
        """Reads a key from each server, under the name of the Service and that of the pod."""
        service = f"{self.fullname}.{self.namespace}.svc.cluster.local"
        for name, container in self.servers().items():
            for host in (service, f"{name}.{self.fullname}-peers.{self.namespace}.svc"):
                response = request(container.address, 7400, self.tls, host, "GET", GREETING)
                assert_equal(response, (200, "hello"))

    def check_backup(self):
        """Runs the CronJob and restores a key. `cli` then runs commands in the job's container."""
        self.kubectl("create", "job", "backup", f"--from=cronjob/{self.fullname}-backup")
        job = f"/apis/batch/v1/namespaces/{self.namespace}/jobs/backup"
        self.wait_for("the backup", lambda: self.api.get(job)["status"].get("succeeded"))
        [backup] = [it for name, it in self.node.containers.items() if name.startswith("backup")]
        self.cli = lambda *arguments: backup.run("holdfast", *arguments)
        check_restore(self.cli, "/backups/holdfast")
        wait_until_healthy(self.cli)

    def check_metrics(self):
        """Asserts that the ServiceMonitor scrapes each server once, and gets the names of users."""
        targets = scrape(self.node, self.directory)
        assert_equal([name for name, _ in targets], sorted(self.servers()))

        token = self.cli("token", "create", "--name=alice", "--role=admin").strip()
        tls = ssl.create_default_context(cafile=self.directory / "scrape-ca.crt")
        address, headers = min(self.node.endpoints), {"Authorization": f"Bearer {token}"}
        response = request(address, 7400, tls, self.fullname, "GET", GREETING, None, headers)
        assert_equal(response, (200, "hello"))
        label = 'user_name="token:alice"'
        wait_for(label, lambda: any(label in it for _, it in scrape(self.node, self.directory)))

    def served_certificate(self):
        """Returns the certificate that the first server presents, and the server's address."""
        address = self.servers()[f"{self.fullname}-0"].address
        with socket.create_connection((address, 7400)) as plain:
            with self.tls.wrap_socket(plain, server_hostname=self.fullname) as connection:
                return connection.getpeercert(binary_form=True), address

    @contextlib.contextmanager
    def renews_without_restart(self):
        old, address = self.served_certificate()
        yield
        self.wait_for("the new certificate", lambda: self.served_certificate()[0] != old)
        assert_equal(self.served_certificate()[1], address)

    @contextlib.contextmanager
    def replaces_pods_under_load(self):
        """Asserts that the block replaces every server, while a client writes without retries."""
        old, written = {it.address for it in self.servers().values()}, []
        with Loops() as loops:
            loops.repeat(lambda: written.append(self.put(f"load-{len(written)}", "value")), 0.05)
            yield
            self.wait_until_rolled_out()
        assert old.isdisjoint(self.node.endpoints)

        path = "/v1/kv?prefix=load-&limit=10000"
        _, body = request(min(self.node.endpoints), 7400, self.tls, self.fullname, "GET", path)
        assert_equal(len(json.loads(body)["items"]), len(written))
        log(f"all {len(written)} writes succeeded")


def check_update_pauses(release):
    def is_budget_used():
        return release.kubectl("get", "pdb/holdfast", "-o=jsonpath={.status.currentHealthy}") == "2"

    release.node.unready.add("holdfast-0")
    release.wait_for("the disruption budget", is_budget_used)
    release.kubectl("rollout", "restart", "statefulset/holdfast")
    wait_for("a rejection", lambda: "another server is down" in release.kubectl("get", "events"))
    assert "Terminating" not in release.kubectl("get", "pods")
    with release.replaces_pods_under_load():
        release.node.unready.clear()
    wait_until_healthy(release.cli)


def check_generated_certificates(kubernetes):
    log("installing with generated certificates")
    release = Release(kubernetes, "generated", "holdfast", {})
    release.install()
    with fails_with("violates PodSecurity"):
        release.kubectl("run", "unrestricted", "--image=holdfast")
    release.put("greeting", "hello")
    release.check_greeting()
    release.check_backup()
    release.check_metrics()

    log("starting an update while a pod is not ready")
    check_update_pauses(release)

    def secrets():
        suffixes = ["ca", "tls", "operator-tls", "backup-tls", "metrics-tls"]
        files = {suffix: release.node.secret(f"holdfast-{suffix}") for suffix in suffixes}
        return {(suffix, *file) for suffix in suffixes for file in files[suffix].items()}

    log("growing to five servers, which keeps the certificates and the pods")
    old_secrets, old_endpoints = secrets(), set(release.node.endpoints)
    release.upgrade(replicaCount=5)
    assert old_secrets < secrets() and old_endpoints < release.node.endpoints
    release.check_greeting()
    with fails_with("remove one server at a time"):
        release.upgrade(replicaCount=3)
    with fails_with("set tls.mode=generated"):
        release.upgrade(replicaCount=5, tls={"mode": "certManager"})
    del release.values["tls"]

    log("replacing a certificate")
    with release.renews_without_restart():
        release.shell(blocks("Use generated certificates")[0])

    log("uninstalling, and installing again with the same data")
    old_secrets = secrets()
    release.uninstall()
    release.kubectl("get", "pvc/holdfast-backup", "pvc/data-holdfast-0")
    release.shell(blocks("Install the chart")[-1].split("\n", 2)[2])
    release.wait_until_rolled_out()
    assert secrets() == old_secrets
    release.check_greeting()
    release.uninstall()


def check_cert_manager(kubernetes):
    log("installing with cert-manager, zones and another release name")
    values = {"tls": {"mode": "certManager"}, "zones": {"enabled": True}}
    release = Release(kubernetes, "managed", "kv", values)
    release.install()
    release.put("greeting", "hello")
    release.check_greeting()
    release.check_backup()
    release.check_metrics()
    stores = json.loads(release.cli("store", "ls", "--output=json"))
    assert_equal(sorted(store["labels"]["zone"] for store in stores), ["z0", "z1", "z2"])

    with release.renews_without_restart():
        release.kubectl("delete", "secret", "kv-holdfast-0-tls")
    with fails_with("set tls.mode=certManager"):
        release.upgrade(tls={"mode": "generated"})
    release.uninstall()


def check_move_from_kustomize(kubernetes):
    """Starts from the files of 0.4 in the repository's history, with the binary under test."""
    log("installing with the Kustomize files of 0.4")
    release = Release(kubernetes, "holdfast", "holdfast", {})
    releases = tomllib.loads((tools.REPOSITORY / "tests/fixtures/releases.toml").read_text())
    release.shell(f"""
        git -C {tools.REPOSITORY} archive {releases["0.4.0"]}:deploy kubernetes | tar --extract
        kubectl apply -f kubernetes/base/namespace.yaml
        kubernetes/make-secrets pki
        kubectl apply -k kubernetes/base
    """)
    release.wait_until_rolled_out()
    release.use_certificate("pki/ca.pem", "pki/operator.pem", "pki/operator-key.pem")
    release.put("greeting", "hello")

    install = "helm install holdfast deploy/helm/holdfast -n holdfast -f values.yaml"
    with fails_with("set tls.mode=existing"):
        release.shell(install)
    with fails_with("run `deploy/helm/make-secrets PKI 3`"):
        release.shell(f"{install} --set tls.mode=existing")

    log("moving to the chart")
    with release.replaces_pods_under_load():
        release.shell(blocks("Move from the Kustomize files")[0])
    release.check_greeting()
    release.check_backup()
    release.check_metrics()


def run(sandbox, _options):
    kubernetes = Kubernetes(sandbox)
    # In this order, the admission policy must work after another release has been uninstalled.
    check_cert_manager(kubernetes)
    check_generated_certificates(kubernetes)
    check_move_from_kustomize(kubernetes)
