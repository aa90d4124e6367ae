"""Sends each row's requests through each integration, and compares the results with the manual's table."""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from http.client import HTTPException
from pathlib import Path

import fields
from cells import Trial
from columns import HEADINGS, MCP, Column, start_columns
from entry_node import EntryNode, start_entry_node
from nodes import Nodes
from recipes import ROOT
from rows import ROWS, Row

PAGE = "docs/reference/clients.md"
Table = dict[str, dict[str, str]]


def parse_arguments() -> tuple[list[str], list[Row]]:
    names = [row.name for row in ROWS]
    parser = argparse.ArgumentParser(prog="tests/contract/run", description=__doc__)
    parser.add_argument("columns", nargs="*", default=["*"], help=f"names or patterns: {', '.join(HEADINGS)}")
    parser.add_argument("--rows", nargs="+", default=["*"], help=f"names or patterns: {', '.join(names)}")
    arguments = parser.parse_args()

    def select(known: list[str], patterns: list[str]) -> list[str]:
        for pattern in patterns:
            if not any(fnmatch(name, pattern) for name in known):
                parser.error(f"nothing matches {pattern}; choose from {', '.join(known)}")
        return [name for name in known if any(fnmatch(name, pattern) for pattern in patterns)]

    chosen = select(names, arguments.rows)
    return select(list(HEADINGS), arguments.columns), [row for row in ROWS if row.name in chosen]


def read_table() -> Table:
    """The page's table of integrations, by line and heading."""
    text = next(block for block in (ROOT / PAGE).read_text().split("\n\n") if block.startswith("| The policy uses"))
    headings, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines())
    table = {line[0]: dict(zip(headings, line, strict=True)) for line in lines}
    tested = {line for row in ROWS for line in (row.direct, row.outer) if line}
    assert table.keys() == tested, f"the rows and {PAGE} differ in {table.keys() ^ tested}"
    assert set(headings[1:-1]) == set(HEADINGS.values()), f"the columns and {PAGE} differ"
    return table


def run_cell(trial: Trial, line: dict[str, str], column: Column) -> str | None:
    """Returns the failure, if any."""
    try:
        match line[HEADINGS[column.name]]:
            case "yes":
                trial.assert_enforces(column)
            case "warns":
                trial.assert_warns(column, line["Warning"].strip("`"))
            case "n/a" if column.name in MCP:
                pass
            case other:
                raise AssertionError(f"a cell of {PAGE} must be yes or warns, not {other}")
    except (AssertionError, OSError, HTTPException) as error:
        return f"{column.name}{' behind a proxy' * column.is_outer}: {error}"
    return None


def run_row(entry: EntryNode, row: Row, columns: list[Column], table: Table) -> list[str | None]:
    results: list[str | None] = []
    for is_outer in (False, True):
        # The shared cases have no oracle, and test only how an HTTP request is read.
        chosen = [it for it in columns if it.is_outer == is_outer and (row.endpoint or it.name not in MCP)]
        if chosen and (line := row.line(is_outer)):
            try:
                trial = Trial(entry, row)
            except AssertionError as error:
                return [f"the oracle: {error}"]
            with ThreadPoolExecutor(len(chosen)) as pool:
                results += pool.map(partial(run_cell, trial, table[line]), chosen)
    return results


def main() -> None:
    names, rows = parse_arguments()
    table = read_table()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="tollgate-contract-"))
    if rows == ROWS and (missing := fields.without_row(folder)):
        sys.exit(f"tests/contract/rows.py needs a row for {', '.join(missing)}")
    print(f"logs: {folder}", flush=True)
    results = []
    with start_entry_node(folder, names) as entry, start_columns(names, Nodes([entry.node]), folder) as columns:
        for row in sorted(rows, key=lambda row: row.is_in_minority):
            start = time.monotonic()
            cells = run_row(entry, row, columns, table)
            summary = f"{row.name:26}{'FAILED' if any(cells) else 'passed'}{time.monotonic() - start:6.1f} s"
            print(summary, *filter(None, cells), sep="\n    ", flush=True)
            results += cells
    if any(results):
        sys.exit(f"{len(results) - results.count(None)} of {len(results)} cells failed")
    print(f"all {len(results)} cells hold")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
