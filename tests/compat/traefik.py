"""Traefik reads its routes from Holdfast and picks up changes."""

import sys
import urllib.error

import tools
from harness import Etcdctl, free_address, http_get
from launcher import Holdfast


def start_backend(sandbox, name):
    """Starts a web server that responds with its name, and returns its URL."""
    root = sandbox.directory / name
    root.mkdir()
    (root / "index.html").write_text(name)
    host, port = free_address().split(":")
    sandbox.spawn(name, sys.executable, "-m", "http.server", "--bind", host, port, cwd=root)
    return f"http://{host}:{port}"


def run(sandbox, _options):
    cluster = Holdfast(sandbox)
    cluster.split("traefik/http/services")
    etcdctl = Etcdctl(cluster.urls)
    for name in ("blue", "green"):
        url = start_backend(sandbox, name)
        etcdctl("put", f"traefik/http/services/{name}/loadbalancer/servers/0/url", url)
    etcdctl("put", "traefik/http/routers/site/rule", "Path(`/`)")
    etcdctl("put", "traefik/http/routers/site/service", "blue")

    address = free_address()
    traefik = sandbox.spawn(
        "traefik",
        tools.install("traefik") / "traefik",
        f"--entrypoints.web.address={address}",
        f"--providers.etcd.endpoints={','.join(cluster.endpoints)}",
        "--global.checknewversion=false",
    )

    def response():
        try:
            return http_get(f"http://{address}/")
        except urllib.error.HTTPError as error:
            return error.code

    traefik.wait_for("the first route", lambda: response() == "blue")
    etcdctl("put", "traefik/http/routers/site/service", "green")
    traefik.wait_for("the changed route", lambda: response() == "green")

    # The watch must resume, whichever server it uses.
    for server in cluster.processes:
        server.kill()
        server.start()
        cluster.wait_until_ready()
    etcdctl("del", "--prefix", "traefik/http/routers/")
    traefik.wait_for("the removal of the route", lambda: response() == 404)
