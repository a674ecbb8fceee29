#!/usr/bin/env python3
"""Generates dashboards/*.json from boards/. With --check, fails if the files are out of date."""

import json
import sys
from pathlib import Path

from boards import DASHBOARDS
from model import dashboard_json

OUTPUT_DIR = Path(__file__).parent / "dashboards"


def main():
    expected = {
        f"{board.uid.removeprefix('holdfast-')}.json": json.dumps(
            dashboard_json(board, DASHBOARDS), indent=1, ensure_ascii=False
        )
        + "\n"
        for board in DASHBOARDS
    }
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
        sys.exit(f"out of date: {', '.join(stale)}: run grafana/generate.py and commit the result")


if __name__ == "__main__":
    main()
