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


class Zones(unittest.TestCase):
    def test_every_row_and_a_failover_pass_in_every_layout(self):
        flags = "--seconds=0.4 --warm-up=0 --rounds=1 --objects=200 --ranges=20 --failovers=1"
        with tempfile.NamedTemporaryFile() as file:
            argv = [sys.executable, "-B", BENCH / "compare.py", "zones", *flags.split()]
            subprocess.run([*argv, "--rtt-ms=4", "--json", file.name], check=True)
            results = json.load(file)

        puts = results["rows"]["put-1"]
        self.assertEqual(list(puts), ["gathered", "spread", "many", "etcd"])
        # A put needs a follower in another zone. A delay can only make it slower than that.
        for (runs,) in puts.values():
            self.assertEqual([run["p50_ms"] >= 4 for run in runs], [True] * 3)
        self.assertEqual(results["failovers"][0]["leaders"], 20)


class Growth(unittest.TestCase):
    def test_load_and_reclamation_on_a_scaled_down_store(self):
        flags = "--keys=16000 --memtable-kib=256 --split-mib=4 --reclaim-seconds=120".split()
        with tempfile.NamedTemporaryFile() as file:
            argv = [sys.executable, "-B", BENCH / "compare.py", "growth", *flags]
            subprocess.run([*argv, "--json", file.name], check=True)
            results = json.load(file)

        for system in "holdfast", "etcd":
            self.assertEqual(len(results[system]["load"]), 8)
            self.assertGreater(results[system]["load"][-1]["disk_bytes"], 16_000 * 4_000)


if __name__ == "__main__":
    unittest.main()
