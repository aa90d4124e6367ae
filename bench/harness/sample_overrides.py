"""Fills a cluster with overrides and blocked networks."""

import ipaddress
import json
import subprocess
from typing import Any

from .servers import Cluster, metric

OVERRIDES, NETWORKS = 100_000, 10_000


def fill(binary: str, cluster: Cluster, first_key: str) -> None:
    """Imports overrides of consecutive addresses, and blocks of nine prefix lengths. The load starts at 10.0.0.0."""
    first, blocked = ipaddress.ip_address(first_key), ipaddress.ip_address("64.0.0.0")
    entries: list[dict[str, Any]] = [
        {"limit": "quota", "attributes": {"ip": str(first + n)}, "value": 2_000_000}
        for n in range(OVERRIDES)
    ]
    entries += [
        {"block": True, "attributes": {"ip": f"{blocked + (n << 16)}/{16 + n % 9}"}}
        for n in range(NETWORKS)
    ]
    url = cluster["nodes"][0]["http"]
    command = [binary, "overrides", "import", "-", f"--to={url}"]
    subprocess.run(
        command,
        input=json.dumps(entries),
        text=True,
        check=True,
        stdout=subprocess.DEVNULL,
    )
    require_all(url)


def require_all(url: str) -> None:
    if metric(url, "tollgate_overrides_entries") != OVERRIDES + NETWORKS:
        raise SystemExit(f"{url} lacks overrides")
