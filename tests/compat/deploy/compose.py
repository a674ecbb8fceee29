"""Runs the documented `docker run` trial, and the Holdfast services of the Compose file."""

import json
import os
import re
import shutil
from pathlib import Path

import tools
from harness import HOLDFAST, TIMEOUT, assert_equal, command, http_get, log

from .containers import DEPLOY, Buildah, Container, Network
from .containers import check_restore, descendants, wait_until_healthy


class Compose:
    """Creates containers from the services as Compose resolves them."""

    def __init__(self, sandbox):
        program = tools.install("compose") / "docker-compose"
        flags = [f"--file={DEPLOY}/compose.yaml", "--profile=admin"]
        config = command(program, *flags, "config", "--format=json")
        self.services = json.loads(config.replace("$$", "$"))["services"]
        self.volumes = sandbox.directory / "volumes"
        self.buildah = Buildah(sandbox)
        self.buildah.build()
        self.image = self.buildah.unpack("holdfast")
        self.network = Network(sandbox)

    def _mount(self, service, volume):
        source, target = self.volumes / volume.get("source", f"{service}-own"), volume["target"]
        if not source.exists():
            # As in Docker, a new volume has the owner and mode of the image's directory.
            original = (self.image / target[1:]).stat()
            source.mkdir(parents=True)
            source.chmod(original.st_mode)
            os.chown(source, original.st_uid, original.st_gid)
        return source / volume["volume"].get("subpath", ""), target, volume.get("read_only")

    def create(self, name):
        service = self.services[name]
        mounts = [self._mount(name, volume) for volume in service["volumes"]]
        return Container(self.buildah, self.network, name, service.get("environment", {}), mounts)

    def up(self, name):
        service, container = self.services[name], self.create(name)
        self.network.set_names({name: container.address})
        entrypoint = service["entrypoint"] or self.buildah.config["Entrypoint"]
        container.start(*entrypoint, *service["command"])
        return container

    def wait(self, server):
        _, *check = self.services[server.name]["healthcheck"]["test"]
        server.process.wait_for("its health check", lambda: server.run(*check) == "")

    def stop(self, server):
        server.stop(int(self.services[server.name]["stop_grace_period"].removesuffix("s")))
        self.network.set_names({server.name: None})


def check_trial(compose):
    guide = (tools.REPOSITORY / "docs/operations/deployment.md").read_text()
    arguments = re.search(r"(?m)^docker run .* holdfast (server .*)", guide)[1].split()
    trial = Container(compose.buildah, compose.network, "trial", {}, [])
    trial.start(*compose.buildah.config["Entrypoint"], *arguments)

    put = [HOLDFAST, "kv", "put", "greeting", "hello", f"--router=http://{trial.address}:7400"]
    trial.process.wait_for("a write", lambda: command(*put) is not None)
    assert_equal(http_get(f"http://{trial.address}:7400/v1/kv/greeting"), "hello")
    assert "<html" in http_get(f"http://{trial.address}:7410/")
    trial.stop(TIMEOUT)


def run(sandbox, options):
    compose = Compose(sandbox)
    check_trial(compose)

    log("starting the services")
    assert_equal(compose.up("certificates").process.child.wait(TIMEOUT), 0)
    servers = [compose.up(name) for name in compose.services if name.startswith("server-")]
    for server in servers:
        compose.wait(server)
    admin = compose.create("admin")

    def cli(*arguments):
        return admin.run("holdfast", *arguments)

    cli("token", "create", "--name=root", "--role=admin")
    cli("kv", "put", "greeting", "hello")
    wait_until_healthy(cli)

    log("backing up while the first server is down")
    compose.stop(servers[0])
    backup = compose.up("backup").process

    def is_sleeping():
        names = [Path(f"/proc/{pid}/comm").read_text() for pid in descendants(backup.child.pid)]
        return "sleep\n" in names

    backup.wait_for("the backup and the pruning", is_sleeping)
    check_restore(cli, "/backups/holdfast")

    log("starting the first server with an empty volume")
    shutil.rmtree(compose.volumes / "server-1")
    servers[0] = compose.up("server-1")
    compose.wait(servers[0])
    wait_until_healthy(cli)

    log("recreating all containers, with new addresses")
    for server in servers:
        compose.stop(server)
    for server in [compose.up(server.name) for server in servers]:
        compose.wait(server)
    assert_equal(cli("kv", "get", "greeting").strip(), "hello")
