#!/usr/bin/env python3
"""Generates dashboards/*.json from boards/. With --check, fails if the files are out of date."""

import sys
from pathlib import Path

from boards import DASHBOARDS
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from presets import link_to

OUTPUT_DIR = Path(__file__).parent / "dashboards"


def main():
    encoder, expected = JSONEncoder(indent=1, ensure_ascii=False), {}
    for builder in DASHBOARDS:
        others = [other.build() for other in DASHBOARDS if other is not builder]
        board = builder.links([link_to(other) for other in others]).build()
        expected[f"{board.uid.removeprefix('holdfast-')}.json"] = encoder.encode(board) + "\n"
    if "--check" not in sys.argv:
        OUTPUT_DIR.mkdir(exist_ok=True)
        for name, text in expected.items():
            (OUTPUT_DIR / name).write_text(text, encoding="utf-8")
        return
    actual = {path.name: path.read_text(encoding="utf-8") for path in OUTPUT_DIR.glob("*.json")}
    stale = sorted(
        name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name)
    )
    if stale:
        sys.exit(f"out of date: {', '.join(stale)}: run `just generate-dashboards`")


if __name__ == "__main__":
    main()
