"""Verdicts of tests in real time. A stall of the host excuses a missed bound on time, and nothing else.

As a script, this judges a run of Rust tests or of pytest: verdicts.py COMMAND...
"""

import enum
import multiprocessing
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from ctypes import c_double

BEAT = 0.005
STALL = 0.05
"""A check's default deadline, in seconds."""
FAILURE = re.compile(r"(?: panicked at .*\n|^(?:FAILED|ERROR) \S+\.py)(.*)", re.MULTILINE)
"""A panic's message, or a line of pytest's summary."""
TIME_BOUND = re.compile(
    r"\d+ answers were late|P99 .* before|the machine is too slow to offer the load|::test_three_workers\w+ - assert [\d.]+ >= 9"
)
"""The failures of a command that are bounds on time."""

missed_bounds: list[str] = []
"""The bounds on time that the current test has missed."""


class Verdict(enum.Enum):
    """The values are the exit codes that .ci/long reads."""

    PASSED = 0
    FAILED = 1
    INCONCLUSIVE = 75


def measure_stalls(cpu: int, longest: c_double) -> None:
    os.sched_setaffinity(0, {cpu})
    parent = os.getppid()
    before = time.monotonic()
    while os.getppid() == parent:
        time.sleep(BEAT)
        now = time.monotonic()
        longest.value = max(longest.value, now - before - BEAT)
        before = now


@contextmanager
def watching_host() -> Iterator[Callable[[], float]]:
    """Yields a function that returns the longest stall. A hypervisor stalls each CPU separately."""
    stalls = {cpu: multiprocessing.RawValue(c_double) for cpu in os.sched_getaffinity(0)}
    # A thread would also measure its waits for the interpreter's lock.
    watchers = [multiprocessing.Process(target=measure_stalls, args=item) for item in stalls.items()]
    for watcher in watchers:
        watcher.start()
    try:
        yield lambda: max(stall.value for stall in stalls.values())
    finally:
        for watcher in watchers:
            watcher.kill()
            watcher.join()


def in_time(is_met: bool, description: str) -> None:
    """Requires a bound on time. The test continues after a miss, so that a miss cannot hide a wrong count."""
    if not is_met:
        missed_bounds.append(description)


def judge(name: str, test: Callable[[], str], attempts: int = 2, harmless_stall: float = STALL) -> Verdict:
    """Runs a test that returns its figures or fails an assertion, and prints a line for each attempt.

    An attempt is inconclusive if it only missed bounds on time, and the host stalled. Only that is repeated.
    """
    missed_bounds.clear()
    with watching_host() as longest_stall:
        try:
            figures = test()
            errors = []
        except AssertionError as error:
            errors = [str(error)]
        stall = longest_stall()
    verdict = Verdict.PASSED
    if problems := errors + missed_bounds:
        figures = "; ".join([*problems, f"the host stalled for up to {stall * 1000:.0f} ms"])
        verdict = Verdict.INCONCLUSIVE if not errors and stall > harmless_stall else Verdict.FAILED
    print(f"{name} {'passed' if verdict is Verdict.PASSED else verdict.name}  {figures}", flush=True)
    if verdict is Verdict.INCONCLUSIVE and attempts > 1:
        return judge(name, test, attempts - 1, harmless_stall)
    return verdict


def exit_code(verdicts: Collection[Verdict]) -> int:
    """Prints the totals. A run without any verdict fails."""
    print(", ".join(f"{count} {verdict.name.lower()}" for verdict, count in Counter(verdicts).items()) or "nothing ran")
    return next(
        (worst.value for worst in (Verdict.FAILED, Verdict.INCONCLUSIVE, Verdict.PASSED) if worst in verdicts),
        Verdict.FAILED.value,
    )


def run_command(command: list[str]) -> str:
    # pytest cuts its summary to the terminal's width.
    wide = os.environ | {"COLUMNS": "300"}
    result = subprocess.run(command, env=wide, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    print(result.stdout, flush=True)
    if result.returncode:
        failures = FAILURE.findall(result.stdout)
        assert failures and all(map(TIME_BOUND.fullmatch, failures)), f"exit code {result.returncode}"
        in_time(False, "; ".join(failures))
    return ""


if __name__ == "__main__":
    sys.exit(judge(sys.argv[-1], lambda: run_command(sys.argv[1:])).value)
