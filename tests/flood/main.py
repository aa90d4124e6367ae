"""Floods the documented integrations from one exhausted client, and prints a line for each case."""

import argparse
import shutil
import signal
import sys
import tempfile
from fnmatch import fnmatch
from pathlib import Path

from cases import CASES, Trial
from integrations import INTEGRATIONS, start_site
from nodes import start_nodes


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/flood/run", description=__doc__)
    parser.add_argument("integrations", nargs="*", default=["*"], help=f"names or patterns: {', '.join(INTEGRATIONS)}")
    parser.add_argument("--row", type=int, action="append", help="1: a flood; 2: with a shortage; 3: outages; 4: stalls")
    parser.add_argument("--case", action="append", choices=CASES, help="also runs it on variants that leave it out")
    parser.add_argument("--seconds", type=float, default=10, help="the length of a flood in rows 1 and 2 (default: 10)")
    parser.add_argument("--patient", action="store_true", help="for a busy machine: nodes never give up on an owner")
    parser.add_argument("--unmetered", action="store_true", help="for the case `survey` with nodes before 0.4.0")
    arguments = parser.parse_args()
    for pattern in arguments.integrations:
        if not any(fnmatch(name, pattern) for name in INTEGRATIONS):
            parser.error(f"no integration matches {pattern}")
    return arguments


def select(arguments):
    """Pairs of an integration's and a case's name. Outages come last, because they disturb the cluster."""
    pairs = [
        (name, case)
        for name, integration in INTEGRATIONS.items()
        if any(fnmatch(name, pattern) for pattern in arguments.integrations)
        for case in arguments.case or integration.cases
        if not arguments.row or CASES[case].row in arguments.row
    ]
    return sorted(pairs, key=lambda pair: CASES[pair[1]].row >= 3)


def main():
    arguments = parse_arguments()
    pairs = select(arguments)
    if not pairs:
        sys.exit("no case is selected")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="tollgate-flood-"))
    failures = 0
    with start_nodes(folder, arguments.patient, not arguments.unmetered) as nodes:
        for name, case_name in pairs:
            integration = INTEGRATIONS[name]
            case = CASES[case_name]
            node = nodes.secured() if integration.has_tls else nodes.plain
            nodes.wait_until_settled()
            logs = folder / f"{name}-{case_name}"
            try:
                with start_site(integration, case.conditions, node, nodes, logs) as site:
                    result = "passed  " + case.run(Trial(site, node, nodes, arguments.seconds))
                shutil.rmtree(logs)
            except AssertionError as error:
                result = f"FAILED  {error}"
                failures += 1
            print(f"{name:18}{case_name:20}{result}", flush=True)
    if failures:
        sys.exit(f"{failures} of {len(pairs)} cases failed; their logs are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
