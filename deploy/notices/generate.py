"""Writes THIRD-PARTY-NOTICES.txt from the reports of cargo-about and Vite. Run `just notices`.

The file is committed, so that building an archive or an image needs neither tool.
"""

import json
import re
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CONSOLE = ROOT / "console"

HEADER = """\
Third-party notices

The holdfast binary and its web console contain the software and fonts below. Each section lists
packages, followed by a license or notice that applies to them.

The console's packages are those of this lock file:
"""
NOTICE = re.compile(r"(?i)(notices?|copyright|.*third.party.*)(\.(md|txt))?")
LICENSE = re.compile(r"(?i)(licen[cs]e|copying)[\w-]*(\.(md|txt))?")
VITE_REPORT = """
import { build } from 'vite';
const license = { fileName: 'licenses.json' };
const { output } = await build({ logLevel: 'error', build: { license, write: false } });
console.log(output.find((file) => file.fileName === license.fileName).source);
"""


def output(*argv, cwd=ROOT):
    return subprocess.check_output(argv, cwd=cwd, text=True)


def label(package):
    return f"{package['name']} {package['version']}"


def crate_notices():
    """Yields pairs of a crate and a text."""
    flags = ["--locked", "--fail", "--format=json", f"--config={HERE}/about.toml"]
    report = json.loads(output("cargo-about", "generate", "--manifest-path=cli/Cargo.toml", *flags))
    for found in report["licenses"]:
        for user in found["used_by"]:
            crate = user["crate"]
            yield label(crate), found["text"]

            # cargo-about omits NOTICE files and the licenses of bundled code. If it does not
            # recognize a license file, it uses a standard text without the copyright holder.
            directory = Path(crate["manifest_path"]).parent
            for path in sorted(filter(Path.is_file, directory.rglob("*"))):
                is_omitted = path.parent != directory or not found["source_path"]
                if NOTICE.fullmatch(path.name) or (is_omitted and LICENSE.fullmatch(path.name)):
                    yield label(crate), path.read_text()

    [apache] = [it["text"] for it in report["overview"] if it["id"] == "Apache-2.0"]
    yield "The Rust standard library", apache


def console_notices():
    """Yields pairs of an npm package and a text."""
    report = output("node", "--input-type=module", "--eval", VITE_REPORT, cwd=CONSOLE)
    for package in json.loads(report):
        yield f"{label(package)} (npm)", package["text"]

    # Vite reports only JavaScript, so add the packages that style sheets take styles or fonts from.
    for sheet in sorted(CONSOLE.glob("src/**/*.css")):
        for name in re.findall(r"(?:@import |url\()'((?:@[\w-]+/)?[\w-]+)", sheet.read_text()):
            directory = CONSOLE / "node_modules" / name
            package = json.loads((directory / "package.json").read_text())
            yield f"{label(package)} (npm)", (directory / "LICENSE").read_text()


def main():
    # Texts that differ only in white space share a section.
    sections = {}
    for package, text in sorted([*crate_notices(), *console_notices()]):
        packages, _ = sections.setdefault(tuple(text.split()), (set(), text))
        packages.add(package)

    lines = [HEADER + output("sha256sum", "console/package-lock.json").strip()]
    for packages, text in sections.values():
        lines += ["", "=" * 100, *(f"* {package}" for package in sorted(packages)), ""]
        lines += [line.rstrip() for line in text.rstrip().splitlines()]
    (HERE / "THIRD-PARTY-NOTICES.txt").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
