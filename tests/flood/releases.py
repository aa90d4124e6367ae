"""Stalls a node behind a balancer, with the previous release's packages and today's node, and the reverse.

TOLLGATE_BINARY=TODAYS_BINARY tests/flood/releases.py RELEASE_CHECKOUT RELEASE_BINARY
"""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from verdicts import in_time, judge

PACKAGES = {"python": "asgi", "node": "express", "go": "go"}
NOISE = {"repeats": 0, "errors": 0, "slowest": 0.5, "passed": 10}
"""By how much two runs of the same programs may differ."""


def survey(integration, **environment):
    command = [Path(__file__).with_name("run"), integration, "--case=survey"]
    result = subprocess.run(command, env=os.environ | environment, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        print(result.stdout)
        sys.exit(result.returncode)
    return json.loads(result.stdout.partition(" passed ")[2].splitlines()[0])


def compare(checkout: Path, binary: Path, package: str) -> None:
    integration = PACKAGES[package]
    clients = checkout / "clients"
    newer = survey(integration, TOLLGATE_BINARY=binary)
    print(f"today's {package} package, node {checkout.name}: {newer}", flush=True)
    assert not newer["repeats"] and not newer["errors"]
    in_time(newer["slowest"] < 10, f"today's {package} package is slow")
    own = survey(integration, TOLLGATE_CLIENTS=clients, TOLLGATE_BINARY=binary)
    older = survey(integration, TOLLGATE_CLIENTS=clients)
    print(f"{package} package {checkout.name}, today's node: {older}; its own: {own}", flush=True)
    assert all(older[name] <= own[name] + noise for name, noise in NOISE.items() if name != "slowest")
    in_time(older["slowest"] <= own["slowest"] + NOISE["slowest"], f"the earlier {package} package is slower")


def main():
    checkout, binary = (Path(argument).resolve() for argument in sys.argv[1:])

    def compare_all() -> str:
        with ThreadPoolExecutor(len(PACKAGES)) as pool:
            list(pool.map(partial(compare, checkout, binary), PACKAGES))
        return ", ".join(PACKAGES)

    sys.exit(judge(checkout.name, compare_all).value)


if __name__ == "__main__":
    main()
