"""Runs the pods of one namespace, in place of the scheduler, the kubelet and DNS.

It supports only the fields that the chart uses. Each container has its own network namespace.
"""

import base64
import os
import re
import time

from apiserver import ApiError, name_of

from .containers import Container, probe

ZONE = "topology.kubernetes.io/zone"


def update_file(path, contents, mode):
    """Replaces a file atomically, if it differs."""
    if not path.exists() or path.read_bytes() != contents:
        new = path.with_name(".new")
        new.write_bytes(contents)
        new.chmod(mode)
        new.rename(path)


class Node:
    """`service` is the name of the Service for clients, and `api_ca` the API server's CA file."""

    def __init__(self, api, api_ca, buildah, network, namespace, service):
        self.api, self.api_ca, self.buildah, self.network = api, api_ca, buildah, network
        self.namespace, self.service = namespace, service
        self.core = f"/api/v1/namespaces/{namespace}"
        self.volumes = buildah.sandbox.directory / "volumes" / namespace
        # By pod name.
        self.containers = {}
        self.sidecars = {}
        # The addresses of the ready pods that the Service selects.
        self.endpoints = set()
        # The names of the pods that are reported as not ready, whatever their probes return.
        self.unready = set()

    def pods(self):
        return self.api.get(f"{self.core}/pods")["items"]

    def secret(self, name):
        """Returns the files of a Secret, or None if it does not exist."""
        try:
            data = self.api.get(f"{self.core}/secrets/{name}")["data"]
        except ApiError as error:
            assert error.code == 404, error
            return None
        return {key: base64.b64decode(value) for key, value in data.items()}

    def sync(self):
        for pod in self.pods():
            name = name_of(pod)
            if "nodeName" not in pod["spec"]:
                self._bind(name)
            elif "deletionTimestamp" in pod["metadata"]:
                self._stop(pod)
            elif name not in self.containers:
                self._start(pod)
            elif pod["status"]["phase"] != "Succeeded":
                self._update_volumes(pod)
                self._report(pod, self.containers[name])

    def _bind(self, name):
        # Kubernetes 1.35 copies this label from the node.
        label = f"{ZONE}=z{name[-1]}"
        self.api.kubectl("label", f"--namespace={self.namespace}", "pod", name, label)
        binding = {"metadata": {"name": name}, "target": {"name": f"node-{name}"}}
        self.api.request("POST", f"{self.core}/pods/{name}/binding", binding)

    def _update_volumes(self, pod):
        """Returns the directory of each volume by name. Raises if a source does not exist yet."""
        return {it["name"]: self._update_volume(pod, it) for it in pod["spec"]["volumes"]}

    def _update_volume(self, pod, volume):
        path = self.volumes / f"{pod['metadata']['uid']}-{volume['name']}"
        if claim := volume.get("persistentVolumeClaim"):
            self.api.get(f"{self.core}/persistentvolumeclaims/{claim['claimName']}")
            path = self.volumes / claim["claimName"]
        # A new ext4 volume is not empty.
        (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        os.chown(path, 0, pod["spec"]["securityContext"]["fsGroup"])
        path.chmod(0o2775)

        if files := volume.get("projected") or volume.get("secret"):
            for source in files.get("sources", [volume]):
                for name, contents in self._read(pod, source, path).items():
                    update_file(path / name, contents, files["defaultMode"])
        return path

    def _read(self, pod, source, path):
        """Returns the files that one source adds to the volume at `path`."""
        if secret := source.get("secret"):
            name = secret.get("secretName") or secret["name"]
            if (data := self.secret(name)) is None and not secret.get("optional"):
                raise FileNotFoundError(f"{name_of(pod)} needs the Secret {name}")
            paths = {item["key"]: item["path"] for item in secret.get("items", [])}
            data = (data or {}).items()
            return {paths.get(key, key): it for key, it in data if not paths or key in paths}

        if "serviceAccountToken" in source and not (path / "token").exists():
            account = f"{self.core}/serviceaccounts/{pod['spec']['serviceAccountName']}"
            token = self.api.request("POST", f"{account}/token", {"spec": {}})["status"]["token"]
            return {"token": token.encode(), "ca.crt": self.api_ca.read_bytes()}
        return {}

    def _start(self, pod):
        name, volumes = name_of(pod), self._update_volumes(pod)
        self.sidecars[name] = []
        for spec in pod["spec"].get("initContainers", []):
            assert spec["restartPolicy"] == "Always"
            sidecar = self._start_container(pod, spec, volumes)
            check = spec["startupProbe"]["exec"]["command"]
            sidecar.process.wait_for(
                "startupProbe", lambda: self._update_volumes(pod) and sidecar.run(*check) == ""
            )
            self.sidecars[name].append(sidecar)

        [spec] = pod["spec"]["containers"]
        container = self.containers[name] = self._start_container(pod, spec, volumes)
        # DNS can lag, so a server must pass its probes before its own name resolves.
        for kind in spec.keys() & {"startupProbe", "livenessProbe"}:
            container.process.wait_for(kind, lambda: self._probe(spec, container, kind))
        self._set_name(pod, container.address)

    def _start_container(self, pod, spec, volumes):
        environment = {"KUBERNETES_SERVICE_PORT": self.api.url.rpartition(":")[2]}

        def expand(text):
            pattern = r"\$\$|\$\((\w+)\)"
            return re.sub(pattern, lambda it: environment[it[1]] if it[1] else "$", text)

        for variable in spec["env"]:
            if "value" in variable:
                value = expand(variable["value"])
            else:
                value = pod
                path = variable["valueFrom"]["fieldRef"]["fieldPath"]
                for field, label in re.findall(r"(\w+)|'(.*)'", path):
                    value = value[field or label]
            environment[variable["name"]] = value

        mounts = []
        for mount in spec["volumeMounts"]:
            source = volumes[mount["name"]] / expand(mount.get("subPathExpr", ""))
            # Buildah's chroot isolation would follow the link /var/run outside the container.
            target = re.sub("^/var/run/", "/run/", mount["mountPath"])
            mounts.append((source, target, mount.get("readOnly")))

        container = Container(self.buildah, self.network, name_of(pod), environment, mounts)
        container.name = f"{self.namespace}-{name_of(pod)}-{spec['name']}"
        entrypoint = spec.get("command", self.buildah.config["Entrypoint"])
        container.start(*entrypoint, *map(expand, spec["args"]))
        return container

    def _stop(self, pod):
        name, [spec] = name_of(pod), pod["spec"]["containers"]
        container = self.containers.pop(name, None)
        if container and container.process.is_running():
            self.endpoints.discard(container.address)
            container.run(*spec["lifecycle"]["preStop"]["exec"]["command"])
            for it in (container, *self.sidecars.pop(name)):
                it.stop(pod["spec"]["terminationGracePeriodSeconds"])
        self._set_name(pod, None)
        self.api.request("DELETE", f"{self.core}/pods/{name}", gracePeriodSeconds=0)

    def _selects(self, service, pod):
        selector = self.api.get(f"{self.core}/services/{service}")["spec"]["selector"]
        return selector.items() <= pod["metadata"]["labels"].items()

    def _set_name(self, pod, address):
        service = pod["spec"].get("subdomain")
        if service and (not address or self._selects(service, pod)):
            self.network.set_names({f"{name_of(pod)}.{service}.{self.namespace}.svc": address})

    def _probe(self, spec, container, kind):
        ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
        target = spec[kind]["httpGet"]
        return probe(container.address, ports[target["port"]], target["path"])

    def _report(self, pod, container):
        [spec] = pod["spec"]["containers"]
        code = container.process.child.poll()
        assert not code, f"{container.name} failed:\n{container.process.output()[-2000:]}"
        assert all(it.process.is_running() for it in self.sidecars[name_of(pod)])
        ready = "readinessProbe" not in spec or self._probe(spec, container, "readinessProbe")
        ready = ready and name_of(pod) not in self.unready

        if "subdomain" in pod["spec"] and ready and self._selects(self.service, pod):
            self.endpoints.add(container.address)
            self.network.set_names({self.service: container.address})
        else:
            self.endpoints.discard(container.address)

        pod["status"]["phase"] = "Running" if code is None else "Succeeded"
        condition = {"type": "Ready", "status": str(ready and code is None)}
        if not any(condition.items() <= it.items() for it in pod["status"].get("conditions", [])):
            condition["lastTransitionTime"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            pod["status"]["conditions"] = [condition]
        self.api.request("PUT", f"{self.core}/pods/{name_of(pod)}/status", pod)
