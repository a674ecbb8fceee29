"""Runs the commands in the README and the tutorials, and compares their output.

Each line of an `sh` block must succeed. Each `$` line of a `console` block must also print the
lines below it, in which `...` stands for any lines and `…` for any text within a line. A line
that is indented by four spaces continues the command.
"""

import os
import re

import tools
from harness import HOLDFAST, assert_equal, command, free_ports, http_get, log, wait_for

# A reader follows these in this order and in one directory, so none may break a later one.
DOCUMENTS = ["README.md", "docs/getting-started.md", "docs/guide/admin-api.md"]
DEFAULT_PORT = 7400
CARGO_TIMEOUT = 3 * 3600

# These commands show state that heartbeats update, so they are repeated until their output matches.
POLLED = (
    "holdfast range ls",
    "holdfast store ls",
    "holdfast status",
    "curl -s $A/v1/cluster ",
    "curl -s $A/v1/ranges/1 ",
    'curl -s "$A/v1/ranges?',
)

# Output that differs between runs.
VARIABLE = [
    r'(?<=etag: ")\d+',
    r'(?<=revision":")\d+',
    r"(?m)^\d+(?=\tput\t)",
    # The rows of `range ls`, provided that they include the manual split.
    r"(?s)(?<=KEYS STATE\n).*U\+00A000.*",
]


def add_arguments(parser):
    parser.add_argument(
        "--fresh-clone",
        action="store_true",
        help="tutorials: clone HEAD, run the cargo commands too, and use the default ports",
    )


def steps(text):
    """Yields each command and its expected output, which is None in an `sh` block."""
    for language, block in re.findall(r"(?s)```(\w*)\n(.*?)```", text):
        if language == "sh":
            for line in block.splitlines():
                yield re.sub(r"\s+# .*", "", line), None
        else:
            assert language == "console" and block.startswith("$ "), f"cannot run:\n{block}"
            for step in re.split(r"(?m)^\$ ", block)[1:]:
                yield re.split(r"\n(?!    )", step, maxsplit=1)


def normalize(output):
    output = "\n".join(re.sub(" +", " ", line.strip()) for line in output.strip().splitlines())
    for pattern in VARIABLE:
        output = re.sub(pattern, "<variable>", output)
    return output + "\n"


def matches(expected, actual):
    pattern = "".join(
        r"(.*\n)*" if line == "..." else re.escape(line).replace("…", ".*") + "\n"
        for line in normalize(expected).splitlines()
    )
    return re.fullmatch(pattern, normalize(actual)) is not None


class Tutorial:
    """Follows one document. Without `fresh_clone`, the binary under test replaces Cargo."""

    def __init__(self, sandbox, root, document, fresh_clone):
        self.sandbox = sandbox
        self.path = root / document
        self.fresh_clone = fresh_clone
        self.port = DEFAULT_PORT if fresh_clone else free_ports(70)
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("HOLDFAST", "CARGO_TARGET_DIR"))
        }
        environment["PATH"] = f"{tools.install('etcd')}:{os.environ['PATH']}"
        environment["CURL_HOME"] = sandbox.directory
        if not fresh_clone:
            environment["HOLDFAST_ROUTER"] = f"http://127.0.0.1:{self.port}"
            environment["HOLDFAST_PLACEMENT"] = f"http://127.0.0.1:{self.port + 10}"
        self.options = {"cwd": root, "env": environment}
        self.up = [root / "target/release/holdfast", "up", f"--base-port={self.port}"]
        self.assignments = []
        # The actual revision for each ETag in the document.
        self.revisions = {}

    def spawn(self, name, argv):
        return self.sandbox.spawn(f"{self.path.stem}-{name}", *argv, **self.options)

    def start_cluster(self, name, argv):
        launcher = self.spawn(name, argv)
        wait_for(
            "the cluster",
            lambda: "Holdfast is up" in launcher.output() or not launcher.is_running(),
            CARGO_TIMEOUT,
        )
        assert launcher.is_running(), launcher.output()[-2000:]
        return launcher

    def shell(self, line):
        script = "\n".join(["exec 2>&1", *self.assignments, line])
        return command("bash", "-euo", "pipefail", "-c", script, **self.options)

    def check(self, line, expected):
        line = re.sub(
            r'(If-Match: "|--revision )(\d+)', lambda use: use[1] + self.revisions[use[2]], line
        )
        actual = None

        def attempt():
            nonlocal actual
            actual = self.shell(line)
            return expected is None or matches(expected, actual)

        try:
            assert wait_for(line, attempt) if line.startswith(POLLED) else attempt()
        except AssertionError as error:
            raise AssertionError(f"{line}\nexpected:\n{expected}\ngot:\n{actual}") from error
        etag = re.compile(r'etag: "(\d+)"')
        self.revisions.update(zip(etag.findall(expected or ""), etag.findall(actual)))

    def follow(self):
        text = re.sub(
            r"(?<=127\.0\.0\.1:)\d+",
            lambda port: str(int(port[0]) - DEFAULT_PORT + self.port),
            self.path.read_text(),
        )
        (first, _), *others = steps(text)
        assert first in ("cargo run --release", "cargo run --release -- up --ephemeral"), first
        flags = first.partition(" -- up")[2].split()
        launcher = self.start_cluster("up", first.split() if self.fresh_clone else self.up + flags)
        for line, expected in others:
            if line == "cargo test --workspace" and not self.fresh_clone:
                continue
            log(f"$ {line}")
            if line.startswith("cargo "):
                assert_equal(self.spawn("cargo", line.split()).child.wait(CARGO_TIMEOUT), 0)
            elif re.match(r"(export )?\w+=\S+$", line):
                self.assignments.append(line)
            elif capture := re.match(r"(\w+)=\$\((.*)\)$", line):
                self.assignments.append(f"{capture[1]}={self.shell(capture[2])}")
            else:
                self.check(line, expected)

        # The steps that the documents give in prose: the console, Ctrl-C and a restart.
        assert "<html" in http_get(re.search(r"<(http://127.*?)>", text)[1])
        data = self.shell("holdfast kv scan | cksum")
        assert_equal(launcher.interrupt(), 0)
        if "--ephemeral" not in flags:
            launcher = self.start_cluster("restart", self.up)
            assert_equal(self.shell("holdfast kv scan | cksum"), data)
            assert_equal(launcher.interrupt(), 0)


def run(sandbox, options):
    root = sandbox.directory / "holdfast"
    if options.fresh_clone:
        command("git", "clone", tools.REPOSITORY, root)
    else:
        (root / "target/release").mkdir(parents=True)
        (root / "target/release/holdfast").symlink_to(HOLDFAST)
        for name in ("README.md", "data", "docs"):
            (root / name).symlink_to(tools.REPOSITORY / name)
    # Without a terminal, curl would add a progress meter to the output.
    (sandbox.directory / ".curlrc").write_text("silent\nshow-error\n")
    for document in DOCUMENTS:
        Tutorial(sandbox, root, document, options.fresh_clone).follow()
