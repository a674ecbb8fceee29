"""Runs the Python and TypeScript examples of the client guide, with clients that are generated
from a running cluster's OpenAPI documents. The cluster requires a token. Needs Node."""

import os
import re
import urllib.error

import tools
from harness import assert_equal, command, http_get, wait_for
from launcher import Holdfast

GUIDE = (tools.REPOSITORY / "docs/guide/clients.md").read_text()


def example(language, cluster):
    """Returns the guide's only example in `language`, with the addresses of `cluster`."""
    [code] = re.findall(rf"(?ms)^```{language}\n(.*?)^```$", GUIDE)
    code = code.replace("http://127.0.0.1:7400", cluster.urls[0])
    return code.replace("http://127.0.0.1:7410", cluster.admin_urls[0])


def run_python(cluster, directory, environment):
    programs = tools.install("openapi-python")
    for name in "holdfast", "holdfast_admin":
        flags = [f"--path={name}.json", "--meta=none", f"--output-path={name}"]
        # Formatting the generated code would only take time.
        (directory / "config.yml").write_text("post_hooks: []\n")
        generate = [programs / "openapi-python-client", "generate", "--config=config.yml"]
        command(*generate, *flags, cwd=directory)
    code = example("python", cluster)
    return command(programs / "python", "-c", code, cwd=directory, env=environment)


def run_typescript(cluster, directory, environment):
    programs = tools.install("openapi-typescript")
    (directory / "node_modules").symlink_to(programs.parent / "node_modules")
    generate = [programs / "openapi-typescript", "holdfast.json", "--output=holdfast.d.ts"]
    command(*generate, cwd=directory)
    (directory / "example.mts").write_text(example("typescript", cluster))
    flags = ["--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022"]
    command(programs / "tsc", *flags, "example.mts", cwd=directory)
    return command("node", "example.mjs", cwd=directory, env=environment)


def is_rejected(url):
    try:
        http_get(url)
    except urllib.error.HTTPError as error:
        return error.code == 401
    return False


def run(sandbox, options):
    cluster = Holdfast(sandbox, size=1)
    directory = sandbox.directory
    (directory / "holdfast.json").write_text(http_get(f"{cluster.urls[0]}/openapi.json"))
    admin_document = http_get(f"{cluster.admin_urls[0]}/openapi.json")
    (directory / "holdfast_admin.json").write_text(admin_document)

    # The first admin token turns authentication on.
    token = cluster.cli("token", "create", "--name=root", "--role=admin").strip()
    cluster.cli_environment["HOLDFAST_TOKEN"] = token
    environment = {**os.environ, "HOLDFAST_TOKEN": token}
    wait_for("authentication", lambda: is_rejected(f"{cluster.urls[0]}/v1/revision"))

    assert_equal(run_python(cluster, directory, environment), "b'hello'\n1 range\n")
    assert_equal(cluster.cli("kv", "get", "greeting"), "hello")
    assert_equal(run_typescript(cluster, directory, environment), "bonjour\n")
    assert_equal(cluster.cli("kv", "get", "greeting"), "bonjour")
