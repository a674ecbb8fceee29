"""A kube-apiserver on a Holdfast cluster, and a minimal client for it."""

import json
import os
import re
import secrets
import ssl
import urllib.error
import urllib.parse
import urllib.request

import tools
from harness import TIMEOUT, command, free_address


class ApiError(OSError):
    """The API server returned a failure status."""

    def __init__(self, code, message):
        super().__init__(f"{code}: {message}")
        self.code = code


def name_of(item):
    return item["metadata"]["name"]


def version_of(item):
    return int(item["metadata"]["resourceVersion"])


class ApiServer:
    """Connects to a cluster with the certificates of `kubeadm`, or else with the cluster's own."""

    def __init__(self, sandbox, cluster, *flags, kubeadm=None, name="kube-apiserver"):
        self.programs = tools.install("kubernetes")
        directory = sandbox.directory / name
        directory.mkdir()
        address = free_address()
        self.url = f"https://{address}"
        self.token = secrets.token_hex()
        (directory / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        if kubeadm:
            ca, etcd_ca = kubeadm.pki / "ca.crt", kubeadm.etcd_ca
            serving = kubeadm.pair("apiserver")
            cert, key = kubeadm.pair("apiserver-etcd-client")
        else:
            ca = etcd_ca = cluster.ca
            serving = cluster.certificate("create-node", "serving", "--role=router")
            cert, key = cluster.client_certificate("kubernetes", role="admin")
        serving_cert, serving_key = serving
        self.tls = ssl.create_default_context(cafile=ca)
        self.process = sandbox.spawn(
            name,
            self.programs / "kube-apiserver",
            f"--etcd-servers={','.join(cluster.urls)}",
            f"--etcd-cafile={etcd_ca}",
            f"--etcd-certfile={cert}",
            f"--etcd-keyfile={key}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={address.split(':')[1]}",
            f"--tls-cert-file={serving_cert}",
            f"--tls-private-key-file={serving_key}",
            f"--token-auth-file={directory}/tokens.csv",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={serving_cert}",
            f"--service-account-signing-key-file={serving_key}",
            "--service-cluster-ip-range=10.0.0.0/24",
            *flags,
            # The server panics if its watch cache differs from storage.
            env={**os.environ, "KUBE_WATCHCACHE_CONSISTENCY_CHECKER": "true"},
        )
        self.kubeconfig = directory / "kubeconfig"
        self._write_kubeconfig(ca)
        self._wait_until_ready()

    def restart_on(self, cluster):
        """Changes `--etcd-servers` and nothing else."""
        self.process.kill()
        self.process.argv[1] = f"--etcd-servers={','.join(cluster.urls)}"
        self.process.start()
        self._wait_until_ready()

    def _wait_until_ready(self):
        self.process.wait_for("readiness", lambda: self.text("/readyz") == "ok")
        self.process.wait_for("its namespaces", lambda: self.get("/api/v1/namespaces/default"))

    def _write_kubeconfig(self, ca):
        cluster = {"server": self.url, "certificate-authority": str(ca)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))

    def kubectl(self, *arguments):
        flags = [f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.kubeconfig}.cache"]
        return command(self.programs / "kubectl", *flags, *arguments)

    def _open(self, method, path, body=None, accept="*/*", **query):
        """Sends a dictionary as JSON, and bytes as protobuf."""
        encoding = "vnd.kubernetes.protobuf" if isinstance(body, bytes) else "json"
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        request = urllib.request.Request(
            f"{self.url}{path}?{urllib.parse.urlencode(query)}",
            method=method,
            data=body,
            headers={
                "Authorization": f"Bearer {self.token}",
                "Accept": accept,
                "Content-Type": f"application/{encoding}",
            },
        )
        try:
            return urllib.request.urlopen(request, timeout=TIMEOUT, context=self.tls)
        except urllib.error.HTTPError as error:
            raise ApiError(error.code, error.read().decode()) from None

    def request(self, method, path, body=None, **options):
        with self._open(method, path, body, **options) as response:
            return json.load(response)

    def get(self, path, **options):
        return self.request("GET", path, **options)

    def text(self, path):
        with self._open("GET", path) as response:
            return response.read().decode()

    def pages(self, path, **options):
        """Yields the pages of one list."""
        while True:
            page = self.get(path, **options)
            yield page
            options["continue"] = page["metadata"].get("continue")
            if not options["continue"]:
                return

    def watch(self, path, after, **options):
        """Yields the type and the object of each event after a resource version."""
        with self._open("GET", path, watch=1, resourceVersion=after, **options) as response:
            for event in map(json.loads, response):
                if event["type"] == "ERROR":
                    raise ApiError(event["object"]["code"], event["object"]["message"])
                yield event["type"], event["object"]

    def counter(self, name, labels):
        """Returns the sum of the series of a metric whose labels match a regular expression."""
        values = re.findall(rf"(?m)^{name}{{.*{labels}.*}} (\S+)$", self.text("/metrics"))
        return int(sum(map(float, values)))
