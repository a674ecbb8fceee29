"""Patroni fails over a PostgreSQL pair. It uses the JSON gateway."""

import json

import tools
from harness import Etcdctl, assert_equal, command, free_address, http_get, log
from launcher import Holdfast

# PostgreSQL does not run as root, and Patroni detaches it from its process group. In these
# namespaces it has an ordinary user ID and dies with Patroni, as if their machine had failed.
NAMESPACES = ["unshare", "--map-user=nobody", "--pid", "--ipc", "--mount-proc", "--kill-child"]


class Member:
    def __init__(self, sandbox, cluster, name, token):
        self.programs = tools.install("postgresql")
        self.rest, self.address = free_address(), free_address()
        config = {
            "scope": "pair",
            "name": name,
            "restapi": {"listen": self.rest, "connect_address": self.rest},
            "etcd3": {
                "hosts": cluster.endpoints,
                "protocol": "https",
                "cacert": str(cluster.ca),
                "username": "patroni",
                "password": token,
            },
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 9},
                "initdb": ["no-sync", "no-locale", "data-checksums", {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "bin_dir": str(self.programs),
                "data_dir": str(sandbox.directory / name),
                "pgpass": str(sandbox.directory / f"{name}.pgpass"),
                "use_pg_rewind": True,
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
            },
            "watchdog": {"mode": "off"},
        }
        path = sandbox.directory / f"{name}.yaml"
        path.write_text(json.dumps(config))
        self.process = sandbox.spawn(name, *NAMESPACES, tools.install("patroni") / "patroni", path)

    def sql(self, statement):
        url = f"postgresql://postgres@{self.address}/postgres"
        return command(self.programs / "psql", "-XAt", "--command", statement, url).split()

    def wait_for_role(self, role):
        self.process.wait_for(f"the role {role}", lambda: http_get(f"http://{self.rest}/{role}"))
        log(f"{self.process.name} is the {role}")

    def wait_for_rows(self, *rows):
        self.process.wait_for("rows", lambda: self.sql("TABLE items ORDER BY 1") == list(rows))


def run(sandbox, _options):
    cluster = Holdfast(sandbox, tls=True)
    cluster.split("/service/pair/leader", "/service/pair/members/")
    token = cluster.token("patroni", prefix="/service/")
    etcdctl = Etcdctl(cluster.urls, f"--cacert={cluster.ca}", f"--user=patroni:{token}")

    first = Member(sandbox, cluster, "first", token)
    first.wait_for_role("primary")
    second = Member(sandbox, cluster, "second", token)
    second.wait_for_role("replica")
    first.sql("CREATE TABLE items AS SELECT 1 AS id")
    second.wait_for_rows("1")

    # The leader key must expire and change hands while Holdfast is degraded too.
    for process in (first.process, cluster.processes[0]):
        process.kill()
    second.wait_for_role("primary")
    assert_equal(etcdctl("get", "/service/pair/leader", "--print-value-only"), ["second"])
    second.process.wait_for("a write", lambda: second.sql("INSERT INTO items VALUES (2)"))

    first.process.start()
    first.wait_for_role("replica")
    first.wait_for_rows("1", "2")
