"""Tests of `just compare`, which do not check performance: `just bench-smoke`."""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import scorecard

BENCH = Path(__file__).resolve().parent


class Scoring(unittest.TestCase):
    def setUp(self):
        self.rows = json.loads((BENCH.parent / "docs/benchmarks/scorecard.json").read_text())["rows"]

    def test_published_mean_follows_from_the_published_rounds(self):
        mean = scorecard.render(self.rows).split()[-1]
        text = (BENCH.parent / "docs/benchmarks.md").read_text()
        self.assertIn(f"the geometric mean is {mean}.", text)

    def test_failed_round_prevents_a_score(self):
        self.rows[0]["systems"][0][0]["errors"] = {"a put was lost": 1}
        self.assertNotIn("mean", scorecard.render(self.rows))

    def test_empty_round_prevents_a_score(self):
        self.rows[0]["systems"][1][0]["operations_per_second"] = 0
        self.assertNotIn("mean", scorecard.render(self.rows))


class Rows(unittest.TestCase):
    def test_every_row_passes_its_checks_on_several_ranges_and_on_etcd(self):
        flags = "--seconds=0.2 --warm-up=0 --rounds=1 --objects=1000 --ranges=8 --spread".split()
        with tempfile.NamedTemporaryFile() as file:
            argv = [sys.executable, "-B", BENCH / "compare.py", *flags, "--json", file.name]
            subprocess.run(argv, check=True)
            rows = {row["name"]: row for row in json.load(file)["rows"]}

        self.assertEqual(list(rows), list(scorecard.ROWS))
        for (result,) in rows["put-1"]["systems"]:
            self.assertGreater(result["raft_entries"], 0.5)


if __name__ == "__main__":
    unittest.main()
