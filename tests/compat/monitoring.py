"""Runs `holdfast up --tls --monitoring` with the real Prometheus. Grafana is not tested."""

import json
import re
import socket
import ssl
import urllib.parse
import urllib.request

from harness import HOLDFAST, assert_equal, command, http_get, wait_for


def is_listening(url):
    address = urllib.parse.urlsplit(url)
    with socket.socket() as probe:
        return probe.connect_ex((address.hostname, address.port)) == 0


def start(sandbox, name, *flags, **options):
    """Returns the launcher and its banner."""
    argv = [HOLDFAST, "up", "--monitoring", "--base-port=0", "--stores=1", *flags]
    launcher = sandbox.spawn(name, *argv, f"--data-dir={sandbox.directory / name}", **options)
    launcher.wait_for_output("Ctrl-C stops it")
    return launcher, launcher.output()


def check_missing_program(sandbox):
    launcher, banner = start(sandbox, "missing", env={"PATH": str(sandbox.directory)})
    assert "https://prometheus.io/download/" in banner, banner
    assert_equal(launcher.interrupt(), 0)


def check_killed_launcher(sandbox):
    launcher, banner = start(sandbox, "killed")
    prometheus = re.search(r"prometheus +(http\S+)", banner)[1]
    launcher.wait_for("Prometheus", lambda: is_listening(prometheus))
    launcher.kill()
    wait_for("the exit of Prometheus", lambda: not is_listening(prometheus))


def run(sandbox, options):
    check_missing_program(sandbox)
    check_killed_launcher(sandbox)

    launcher, banner = start(sandbox, "up", "--tls")
    prometheus = re.search(r"prometheus +(http\S+)", banner)[1]
    variables = dict(re.findall(r"(HOLDFAST_\w+)='?([^\s']+)", banner))

    def cli(*arguments):
        return command(HOLDFAST, *arguments, env=variables)

    def labels(query, label):
        url = f"{prometheus}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        return sorted(it["metric"][label] for it in json.loads(http_get(url))["data"]["result"])

    # A store that is added later is scraped too: there are then two, a router and a member.
    tls = ssl.create_default_context(cafile=variables["HOLDFAST_CA"])
    tls.load_cert_chain(variables["HOLDFAST_CERT"], variables["HOLDFAST_CERT_KEY"])
    url = f"{variables['HOLDFAST_PLACEMENT']}/api/control/add"
    body = json.dumps({"node_id": "added"}).encode()
    http_get(urllib.request.Request(url, body, {"content-type": "application/json"}), tls)
    launcher.wait_for("four targets", lambda: len(labels("up == 1", "instance")) == 4)

    # Users have their names.
    token = cli("token", "create", "--name=root", "--role=admin").strip()
    put = [HOLDFAST, "put", "a", "1", f"--token={token}", f"--ca={variables['HOLDFAST_CA']}"]
    wait_for("the token", lambda: command(*put, f"--router={variables['HOLDFAST_ROUTER']}"))
    by_user = 'holdfast_router_user_requests_total{user_name!=""}'
    launcher.wait_for("the user's name", lambda: "token:root" in labels(by_user, "user_name"))

    rules = http_get(f"{prometheus}/api/v1/rules")
    assert "HoldfastProcessDown" in rules and '"type":"recording"' in rules

    assert_equal(launcher.interrupt(), 0)
    assert not is_listening(prometheus)
