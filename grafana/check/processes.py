"""Test fixtures: a local cluster and a Prometheus server that scrapes it."""

import json
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from pathlib import Path

GRAFANA = Path(__file__).parents[1]
RATE_INTERVAL = "10s"


def free_base_port():
    """Returns a base port for which all the ports that a cluster uses are free."""
    for base in range(20000, 30000, 100):
        in_use = False
        for port in [*range(base, base + 30), *range(base + 50, base + 62)]:
            with socket.socket() as probe:
                in_use = in_use or probe.connect_ex(("127.0.0.1", port)) == 0
        if not in_use:
            return base
    raise SystemExit("no free ports")


def wait_for(description, seconds, poll):
    """Returns the first truthy result of `poll`, or exits after `seconds`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if result := poll():
                return result
        except OSError:
            pass
        time.sleep(0.5)
    raise SystemExit(f"timed out after {seconds} s waiting until {description}")


def get(url):
    with urllib.request.urlopen(url, timeout=10) as response:
        return response.read().decode()


class Sandbox:
    """Owns child processes and a temporary directory. Cleans up in reverse order on exit."""

    def __init__(self):
        self.dir = Path(tempfile.mkdtemp(prefix="holdfast-dashboards-"))
        self.children = []

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if failure:
            for path in sorted(self.dir.glob("*.log")):
                print(
                    f"--- last lines of {path.name}",
                    *path.read_text(encoding="utf-8").splitlines()[-15:],
                    sep="\n",
                )
        for child in reversed(self.children):
            child.terminate()
            try:
                child.wait(timeout=30)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
        shutil.rmtree(self.dir, ignore_errors=True)

    def start(self, name, command):
        log = open(self.dir / f"{name}.log", "w", encoding="utf-8")
        child = subprocess.Popen(
            [str(arg) for arg in command], stdout=log, stderr=subprocess.STDOUT
        )
        self.children.append(child)
        return child

    def log(self, name):
        return (self.dir / f"{name}.log").read_text(encoding="utf-8")


class Cluster:
    def __init__(self, sandbox, holdfast, stores):
        self.holdfast, self.data, base = holdfast, sandbox.dir / "cluster", free_base_port()
        self.router, self.placement, self.control = (
            f"http://127.0.0.1:{base + offset}" for offset in (0, 10, 9)
        )
        args = [
            "up",
            "--data-dir",
            self.data,
            "--base-port",
            base,
            "--stores",
            stores,
            "--placements",
            3,
        ]
        launcher = sandbox.start("cluster", [holdfast, *args])

        def ready():
            if launcher.poll() is not None:
                raise SystemExit(f"the cluster did not start:\n{sandbox.log('cluster')}")
            return "Ctrl-C" in sandbox.log("cluster")

        wait_for("the cluster is up", 60, ready)

    def members(self):
        return json.loads((self.data / "cluster.json").read_text(encoding="utf-8"))["members"]

    def member(self, name):
        return next(member for member in self.members() if member["name"] == name)

    def admin(self, *args):
        command = [self.holdfast, *args, "--placement", self.placement]
        subprocess.run(
            [str(arg) for arg in command], check=True, stdout=subprocess.DEVNULL, timeout=60
        )

    def api(self, path):
        return json.loads(get(self.placement + path))

    def restart(self, name):
        request = urllib.request.Request(f"{self.control}/api/control/start/{name}", method="POST")
        urllib.request.urlopen(request, timeout=30).close()


class Prometheus:
    def __init__(self, sandbox, targets):
        rules = [str(GRAFANA / "prometheus" / name) for name in ("rules.yml", "alerts.yml")]
        scrape = {"job_name": "holdfast", "static_configs": [{"targets": targets}]}
        timing = {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"}
        config = sandbox.dir / "prometheus.yml"
        # JSON is valid YAML.
        config.write_text(
            json.dumps({"global": timing, "rule_files": rules, "scrape_configs": [scrape]})
        )
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        listen = f"--web.listen-address=127.0.0.1:{port}"
        storage = f"--storage.tsdb.path={sandbox.dir / 'prometheus'}"
        sandbox.start(
            "prometheus",
            ["prometheus", f"--config.file={config}", listen, storage, "--log.level=warn"],
        )
        wait_for("Prometheus is ready", 30, lambda: get(f"{self.url}/-/ready"))
        # Prometheus is ready five seconds before its first scrape, and `rate` misses anything
        # counted before the first sample of a series.
        wait_for(
            "every process was scraped",
            60,
            lambda: len(self.request("query", query="up == 1")["result"]) == len(targets),
        )

    def request(self, path, **parameters):
        try:
            response = json.loads(
                get(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
            )
        except urllib.error.HTTPError as error:
            response = json.loads(error.read().decode())
        if response["status"] != "success":
            raise ValueError(response.get("error", "request failed"))
        return response["data"]

    def variable_values(self, variable):
        """Evaluates a variable's `label_values(selector, label)` the way Grafana does."""
        query = variable["query"]["query"].replace("$job", "holdfast")
        selector, label = query.removeprefix("label_values(").removesuffix(")").rsplit(", ", 1)
        return self.request(f"label/{label}/values", **{"match[]": selector})

    def expand(self, board, expression):
        """Substitutes a dashboard's variables, with all instances selected."""
        variable = board["templating"]["list"][-1]
        instances = variable.get("allValue") or "|".join(self.variable_values(variable))
        values = {"$__rate_interval": RATE_INTERVAL, "$job": "holdfast", "$instance": instances}
        for name, value in values.items():
            expression = expression.replace(name, value)
        return expression

    def firing(self):
        return {
            alert["labels"]["alertname"]
            for alert in self.request("alerts")["alerts"]
            if alert["state"] == "firing"
        }
