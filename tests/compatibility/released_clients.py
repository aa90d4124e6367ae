#!/usr/bin/env python3
"""Runs a release's packages, and the examples of its manual, against today's node.

    TOLLGATE_BINARY=target/debug/tollgate tests/compatibility/released_clients.py COMMIT [--only SUITE...]

The suites `packages-*` run the release's client tests with its own packages. The suites `examples-*` run only the tests
that execute its manual's examples, with today's packages. released_clients.toml names those tests, and the tests that
must fail because of an upgrade step. Exits with 1 if any result differs from that file.

Requires the git history and the tools of `.ci/install --litellm`. It uses no registry.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[2]
SUITE_SECONDS = 1200
# Node's JUnit reporter omits the failure of a test that has subtests.
NODE_REPORTER = """
module.exports = async function* (events) {
  for await (const { type, data } of events) {
    if (type !== 'test:pass' && type !== 'test:fail') continue;
    const { error } = data.details;
    const failure = error && error.failureType !== 'subtestsFailed' ? require('node:util').inspect(error) : null;
    yield JSON.stringify([data.name, failure]) + '\\n';
  }
};
"""
# The released tests read counters without a token, also on the nodes that they start from a node.toml.
# The guide's command, whose path is relative, runs as written. The suites `examples-*` get the plain binary.
OPEN_NODES = """#!/bin/sh
case "$*" in "node --config /"*) set -- "$@" --dev ;; esac
exec {} "$@"
"""


class Result(NamedTuple):
    test: str
    failure: str | None


@dataclass(frozen=True)
class Difference:
    """An entry of released_clients.toml, which explains the fields."""

    suite: str
    test: str
    failure: str
    count: int
    step: str
    why: str


@dataclass(frozen=True)
class Edit:
    """An entry of released_clients.toml, which explains the fields."""

    file: str
    old: str
    new: str
    why: str

    def apply(self, root: Path) -> None:
        text = (root / self.file).read_text()
        if text.count(self.old) != 1:
            sys.exit(f"stale edit: {self.file} must have {self.old!r} once")
        (root / self.file).write_text(text.replace(self.old, self.new))


@dataclass(frozen=True)
class Checkout:
    """One suite's copy of the release, and the program that its tests start."""

    root: Path
    binary: Path

    def run(self, command: Sequence[str | Path], folder: str, statuses: Sequence[int] = (0,), **variables: str) -> str:
        """Returns the command's output."""
        environment = os.environ | {"TOLLGATE_BINARY": str(self.binary), "NODE_PATH": "/usr/share/nodejs"} | variables
        result = subprocess.run(
            command,
            cwd=self.root / folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=SUITE_SECONDS,
            check=False,
        )
        if result.returncode not in statuses:
            sys.exit(f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
        return result.stdout


class Suite(NamedTuple):
    name: str
    runner: Callable[[Checkout, list[str]], list[Result]]
    tests: list[str]
    uses_todays_packages: bool


def run_python(interpreter: str, checkout: Checkout, tests: list[str]) -> list[Result]:
    folder = checkout.root / "clients/python"
    site = checkout.root / "site"
    install = ["frameworks-python", "-m", "pip", "install", "--no-index", "--no-build-isolation"]
    checkout.run([*install, "--target", site, folder], ".")
    options = ["--tb=short", "--junit-xml=report.xml", f"--basetemp={checkout.root / 'tmp'}"]
    command = [interpreter, "-m", "pytest", *options, *tests]
    checkout.run(command, "clients/python", (0, 1), PYTHONPATH=f"{site}:{folder / 'tests'}")
    return list(read_junit(folder / "report.xml"))


def read_junit(path: Path) -> Iterator[Result]:
    """A skipped test counts as a failure."""
    for case in ElementTree.parse(path).iter("testcase"):
        faults = [fault for fault in case if fault.tag in ("failure", "error", "skipped")]
        text = "\n".join(f"{fault.get('message')}\n{fault.text}" for fault in faults)
        yield Result(case.attrib["name"], text or None)


def run_node(checkout: Checkout, tests: list[str]) -> list[Result]:
    folder = checkout.root / "clients/node"
    archive = checkout.run(["npm", "pack", "--offline", "--pack-destination", checkout.root], "clients/node").strip()
    # Inside a package, its name would resolve to the source instead of the archive.
    (folder / "package.json").unlink()
    shutil.rmtree(folder / "lib")
    (checkout.root / "package.json").write_text('{"private": true}')
    checkout.run(["npm", "install", "--offline", "--no-audit", "--no-fund", f"./{archive}"], ".")
    options = ["--noEmit", "--strict", "--target", "es2022", "--lib", "es2022", "--module", "node16"]
    checkout.run(["tsc", *options, folder / "test/types/usage.ts"], ".")
    (checkout.root / "reporter.js").write_text(NODE_REPORTER)
    options = ["--test-concurrency=2", "--test-reporter=./reporter.js"]
    files = {pattern: sorted(folder.glob(pattern)) for pattern in tests}
    report = checkout.run(
        ["node", "--test", *options, *(file for found in files.values() for file in found)], ".", (0, 1)
    )
    results = [Result(*json.loads(line)) for line in report.split("\n") if line]
    return results + [Result(pattern, "no such file") for pattern, found in files.items() if not found]


def run_go(checkout: Checkout, tests: list[str]) -> list[Result]:
    command = ["go", "test", "-json", "-vet=off", "-count=1", "-parallel=8", f"-run=^({'|'.join(tests)})$", "."]
    report = checkout.run(command, "clients/go", (0, 1), GOPROXY="off", GOTOOLCHAIN="local")
    outputs: dict[str, str] = defaultdict(str)
    states = {}
    for event in map(json.loads, report.splitlines()):
        name = event.get("Test", "")
        outputs[name] += event.get("Output", "")
        if event["Action"] in ("run", "pass", "skip", "fail"):
            states[name] = event["Action"]
    # A crash leaves tests running. A test fails with its subtests, and the package, whose name is empty, with its tests.
    failed = {name for name, state in states.items() if state != "pass"}
    parents = {name.rpartition("/")[0] for name in failed if name}
    results = [Result(name, outputs[name] if name in failed else None) for name in states if name not in parents]
    missing = [pattern for pattern in tests if not any(re.fullmatch(pattern, name) for name in states)]
    return [result for result in results if result != ("", None)] + [Result(name, "no such test") for name in missing]


RUNNERS: dict[str, Callable[[Checkout, list[str]], list[Result]]] = {
    "python": partial(run_python, "frameworks-python"),
    "mcp": partial(run_python, "mcp-python"),
    "litellm": partial(run_python, "litellm-python"),
    "node": run_node,
    "go": run_go,
}
# Python's tests take longest, so two halves run at the same time.
PACKAGE_SUITES = [
    Suite("packages-python-1", RUNNERS["python"], ["tests", "--ignore-glob=*/test_[!a-l]*.py"], False),
    Suite("packages-python-2", RUNNERS["python"], ["tests", "--ignore-glob=*/test_[a-l]*.py"], False),
    Suite("packages-node", RUNNERS["node"], ["test/*.test.js"], False),
    Suite("packages-go", RUNNERS["go"], [".+"], False),
]


def unpack(commit: str, folder: Path) -> None:
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)


def package_files(root: Path) -> list[Path]:
    """Returns the files of the three packages, without their READMEs, examples and tests of the public API."""
    patterns = [
        "python/pyproject.toml",
        "python/src/**/*",
        "node/package.json",
        "node/*.[jt]s",
        "node/lib/**/*",
        "go/go.mod",
    ]
    files = [file for pattern in patterns for file in root.glob(f"clients/{pattern}") if file.is_file()]
    # Go's tests of private names compile only with their own source.
    return files + [
        file for file in root.glob("clients/go/*.go") if "package tollgate" in file.read_text().splitlines()
    ]


def use_todays_packages(root: Path) -> None:
    """Replaces all three packages, because a guide's test in Python also starts the examples in other languages."""
    for file in package_files(root):
        file.unlink()
    for file in package_files(ROOT):
        copy = root / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)


def run_suite(commit: str, binary: Path, suite: Suite, edits: list[Edit]) -> list[Result]:
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        unpack(commit, root)
        for edit in edits:
            edit.apply(root)
        # The release's tests pass a flag without effect that its manual does not show.
        for test in root.glob("clients/python/tests/*.py"):
            test.write_text(re.sub(r'(check|usage)(", "| )--strict', r"\1", test.read_text()))
        # Some examples find the program by its name.
        checkout = Checkout(root, root / "bin/tollgate")
        checkout.binary.parent.mkdir()
        if suite.uses_todays_packages:
            use_todays_packages(root)
            shutil.copy(Path(__file__).with_name("test_other_examples.py"), root / "clients/python/mcp_tests")
            checkout.binary.symlink_to(binary)
        else:
            checkout.binary.write_text(OPEN_NODES.format(shlex.quote(str(binary))))
            checkout.binary.chmod(0o755)
        return suite.runner(checkout, suite.tests)


def find_examples(root: Path) -> set[str]:
    """Returns the pages and the example programs that use the Python, Node.js or Go library."""
    library = re.compile(r'tollgate[_-]ratelimit|"tollgate"|\blimiter\.')
    programs = [file for file in root.glob("**/examples/**/*") if file.suffix in (".py", ".js", ".mjs", ".ts", ".go")]
    code = {file: file.read_text() for file in [*programs, *root.glob("clients/go/example*_test.go")]}
    for page in root.rglob("*.md"):
        code[page] = "".join(re.findall(r"```(?:python|js|ts|go)\n(.*?)```", page.read_text(), re.DOTALL))
    return {str(file.relative_to(root)) for file, text in code.items() if library.search(text)}


def check_lists(commit: str, listed: set[str], differences: list[Difference], suites: list[str]) -> list[str]:
    """Returns the mistakes in released_clients.toml that show without running a test."""
    with tempfile.TemporaryDirectory() as folder:
        unpack(commit, Path(folder))
        examples = find_examples(Path(folder))
    problems = [f"no test is listed for the examples in {path}" for path in sorted(examples - listed)]
    problems += [f"the release has no example in {path}" for path in sorted(listed - examples)]
    newest_entry = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    steps = re.findall(r"\d\. \*\*(.+?):\*\*", " ".join(newest_entry.split()))
    problems += [f"CHANGELOG.md has no upgrade step {entry.step!r}" for entry in differences if entry.step not in steps]
    return problems + [f"there is no suite {entry.suite!r}" for entry in differences if entry.suite not in suites]


def compare(results: list[Result], differences: list[Difference]) -> list[str]:
    """Returns a description of each result that is not the expected one."""
    problems = [] if results else ["no test ran"]
    for entry in differences:
        count = sum(bool(re.search(entry.test, result.test)) for result in results)
        if count != entry.count:
            problems.append(f"stale entry: {entry.test} matches {count} tests, not {entry.count}")
    for test, failure in results:
        expected = [entry.failure for entry in differences if re.search(entry.test, test)]
        if failure is None:
            if expected:
                problems.append(f"unexpected pass: {test}")
        elif not any(text in failure for text in expected):
            problems.append(f"unexpected failure: {test}\n{failure}")
    return problems


def main() -> int:
    lists = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    differences = [Difference(**entry) for entry in lists["difference"]]
    edits = [Edit(**entry) for entry in lists["edit"]]
    suites = list(PACKAGE_SUITES)
    for name, examples in lists["examples"].items():
        tests = sorted({test for tests in examples.values() for test in tests})
        suites.append(Suite(f"examples-{name}", RUNNERS[name], tests, True))
    names = [suite.name for suite in suites]

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="SUITE", help=", ".join(names))
    arguments = parser.parse_args()
    binary = Path(os.environ.get("TOLLGATE_BINARY", "")).resolve()
    if not binary.is_file():
        parser.error("TOLLGATE_BINARY must name the tollgate binary")
    listed = {path for examples in lists["examples"].values() for path in examples}
    if mistakes := check_lists(arguments.commit, listed, differences, names):
        sys.exit("\n".join(mistakes))

    def judge(suite: Suite) -> bool:
        start = time.monotonic()
        results = run_suite(arguments.commit, binary, suite, edits)
        problems = compare(results, [entry for entry in differences if entry.suite == suite.name])
        passed = sum(result.failure is None for result in results)
        seconds = time.monotonic() - start
        summary = f"{suite.name}: {passed} of {len(results)} tests pass, {len(problems)} problems, {seconds:.0f} s"
        print("\n".join([*problems, summary]), flush=True)
        return not problems

    # The suites mostly wait.
    with ThreadPoolExecutor(3) as pool:
        verdicts = list(pool.map(judge, [suite for suite in suites if suite.name in arguments.only]))
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
