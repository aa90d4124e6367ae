"""Tests how .ci/long runs its parts, with stand-ins for them."""

import os
import subprocess
import sys
import tempfile
import unittest
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from functools import partial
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


def run(*parts: str, skip: str = "") -> tuple[int, str]:
    command = ["env", f"TOLLGATE_SKIP={skip}", "bash", "-c", SCRIPT, "long", *parts]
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
            environment = {"PATH": f"{cargo.parent}:{os.environ['PATH']}", "HOME": str(cargo.parent), "LISTING": listing}
            command = [ROOT / ".ci/ignored", "--", *filters]
            result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual((result.returncode, result.stdout), expected, filters)

    def test_a_shard_runs_every_nth_test_by_its_exact_name(self) -> None:
        cargo = Path(self.enterContext(tempfile.TemporaryDirectory()), "cargo")
        cargo.write_text("""#!/bin/sh\ncase "$*" in *--list) printf 'a::%s: test\\n' x y z ;; *) echo "$*" ;; esac\n""")
        cargo.chmod(0o755)
        for shard, expected in [("1/2", "a::x a::z"), ("2/2", "a::y"), ("4/4", None)]:
            command = [ROOT / ".ci/ignored", f"--shard={shard}", "--", "--nocapture", "a::"]
            environment = {"PATH": f"{cargo.parent}:{os.environ['PATH']}", "HOME": str(cargo.parent)}
            result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            arguments = result.stdout.partition(" -- ")[2]
            self.assertEqual(result.returncode, 0 if expected else 1)
            self.assertEqual(arguments, f"--nocapture --exact {expected} --ignored\n" if expected else "")


def host_stalling(seconds: float) -> AbstractContextManager[object]:
    return patch("verdicts.watching_host", return_value=nullcontext(Mock(return_value=seconds)))


class Verdicts(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(patch.object(sys, "path", [str(ROOT / "tests/flood"), *sys.path]))
        self.enterContext(redirect_stdout(None))

    def test_a_stall_excuses_only_a_bound_on_time(self) -> None:
        from verdicts import exit_code, in_time, judge

        def attempt(outcomes: list[str]) -> str:
            outcome = outcomes.pop(0)
            in_time("late" not in outcome, "late")
            assert "miscount" not in outcome
            return ""

        for stall, outcomes, expected in [
            (0, ["late", "good"], 1),
            (1, ["late", "good"], 0),
            (1, ["late", "late", "good"], 75),
            (1, ["miscount", "good"], 1),
            (1, ["late, then a miscount", "good"], 1),
            (1, ["late", "miscount"], 1),
        ]:
            with self.subTest(stall=stall, outcomes=str(outcomes)), host_stalling(stall):
                self.assertEqual(exit_code([judge("cell", partial(attempt, outcomes)), judge("good", str)]), expected)
        self.assertEqual(exit_code([]), 1)

    def test_a_stall_excuses_a_command_only_if_each_failure_is_a_bound_on_time(self) -> None:
        from verdicts import judge, run_command

        panic = "\nthread 'envoy' (7) panicked at tests/it/envoy.rs:1:1:\n"
        summary = "\nFAILED tests/test_examples.py::test_three_workers_get_nine - "
        for output, expected in [
            (f"{panic}21 answers were late", 75),
            (f"{panic}killed", 1),
            (f"{panic}21 answers were late{panic}killed", 1),
            (f"{summary}assert 8.7 >= 9", 75),
            (f"{summary}assert (181, 0) == (180, 0)", 1),
            (f"{summary}assert 8.7 >= 9\nERROR tests/test_paid_api.py", 1),
            ("error: could not compile", 1),
        ]:
            command = ["sh", "-c", 'echo "$0"; exit 101', output]
            with self.subTest(output), host_stalling(1):
                self.assertEqual(judge("command", partial(run_command, command)).value, expected)


if __name__ == "__main__":
    unittest.main()
