"""Runs the Python and Go programs in docs/guide/etcd.md and compares their output with it."""

import os
import re
import sys

import tools
from harness import assert_equal, command
from launcher import Holdfast

GUIDE = tools.REPOSITORY / "docs/guide/etcd.md"


def extract(language, path, cluster):
    """Writes the guide's program to `path`, and returns the text block that follows it."""
    pattern = rf"(?s)```{language}\n(.*?)```.*?```text\n(.*?)```"
    program, output = re.search(pattern, GUIDE.read_text()).groups()
    path.write_text(program.replace("7400", cluster.endpoints[0].split(":")[1]))
    return output


def run(sandbox, _options):
    go = tools.install("go")
    cluster = Holdfast(sandbox)

    path = sandbox.directory / "example.py"
    expected = extract("python", path, cluster)
    assert_equal(command(sys.executable, path), expected)

    path = sandbox.directory / "example.go"
    expected = extract("go", path, cluster)
    # Debian's Go libraries form a GOPATH, so the build downloads nothing.
    environment = {
        **os.environ,
        "CGO_ENABLED": "0",
        "GO111MODULE": "off",
        "GOCACHE": go.parent / "cache",
        "GOPATH": go.parent / "usr/share/gocode",
    }
    assert_equal(command(go / "go", "run", path, env=environment, timeout=900), expected)
