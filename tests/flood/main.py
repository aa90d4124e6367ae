"""Floods the documented integrations from one exhausted client, and prints a line for each case."""

import argparse
import shutil
import signal
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from cases import CASES, Trial
from integrations import INTEGRATIONS, start_site
from nodes import Nodes, start_nodes
from verdicts import Verdict, exit_code, judge

LANES = 3
"""The number of clusters that run the cases which mostly wait."""

Cell = tuple[str, str]
"""The names of an integration and of a case."""


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/flood/run", description=__doc__)
    parser.add_argument("integrations", nargs="*", default=["*"], help=f"names or patterns: {', '.join(INTEGRATIONS)}")
    parser.add_argument("--row", type=int, action="append", help="1: a flood; 2: with a shortage; 3: outages; 4: stalls")
    parser.add_argument("--case", action="append", choices=CASES, help="also runs it on variants that leave it out")
    parser.add_argument("--seconds", type=float, default=10, help="the length of a flood in rows 1 and 2 (default: 10)")
    parser.add_argument("--patient", action="store_true", help="for a busy machine: nodes never give up on an owner")
    parser.add_argument("--shard", default="1/1", metavar="I/N", help="runs every Nth cell, from the Ith on")
    arguments = parser.parse_args(words)
    for pattern in arguments.integrations:
        if not any(fnmatch(name, pattern) for name in INTEGRATIONS):
            parser.error(f"no integration matches {pattern}")
    return arguments


def select(arguments: argparse.Namespace) -> list[Cell]:
    """Outages come last, because they disturb the cluster."""
    pairs = [
        (name, case)
        for name, integration in INTEGRATIONS.items()
        if any(fnmatch(name, pattern) for pattern in arguments.integrations)
        for case in arguments.case or integration.cases
        if not arguments.row or CASES[case].row in arguments.row
    ]
    first, step = map(int, arguments.shard.split("/"))
    return sorted(pairs[first - 1 :: step], key=lambda pair: CASES[pair[1]].row >= 3)


def run_cell(cell: Cell, nodes: Nodes, folder: Path, seconds: float) -> str:
    name, case_name = cell
    integration = INTEGRATIONS[name]
    case = CASES[case_name]
    node = nodes.secured() if integration.has_tls else nodes.plain
    nodes.wait_until_settled()
    logs = folder / f"{name}-{case_name}"
    with start_site(integration, case.conditions, node, nodes, logs) as site:
        figures = case.run(Trial(site, node, nodes, seconds))
    shutil.rmtree(logs)
    return figures


def run_lane(arguments: argparse.Namespace, cells: list[Cell]) -> dict[Cell, Verdict]:
    """Runs each cell once, on a new cluster."""
    if not cells:
        return {}
    folder = Path(tempfile.mkdtemp(prefix="tollgate-flood-"))
    verdicts = {}
    with start_nodes(folder, arguments.patient) as nodes:
        for cell in cells:
            test = partial(run_cell, cell, nodes, folder, arguments.seconds)
            verdicts[cell] = judge(f"{cell[0]:18}{cell[1]:20}", test, attempts=1)
    if set(verdicts.values()) == {Verdict.PASSED}:
        shutil.rmtree(folder)
    else:
        print(f"logs: {folder}", flush=True)
    return verdicts


def main() -> int:
    arguments = parse_arguments(sys.argv[1:])
    cells = select(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run = partial(run_lane, arguments)
    waiting = [(name, case) for name, case in cells if not CASES[case].needs_cpu]
    verdicts = run([cell for cell in cells if cell not in waiting])
    with ProcessPoolExecutor(LANES) as pool:
        for lane in pool.map(run, [waiting[first::LANES] for first in range(LANES)]):
            verdicts |= lane
    if repeats := [cell for cell in cells if verdicts[cell] is Verdict.INCONCLUSIVE]:
        verdicts |= run(repeats)
        print(f"repeated after a stall of the host: {', '.join(map(' '.join, repeats))}")
    return exit_code(verdicts.values())


if __name__ == "__main__":
    sys.exit(main())
