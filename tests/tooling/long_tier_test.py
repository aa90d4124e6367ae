"""Tests how .ci/long runs its parts, with stand-ins for them."""

import os
import subprocess
import sys
import tempfile
import unittest
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from unittest.mock import Mock, patch

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = """
set -euo pipefail
source .ci/common
early() { false; echo after-failure; }
exits() { exit 7; }
good() { echo good-ran; }
run_parts "early exits good" "$@"
"""


def run(*parts: str, skip: str = "", script: str = SCRIPT) -> tuple[int, str]:
    command = ["env", f"TOLLGATE_SKIP={skip}", "bash", "-c", script, "long", *parts]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return result.returncode, result.stdout


class Parts(unittest.TestCase):
    def test_a_failure_ends_its_part_but_not_the_run(self) -> None:
        status, output = run()
        self.assertEqual(status, 1)
        self.assertNotIn("after-failure", output)
        self.assertRegex(output, r"early +FAILED \(1\) +\d+\nexits +FAILED \(7\) +\d+\ngood +passed +\d+\n$")

    def test_only_the_named_parts_run(self) -> None:
        status, output = run("good")
        self.assertEqual(status, 0)
        self.assertIn("good-ran", output)
        self.assertNotIn("early", output)

    def test_skipped_parts_appear_in_the_table(self) -> None:
        status, output = run(skip="early exits")
        self.assertEqual(status, 0)
        self.assertRegex(output, r"early +SKIPPED\nexits +SKIPPED\ngood +passed")

    def test_skipping_every_part_is_no_pass(self) -> None:
        self.assertEqual(run("good", skip="good")[0], 1)

    def test_listing_runs_nothing(self) -> None:
        self.assertEqual(run("--list"), (0, "early\nexits\ngood\n"))

    def test_an_unknown_part_is_rejected_before_any_runs(self) -> None:
        self.assertEqual(run("good", "typo"), (2, ""))

    def test_a_result_is_printed_before_the_next_part_runs(self) -> None:
        self.assertRegex(run("exits", "good")[1], r"(?s)== exits: FAILED \(7\) in \d+ s.*good-ran")

    def test_background_parts_run_beside_the_waiting_ones_and_end_before_the_rest(self) -> None:
        pipe = Path(self.enterContext(tempfile.TemporaryDirectory()), "pipe")
        os.mkfifo(pipe)
        lanes = f"""early() {{ nice | timeout 60 tee {pipe} >/dev/null; false; echo after-failure; }}
            exits() {{ echo "niceness $(timeout 60 cat {pipe})"; }}
            background_parts=early waiting_parts=exits run_parts"""
        status, output = run(script=SCRIPT.replace("run_parts", lanes))
        self.assertEqual(status, 1)
        self.assertIn("niceness 19", output)
        self.assertRegex(output, r"(?s)== early: FAILED \(1\).*good-ran.*exits +passed")

    def test_only_a_sensitive_failure_on_a_busy_host_is_inconclusive(self) -> None:
        for is_busy, parts, expected in [
            ("true", ["exits", "good"], 75),
            ("true", ["good"], 0),
            ("true", ["early", "exits"], 1),
            ("true", ["exits", "early"], 1),
            ("false", ["exits"], 1),
        ]:
            script = SCRIPT.replace("{ e", "{ needs_idle_host; e")
            script = script.replace("run_parts", f"host_is_busy() {{ {is_busy}; }}; run_parts")
            status, output = run(*parts, script=script)
            self.assertEqual(status, expected, output)
            self.assertEqual("INCONCLUSIVE" in output, is_busy == "true" and "exits" in parts, output)


class Filters(unittest.TestCase):
    def test_every_filter_must_select_a_test(self) -> None:
        cargo = Path(self.enterContext(tempfile.TemporaryDirectory()), "cargo")
        cargo.write_text('#!/bin/sh\ncase "$*" in *--list) echo "$LISTING" ;; *) echo ran ;; esac\n')
        cargo.chmod(0o755)
        for listing, filters, expected in [
            ("fleet::starts: test", ["fleet::", "--skip=other"], (0, "ran\n")),
            ("fleet::starts: test", ["fleet::", "renamed::"], (1, "")),
            ("0 tests, 0 benchmarks", ["--skip=fleet::"], (1, "")),
        ]:
            environment = {"PATH": f"{cargo.parent}:{os.environ['PATH']}", "LISTING": listing}
            command = [ROOT / ".ci/ignored", "--", *filters]
            result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual((result.returncode, result.stdout), expected, filters)


class Cells(unittest.TestCase):
    def setUp(self) -> None:
        folders = [str(ROOT / folder) for folder in ("tests/flood", "clients/python/tests")]
        self.enterContext(patch.object(sys, "path", folders + sys.path))
        self.enterContext(patch.dict(os.environ, TOLLGATE_CLIENTS=str(ROOT / "clients")))
        self.enterContext(redirect_stdout(None))

    def test_a_failure_is_repeated_only_after_a_stall(self) -> None:
        from verdicts import exit_code, judge

        for stall, results, expected in [
            (0, [AssertionError, ""], 1),
            (1, [AssertionError, ""], 0),
            (1, [AssertionError, AssertionError, ""], 75),
        ]:
            with patch("verdicts.watching_host", return_value=nullcontext(Mock(return_value=stall))):
                verdicts = [judge("good", str), judge("cell", Mock(side_effect=results))]
            self.assertEqual(exit_code(verdicts), expected)
        self.assertEqual(exit_code([]), 1)

    def test_every_sample_has_each_integration_and_case(self) -> None:
        from sample import ALL_CELLS, FOUND_A_BUG, sample

        for rotation in range(12):
            cells = sample(rotation)
            self.assertLessEqual(FOUND_A_BUG, cells)
            self.assertNotEqual(cells, sample(rotation + 1))
            for axis in (0, 1):
                self.assertEqual({cell[axis] for cell in cells}, {cell[axis] for cell in ALL_CELLS})


if __name__ == "__main__":
    unittest.main()
