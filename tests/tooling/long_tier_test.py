"""Tests how .ci/long runs its parts, with stand-ins for them."""

import subprocess
import unittest
from pathlib import Path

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
    result = subprocess.run(command, cwd=Path(__file__).resolve().parents[2], capture_output=True, text=True, check=False)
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

    def test_listing_runs_nothing(self) -> None:
        self.assertEqual(run("--list"), (0, "early\nexits\ngood\n"))

    def test_an_unknown_part_is_rejected_before_any_runs(self) -> None:
        self.assertEqual(run("good", "typo"), (2, ""))


if __name__ == "__main__":
    unittest.main()
