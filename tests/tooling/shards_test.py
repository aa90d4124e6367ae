"""Tests that every test runs, in .ci/run or in a shard of .ci/long. It needs the builds of .ci/run.

The real scripts run in a scratch folder, where each program that they start only records its arguments. The real test
runners then list what those arguments select.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import unittest
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

ROOT = Path(__file__).resolve().parents[2]
MAX_MINUTES = 25
SCRIPTS = (".ci/run", ".ci/long", ".ci/common", ".ci/clients", "clients/python/check")
"""These run for real."""
UTILITIES = "bash cat dirname env grep mkdir mktemp nproc realpath rm sed"
"""So do these."""
INDIRECT_TESTS = {
    "examples/paid-api/test_app.py": "clients/python/tests/test_paid_api.py",
    "tests/compatibility/test_other_examples.py": "tests/compatibility/released_clients.py",
}
"""Files of tests, each with the file that runs it."""

RECORDER = r"""
record() {
    { printf '%s\0' "$PWD" "$(compgen -e)" "$@"; } >"$(mktemp -p "$CALLS")"
    case $* in
    '.ci/packages --list') echo "$PACKAGE_PARTS" ;;
    *'/tollgate-sim --profile') echo "[possible values: $PROFILES]" ;;
    xargs*) record "${@:2}" $(cat) ;;
    esac
}
command_not_found_handle() { record "$@"; }
"""


@dataclass(frozen=True)
class Call:
    folder: Path
    """Relative to the checkout."""
    variables: frozenset[str]
    words: tuple[str, ...]


def output(*command: str | Path, **options: object) -> str:
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, **options)
    assert not result.returncode, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result.stdout


def files(*patterns: str) -> list[str]:
    """Includes files that are not yet committed."""
    names = output("git", "ls-files", "--cached", "--others", "--exclude-standard", *patterns).splitlines()
    return [name for name in names if (ROOT / name).is_file()]


def read(name: str) -> str:
    return (ROOT / name).read_text()


def profiles() -> list[str]:
    [body] = re.findall(r"(?s)pub enum Profile \{(.*?)\n\}", "".join(map(read, files("crates/sim/src/*.rs"))))
    return [re.sub(r"\B(?=[A-Z])", "-", name).lower() for name in re.findall(r"(?m)^    (\w+),", body)]


def prepare(scratch: Path) -> None:
    """Lays out a checkout in which every other script, and every program that is named by its path, is a recorder."""
    scripts = [name for name in files() if os.access(ROOT / name, os.X_OK)]
    built = ["target/debug/tollgate", "target/contract/tollgate", "target/optimised/tollgate-sim"]
    runtimes = [f"tools/{age}/bin/frameworks-python" for age in ("oldest", "newest")]
    contents = {name: f'#!{shutil.which("bash")}\nrecord {name} "$@"\n' for name in (*scripts, *built, *runtimes)}
    contents |= {name: read(name) for name in (*SCRIPTS, *files("*.rs", "*test*.py"))}
    for name, text in (contents | {"recorder": RECORDER}).items():
        (scratch / name).parent.mkdir(parents=True, exist_ok=True)
        (scratch / name).write_text(text)
        (scratch / name).chmod(0o755)
    for folder in ("calls", "utilities"):
        (scratch / folder).mkdir()
    for name in UTILITIES.split():
        (scratch / "utilities" / name).symlink_to(shutil.which(name) or name)


@cache
def record(script: str, *arguments: str) -> list[Call]:
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder).resolve()
        prepare(scratch)
        environment = {
            "PATH": f"{scratch}/utilities",
            "BASH_ENV": f"{scratch}/recorder",
            "TOLLGATE_TOOLS": f"{scratch}/tools",
            "CALLS": f"{scratch}/calls",
            "PACKAGE_PARTS": "\n".join(package_parts()),
            "PROFILES": ", ".join(profiles()),
        }
        output(scratch / script, *arguments, env=environment, stdin=subprocess.DEVNULL)
        texts = (call.read_text().replace(f"{scratch}/", "").replace(str(scratch), ".") for call in scratch.glob("calls/*"))
        fields = (text.split("\0")[:-1] for text in texts)
        return [Call(Path(folder), frozenset(names.split()), tuple(words)) for folder, names, *words in fields]


@cache
def package_parts() -> list[str]:
    return re.findall(r'(?m)^run_parts "([\w ]+)"', read(".ci/packages"))[0].split()


def all_calls() -> list[Call]:
    return record(".ci/run") + record(".ci/long")


def arguments_of(program: str, calls: Iterable[Call] | None = None) -> list[list[str]]:
    """The arguments of each call of a program, even one that another program wraps."""
    commands = (call.words for call in calls or all_calls() if program in call.words and call.words[0] != "shellcheck")
    return [list(words[words.index(program) + 1 :]) for words in commands]


@dataclass(frozen=True)
class Target:
    """A binary of Rust tests."""

    name: str
    kind: str
    executable: str
    is_default: bool

    def is_selected(self, options: list[str]) -> bool:
        if "--tests" in options:
            return self.is_default
        if "--lib" in options:
            return self.kind == "lib"
        return self.kind == "test" and ("--test", self.name) in pairwise(options)

    def ignored_tests(self, *arguments: str) -> list[str]:
        return re.findall(r"(?m)^(.*): test$", output(self.executable, "--ignored", "--list", *arguments))


@cache
def targets() -> list[Target]:
    """Selects targets as .ci/run does, so that Cargo has nothing to build."""
    found = []
    for options in ("--tests", "--test sim --test chaos --bin tollgate"):
        listing = output("cargo", "test", "--locked", "--message-format=json", *options.split(), "--", "--list")
        for message in map(json.loads, re.findall(r"(?m)^\{.*", listing)):
            if message.get("executable") and message["profile"]["test"]:
                target = message["target"]
                found.append(Target(target["name"], target["kind"][0], message["executable"], options == "--tests"))
    return found


def selected_rust_tests(arguments: list[str]) -> list[tuple[str, str]]:
    """Pairs of a target's and a test's name, for these arguments of .ci/ignored."""
    options, filters = arguments[: arguments.index("--")], arguments[arguments.index("--") + 1 :]
    tests = [(target.name, test) for target in targets() if target.is_selected(options) for test in target.ignored_tests(*filters)]
    first, step = map(int, (options[0].removeprefix("--shard=") if "--shard=" in options[0] else "1/1").split("/"))
    return tests[first - 1 :: step]


class Rust(unittest.TestCase):
    def test_each_ignored_test_runs_once(self) -> None:
        runs = Counter(test for arguments in arguments_of(".ci/ignored") for test in selected_rust_tests(arguments))
        tests = [(target.name, test) for target in targets() for test in target.ignored_tests()]
        self.assertTrue(tests)
        self.assertFalse([test for test in tests if not runs[test]], "these are in no shard")
        self.assertFalse([test for test in tests if runs[test] > 1], "these are in several shards")

    def test_each_ignored_test_is_in_a_listed_target(self) -> None:
        listed = {test.rpartition("::")[2] for target in targets() for test in target.ignored_tests()}
        pattern = re.compile(r"(?ms)^ *#\[ignore\b.*?\bfn (\$?\w+)")
        tests = [(name, test) for name in files("*.rs") for test in pattern.findall(read(name)) if test[0] != "$"]
        self.assertFalse([(name, test) for name, test in tests if test not in listed], "these are in no shard")

    def test_each_fuzz_target_is_compiled_and_run(self) -> None:
        declared = [f"fuzz/{target['path']}" for target in tomllib.loads(read("fuzz/Cargo.toml"))["bin"]]
        self.assertCountEqual(declared, files("fuzz/fuzz_targets"))
        self.assertEqual(arguments_of("fuzz/run", record(".ci/run")), [["--check"]])
        [[_seconds]] = arguments_of("fuzz/run", record(".ci/long"))

    def test_each_profile_replays_twenty_seeds(self) -> None:
        calls = [" ".join(arguments) for arguments in arguments_of("target/optimised/tollgate-sim")]
        self.assertIn("storm", profiles())
        for profile in profiles():
            self.assertEqual(calls.count(f"--profile {profile} --twice --seeds 20"), 1, profile)

    def test_two_hundred_storms_run(self) -> None:
        calls = "\n".join(map(" ".join, arguments_of("target/optimised/tollgate-sim")))
        ranges = re.findall(r"storm --first (\d+) --seeds (\d+)", calls)
        self.assertCountEqual([int(first) + seed for first, count in ranges for seed in range(int(count))], range(200))


class Scripts(unittest.TestCase):
    def test_each_kubernetes_scenario_runs_once(self) -> None:
        def scenarios(*arguments: str) -> list[str]:
            return output("tests/kubernetes/run", "--list", *arguments).split()

        runs = [name for arguments in arguments_of("tests/kubernetes/run") for name in scenarios(*arguments)]
        self.assertCountEqual(runs, scenarios())

    def test_each_flood_cell_runs_once(self) -> None:
        self.enterContext(patch.object(sys, "path", [f"{ROOT}/tests/flood", f"{ROOT}/clients/python/tests", *sys.path]))
        self.enterContext(patch.dict(os.environ, TOLLGATE_CLIENTS=f"{ROOT}/clients"))
        from cases import CASES
        from main import parse_arguments, select

        calls = [words for words in arguments_of("tests/flood/run", record(".ci/long")) if not flood_modes() & set(words)]
        runs = [cell for words in calls for cell in select(parse_arguments(words))]
        self.assertCountEqual(runs, select(parse_arguments([])))
        # releases.py compares the figures of "survey".
        self.assertEqual(CASES.keys() - {case for _, case in runs}, {"survey"})
        self.assertTrue(arguments_of("tests/flood/releases.py"))

    def test_each_flood_mode_runs_whole(self) -> None:
        self.assertTrue(flood_modes())
        for mode in flood_modes():
            calls = [words[1:] for words in arguments_of("tests/flood/run") if words[0] == mode]
            self.assertEqual([words[:1] for words in calls], [["--previous"] if mode == "--permits" else []], mode)
            self.assertLessEqual(len(calls[0]), 3, mode)

    def test_the_contract_runs_whole(self) -> None:
        self.assertEqual(arguments_of("tests/contract/run"), [[]])

    def test_each_library_is_checked_for_each_change(self) -> None:
        calls = record(".ci/run")
        checked = {call.words[0] for call in calls} | {f"{call.folder}/check" for call in calls}
        self.assertLessEqual(set(files("clients/*/check")), checked)

    def test_each_package_is_tested_once(self) -> None:
        runs = [part for words in arguments_of(".ci/packages") for part in words if part != "--list"]
        self.assertCountEqual(runs, package_parts())

    def test_each_python_test_runs(self) -> None:
        missing = []
        for name in files("*_test.py", "*/test_*.py"):
            runner = Path(INDIRECT_TESTS.get(name, name))
            markers = [marker for call in all_calls() if (marker := python_marker(call, runner)) is not None]
            for needed in ("not slow", "slow") if "mark.slow" in read(name) else ("not slow",):
                if not {"", needed} & set(markers):
                    missing.append((name, needed))
        self.assertFalse(missing, "these are in no shard")


def flood_modes() -> set[str]:
    return set(re.findall(r"= (--[\w-]+) \]", read("tests/flood/run")))


def python_marker(call: Call, file: Path) -> str | None:
    """The marker by which a call selects tests of the file: "" for all, and None if it picks by name or runs none."""
    words = call.words
    paths = [call.folder / word for word in words]
    if "pytest" in words:
        options = words[words.index("pytest") :]
        if "-k" in options or not {file, file.parent} & set(paths):
            return None
        return options[options.index("-m") + 1] if "-m" in options else ""
    # A script of unittest takes the names of classes as arguments.
    is_whole = "unittest" in words or paths[-1] == file or not file.name.endswith("_test.py")
    return "" if words[0] == "python3" and file in paths and is_whole and "-k" not in words else None


class Shards(unittest.TestCase):
    def test_the_size_changes_only_numbers(self) -> None:
        def commands(*size: str) -> list[str]:
            lines = (" ".join(call.words) for call in record(".ci/long", *size))
            return [re.sub(r"(--seeds |--first |--seconds=|fuzz/run )\d+", r"\1N", line) for line in lines]

        def variables(*size: str) -> set[str]:
            return {name for call in record(".ci/long", *size) for name in call.variables}

        self.assertCountEqual(commands(), commands("--full"))
        sizes = {"LEDGER_SEEDS", "OWNERSHIP_SEEDS", "SETTLEMENT_HOURS", "TOLLGATE_RESTART_KEYS"}
        self.assertLessEqual(variables() ^ variables("--full"), sizes)

    def test_the_readme_gives_each_shard_at_most_25_minutes(self) -> None:
        documented = []
        for name, count, minutes in re.findall(r"(?m)^\| `([\w-]+)`(?: to `[\w-]+-(\d+)`)? \|.*\| ~?(\d+) \|$", read("tests/README.md")):
            documented += [f"{name.removesuffix('-1')}-{index + 1}" for index in range(int(count))] if count else [name]
            self.assertLessEqual(int(minutes), MAX_MINUTES, name)
        self.assertEqual(documented, output(".ci/long", "--list").split())


if __name__ == "__main__":
    unittest.main()
