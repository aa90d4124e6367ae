#!/usr/bin/env python3
"""Measures a month of hourly usage records: their size on disk, and the time and memory of `tollgate usage`.

A node meters one reservation and one settlement of each customer. Those records are repeated for each hour, with new
times, numbers and units, and in a new order. The node then compresses the files. With --cluster, three members
sum a month of daily records of 5,000 and 50,000 customers, beside checks. Requires Linux. Files go to TMPDIR.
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

from harness import servers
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


def write_days(folder: Path, events: list[str], number: int) -> int:
    """Gives a member 31 intervals of a process of its own, and returns their units."""
    boot = re.search(r'"boot":"(\w+)"', events[-1])[1]
    events = [line.replace(boot, f"{number:016x}").replace('"n1"', f'"old{number}"') for line in events]
    records = [template(line) for line in events if '"tollgate.usage"' in line]
    checkpoint = template(events[-1])
    folder.mkdir(exist_ok=True)
    count = 0
    for day in range(31):
        since, until = (f"{datetime(2027, 1, 1) + timedelta(days=at):%FT%T}.000Z" for at in (day, day + 1))
        times = {"time": since, "since": since, "until": until, "units": 1}
        lines = [line % (times | {"number": count + at}) for at, line in enumerate([*records, checkpoint], 1)]
        count += len(lines)
        (folder / f"old.jsonl.{day}").write_text("".join(lines))
    return 31 * len(records)


def measure_cluster(binary: str, events: list[str]) -> float:
    """Returns the seconds that the report takes."""
    with servers.with_quota(binary, 3, cpus=len(servers.CPUS)) as cluster:
        nodes = cluster["nodes"]
        units = sum(write_days(Path(cluster["dir"], f"n{number}/events"), events, number) for number in (1, 2, 3))
        checks = [binary, "bench", f"--to={nodes[0]['http']}", "--rate=1000", "--seconds=3600"]
        with subprocess.Popen(checks, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as load:
            start = time.monotonic()
            result = subprocess.run([binary, "usage", "--json", f"--node={nodes[1]['http']}"], capture_output=True, check=False)
            seconds = time.monotonic() - start
            load.terminate()
        rows = json.loads(result.stdout)["rows"]
        if result.returncode or sum(row["total_units"] for row in rows) != units:
            raise SystemExit(f"the report is wrong: {result.stderr}")
        lines = servers.get(f"{nodes[0]['http']}/metrics").splitlines()
        counts = [(line, float(line.split()[-1])) for line in lines if line.startswith("tollgate_limit_checks_total")]
        total = sum(count for _, count in counts)
        failed_over = sum(count for line, count in counts if '"owner"' not in line)
        peak = max(servers.peak_mib(node["pid"]) for node in nodes)
    print(f"{len(rows)} customers: {seconds:.1f} s, {peak:.0f} MiB at a member; {failed_over:.0f} of {total:.0f} checks failed over")
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="path of the tollgate binary")
    parser.add_argument("--customers", type=int, default=5000)
    parser.add_argument("--hours", type=int, default=744, help="at least 10; the baseline has a tenth of them")
    parser.add_argument("--cluster", action="store_true", help="time a report by three members instead")
    options = parser.parse_args()
    random.seed(1)
    with tempfile.TemporaryDirectory() as folder:
        node = Node(options.binary, Path(folder, "node"))
        node.config.write_text(node.config.read_text().replace("[persistence]", SETTINGS))
        (node.folder / "policies.toml").write_text(POLICIES)
        if options.cluster:
            events = real_events(node, 10 * options.customers)
            customers = sorted(set(re.findall(r'"subject":"(cus_\w+)"', "".join(events))))
            dropped = set(customers[options.customers :])
            tenth = [line for line in events if json.loads(line)["subject"] not in dropped]
            few, many = (measure_cluster(options.binary, part) for part in (tenth, events))
            print(f"ten times the customers: {many / few:.1f} times the time")
            return
        events = real_events(node, options.customers)
        _, base_seconds, base_memory = measure(node, events, options.hours // 10)
        disk, seconds, memory = measure(node, events, options.hours)
    # The active file and one rotated file are not compressed yet.
    print(f"with two uncompressed files: {disk + 2 * FILE_BYTES / 2**20:.0f} MiB on disk")
    ratio = memory / base_memory
    print(f"ten times the records: {seconds / base_seconds:.1f} times the CPU, {ratio:.2f} times the memory")


if __name__ == "__main__":
    main()
