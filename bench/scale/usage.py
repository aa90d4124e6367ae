#!/usr/bin/env python3
"""Measures a month of hourly usage records: their size on disk, and the time and memory of `tollgate usage`.

A node meters one reservation and one settlement of each customer. Those records are repeated for each hour, with new
times, numbers and units, and in a new order. The node then compresses the files. Requires Linux. Files go to TMPDIR.
"""

import argparse
import json
import random
import re
import subprocess
import tempfile
import time
from contextlib import closing
from datetime import datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from harness.servers import Node

FILE_BYTES = 64 << 20
SETTINGS = '[events]\nfile = "events/events.jsonl"'
POLICIES = """
[[limit]]
name = "quota"
key = ["customer"]
algorithm = "fixed-window"
calendar = "month"
limit = { by = "plan", values = { pro = 1000000 }, default = 100 }
meter = true
"""


def real_events(node: Node, customers: int) -> list[str]:
    with node.running(), closing(HTTPConnection(node.addresses["http"].removeprefix("http://"))) as connection:

        def post(path: str, body: dict[str, Any]) -> dict[str, Any]:
            connection.request("POST", path, json.dumps(body))
            return json.load(connection.getresponse())

        for _ in range(customers):
            attributes = {"customer": f"cus_{random.randbytes(7).hex()}", "plan": "pro"}
            post("/v1/settle", {"id": post("/v1/reserve", {"attributes": attributes})["id"], "cost": 2})
    return (node.folder / "events/events.jsonl").read_text().splitlines(keepends=True)


def template(line: str) -> str:
    line = re.sub(r'"(time|since|until)":"[^"]*"', r'"\1":"%(\1)s"', line)
    return re.sub(r'-u\d+"', '-u%(number)d"', re.sub(r'"(number|units)":\d+', r'"\1":%(\1)d', line))


def write_hours(node: Node, events: list[str], hours: int) -> tuple[list[Path], int]:
    """Returns the compressed files, and the units in them."""
    records = [template(line) for line in events if '"tollgate.usage"' in line]
    checkpoint = template(events[-1]).replace("stopped", "running")
    folder = node.folder / "events"
    for file in folder.iterdir():
        file.unlink()
    number = total = 0
    path = folder / f"events.jsonl.{0:013}"
    for hour in range(hours):
        since, until = (f"{datetime(2027, 1, 1) + timedelta(hours=at):%FT%T}.000Z" for at in (hour, hour + 1))
        random.shuffle(records)
        with path.open("a") as out:
            for record in records:
                number += 1
                total += (units := random.randrange(100_000))
                out.write(record % {"time": since, "until": until, "number": number, "units": units})
            number += 1
            out.write(checkpoint % {"time": until, "since": since, "until": until, "number": number})
        if path.stat().st_size >= FILE_BYTES or hour == hours - 1:
            with node.running():
                deadline = time.monotonic() + 120
                while path.exists():
                    if time.monotonic() > deadline:
                        raise SystemExit("the node does not compress its files")
                    time.sleep(0.05)
            path = folder / f"events.jsonl.{hour + 1:013}"
    return sorted(folder.glob("events.jsonl.*.gz")), total


def measure(node: Node, events: list[str], hours: int) -> tuple[float, float, float]:
    """Returns the MiB on disk, and the CPU seconds and peak MiB of the report."""
    files, units = write_hours(node, events, hours)
    command = ["/usr/bin/time", "-f", "%U %S %M", node.binary, "usage", "--json", *map(str, files)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode or sum(row["total_units"] for row in json.loads(result.stdout)["rows"]) != units:
        raise SystemExit(f"the report is wrong: {result.stderr}")
    user, system, peak = map(float, result.stderr.split()[-3:])
    disk = sum(file.stat().st_size for file in files) / 2**20
    print(f"{hours} hours: {disk:.1f} MiB on disk; the report took {user + system:.1f} s and {peak / 1024:.0f} MiB")
    return disk, user + system, peak / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--customers", type=int, default=5000)
    parser.add_argument("--hours", type=int, default=744, help="at least 10; the baseline has a tenth of them")
    options = parser.parse_args()
    random.seed(1)
    with tempfile.TemporaryDirectory() as folder:
        node = Node(options.binary, Path(folder, "node"))
        node.config.write_text(node.config.read_text().replace("[persistence]", SETTINGS))
        (node.folder / "policies.toml").write_text(POLICIES)
        events = real_events(node, options.customers)
        _, base_seconds, base_memory = measure(node, events, options.hours // 10)
        disk, seconds, memory = measure(node, events, options.hours)
    # The active file and one rotated file are not compressed yet.
    print(f"with two uncompressed files: {disk + 2 * FILE_BYTES / 2**20:.0f} MiB on disk")
    ratio = memory / base_memory
    print(f"ten times the records: {seconds / base_seconds:.1f} times the CPU, {ratio:.2f} times the memory")


if __name__ == "__main__":
    main()
