"""Stand-ins for cert-manager and the Prometheus Operator, for the fields that the chart uses."""

import base64
import ssl

from apiserver import name_of
from harness import assert_equal, command, wait_for

from .containers import request

KINDS = {
    "cert-manager.io": ["Certificate", "Issuer"],
    "monitoring.coreos.com": ["PrometheusRule", "ServiceMonitor"],
}
USAGES = {"server auth": "serverAuth", "client auth": "clientAuth"}


def define_resources(api):
    """Defines the custom resources, without their schemas."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema}
    for group, kinds in KINDS.items():
        for kind in kinds:
            names = {"kind": kind, "plural": f"{kind.lower()}s"}
            spec = {"group": group, "names": names, "scope": "Namespaced", "versions": [version]}
            body = {"metadata": {"name": f"{names['plural']}.{group}"}, "spec": spec}
            api.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", body)
            wait_for(kind, lambda: api.get(f"/apis/{group}/v1/{names['plural']}"))


def issue_certificates(node, directory):
    """Creates the Secret of each Certificate that has none. Its files stay in `directory`."""
    base = f"/apis/cert-manager.io/v1/namespaces/{node.namespace}"
    specs = [item["spec"] for item in node.api.get(f"{base}/certificates")["items"]]
    for spec in sorted(specs, key=lambda spec: "isCA" not in spec):
        name = spec["secretName"]
        if node.secret(name):
            continue

        argv = ["openssl", "req", "-config", "/dev/null", "-x509", "-noenc", "-newkey", "ec"]
        argv += ["-pkeyopt", "ec_paramgen_curve:P-256", "-subj", f"/CN={spec['commonName']}"]
        argv += ["-days", int(spec["duration"].removesuffix("h")) // 24]
        argv += ["-out", f"{name}.crt", "-keyout", f"{name}.key"]
        issuer = node.api.get(f"{base}/issuers/{spec['issuerRef']['name']}")["spec"]
        ca = name if "selfSigned" in issuer else issuer["ca"]["secretName"]
        if spec.get("isCA"):
            extensions = ["basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign"]
        else:
            argv += ["-CA", f"{ca}.crt", "-CAkey", f"{ca}.key"]
            fields = {"uris": "URI", "dnsNames": "DNS", "ipAddresses": "IP"}
            names = [f"{kind}:{it}" for key, kind in fields.items() for it in spec.get(key, [])]
            usages = [USAGES[usage] for usage in spec["usages"] if usage in USAGES]
            extensions = ["subjectAltName=" + ",".join(names)]
            extensions.append("extendedKeyUsage=" + ",".join(usages))
        command(*argv, *(it for text in extensions for it in ("-addext", text)), cwd=directory)

        files = {"ca.crt": f"{ca}.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
        data = {key: base64.b64encode((directory / it).read_bytes()) for key, it in files.items()}
        body = {"metadata": {"name": name}, "data": {key: it.decode() for key, it in data.items()}}
        node.api.request("POST", f"{node.core}/secrets", body)


def scrape(node, directory):
    """Returns the pod's name and the metrics of each target of the ServiceMonitor."""
    monitors = f"/apis/monitoring.coreos.com/v1/namespaces/{node.namespace}/servicemonitors"
    [monitor] = node.api.get(monitors)["items"]
    [endpoint] = monitor["spec"]["endpoints"]
    settings = endpoint["tlsConfig"]

    def file(reference):
        path = directory / f"scrape-{reference['key']}"
        path.write_bytes(node.secret(reference["name"])[reference["key"]])
        return path

    def select(kind, labels):
        selector = ",".join(f"{key}={value}" for key, value in labels.items())
        return node.api.get(f"{node.core}/{kind}", labelSelector=selector)["items"]

    tls = ssl.create_default_context(cafile=file(settings["ca"]["secret"]))
    tls.load_cert_chain(file(settings["cert"]["secret"]), file(settings["keySecret"]))
    targets = []
    for service in select("services", monitor["spec"]["selector"]["matchLabels"]):
        [port] = [it["port"] for it in service["spec"]["ports"] if it["name"] == endpoint["port"]]
        for name in map(name_of, select("pods", service["spec"]["selector"])):
            address = node.containers[name].address
            status, text = request(address, port, tls, settings["serverName"], "GET", "/metrics")
            assert_equal(status, 200)
            targets.append((name, text))
    return targets
