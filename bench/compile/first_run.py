#!/usr/bin/env python3
"""Measures the CPU time of the README's two commands in a checkout that has not been built, such as a fresh clone."""

import argparse
import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager


def children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


@contextmanager
def measure(name: str) -> Iterator[None]:
    cpu_before = children_cpu_seconds()
    start = time.monotonic()
    try:
        yield
    finally:
        cpu = children_cpu_seconds() - cpu_before
        print(f"{name}: {cpu:.0f} s of CPU, {time.monotonic() - start:.0f} s elapsed", flush=True)


def start_and_stop_dev(options: list[str]) -> None:
    command = ["cargo", "run", *options, "--", "dev", "--json", "--base-port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
        announcement = dev.stdout.readline()
        dev.terminate()
    if not announcement or not json.loads(announcement)["nodes"]:
        raise SystemExit("the cluster did not start")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout")
    parser.add_argument("--release", action="store_true", help="run `dev` optimised")
    arguments = parser.parse_args()
    os.chdir(arguments.checkout)
    os.environ["CARGO_TARGET_DIR"] = os.path.abspath("target")
    if any(os.path.exists(f"target/{profile}") for profile in ("debug", "release")):
        parser.error("the checkout has been built; use a fresh clone")
    with measure("both commands"):
        with measure("until dev is ready"):
            start_and_stop_dev(["--timings", "--release"] if arguments.release else ["--timings"])
        with measure("compiling the tests"):
            subprocess.run(["cargo", "test", "--timings", "--no-run"], check=True)
        with measure("running the tests"):
            subprocess.run(["cargo", "test", "--no-fail-fast"], stdout=2, check=True)


if __name__ == "__main__":
    main()
