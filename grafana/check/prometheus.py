"""A Prometheus server that scrapes a test cluster."""

import json
import urllib.parse
import urllib.request
from pathlib import Path

from harness import free_address, http_get, wait_for

GRAFANA = Path(__file__).parents[1]
RATE_INTERVAL = "20s"


class Prometheus:
    """Scrapes `targets` into `data`. Without targets, it only serves what `data` already has."""

    def __init__(self, sandbox, data, targets=(), **scrape):
        rules = [str(GRAFANA / "prometheus" / name) for name in ("rules.yml", "alerts.yml")]
        scrape |= {"job_name": "holdfast", "static_configs": [{"targets": targets}]}
        timing = {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"}
        config = sandbox.directory / "prometheus.yml"
        # JSON is valid YAML.
        config.write_text(
            json.dumps(
                {"global": timing, "rule_files": targets and rules, "scrape_configs": [scrape]}
            )
        )
        address = free_address()
        self.url = f"http://{address}"
        process = sandbox.spawn(
            "prometheus",
            "prometheus",
            f"--config.file={config}",
            f"--web.listen-address={address}",
            f"--storage.tsdb.path={data}",
            "--log.level=warn",
        )
        sandbox.callback(process.interrupt)
        wait_for("Prometheus", lambda: http_get(f"{self.url}/-/ready"), 30)
        # Prometheus is ready five seconds before its first scrape, and `rate` misses anything
        # counted before the first sample of a series.
        wait_for(
            "a scrape of every process",
            lambda: len(self.request("query", query="up == 1")["result"]) >= len(targets),
            60,
        )

    def request(self, path, **parameters):
        try:
            response = json.loads(
                http_get(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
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
        """Substitutes a dashboard's variables, with all processes selected."""
        variable = board["templating"]["list"][-1]
        names = "|".join(self.variable_values(variable))
        values = {"$__rate_interval": RATE_INTERVAL, "$job": "holdfast", "$name": names}
        for name, value in values.items():
            expression = expression.replace(name, value)
        return expression

    def firing(self):
        """Returns each firing alert with the name of its process, if any."""
        return {
            (alert["labels"]["alertname"], alert["labels"].get("name"))
            for alert in self.request("alerts")["alerts"]
            if alert["state"] == "firing"
        }
