#!/usr/bin/env python3
"""Counts the crates of `examples/embedded.rs`, and measures the CPU time of its debug build.

It builds the service of each checkout at the same time, outside the checkout, with one job each.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path


def create_service(checkout: Path, folder: Path) -> None:
    documentation = (checkout / "crates/embedded/src/lib.rs").read_text().replace("//! ", "")
    dependencies = documentation.split("```toml\n")[1].split("```")[0]
    dependencies = dependencies.replace('git = "file:///path/to/tollgate"', f'path = "{checkout}/crates/embedded"')
    (folder / "Cargo.toml").write_text(f'[package]\nname = "service"\nedition = "2024"\n{dependencies}')
    (folder / "src").mkdir()
    shutil.copy(checkout / "examples/embedded.rs", folder / "src/main.rs")


def measure(checkout: Path) -> tuple[int, float]:
    """Returns the number of crates and the seconds of CPU."""
    with tempfile.TemporaryDirectory() as folder:
        create_service(checkout.resolve(), Path(folder))
        tree = subprocess.check_output(["cargo", "tree", "--quiet", "--edges=normal,build", "--prefix=none"], cwd=folder)
        # Cargo would not compile a dependency from Git incrementally either.
        variables = {**os.environ, "CARGO_INCREMENTAL": "0", "CARGO_TARGET_DIR": "target"}
        with subprocess.Popen(["cargo", "build", "--quiet", "--jobs=1"], cwd=folder, env=variables) as build:
            _, status, usage = os.wait4(build.pid, 0)
    if status:
        raise SystemExit(f"the service of {checkout} did not build")
    return len({tuple(line.split()[:2]) for line in tree.splitlines()}), usage.ru_utime + usage.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkouts", type=Path, nargs="+", help="the last one is the baseline")
    checkouts = parser.parse_args().checkouts
    with ThreadPoolExecutor(len(checkouts)) as pool:
        results = list(pool.map(measure, checkouts))
    _, baseline = results[-1]
    for checkout, (crates, seconds) in zip(checkouts, results, strict=True):
        print(f"{checkout}: {crates} crates, {seconds:.0f} s of CPU, {seconds / baseline:.2f} of the baseline")


if __name__ == "__main__":
    main()
