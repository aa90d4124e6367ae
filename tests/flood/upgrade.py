"""Takes the changelog's upgrade steps on three nodes under load, behind nginx and a Python service.

No request may fail, and the counters and the bill must match the requests that were checked. TOLLGATE_PREVIOUS names
the previous release's binary, and TOLLGATE_PREVIOUS_CHECKOUT its source.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import recipes
from cluster import binary
from integrations import APPS, INTEGRATIONS, Conditions, proxy, start_site
from load import Customers
from nodes import Nodes, start_nodes
from verdicts import exit_code, judge

POLICY = "api"
"""The name in the previous release's proxy recipes."""
POLICIES = f"""
[[limit]]
policy = "{POLICY}"
name = "quota"
key = ["ip"]
limit = 100000000
algorithm = "fixed-window"
window = "3660d"
meter = true
"""
CUSTOMERS = 8
"""For each site. Enough that each node is likely to own a counter."""
PATIENT = {"POLICY": POLICY, "DEADLINE_MS": "30000", "TRUSTED_PROXIES": "127.0.0.1/32"}

Checked = dict[tuple[str, ...], int]
"""The checked requests of each site, by its customers' addresses."""


def nginx(checkout: Path) -> recipes.Setup:
    """The changelog says to keep the policy's name."""
    setup = recipes.nginx(checkout / "deploy/proxies")
    setup.files = {name: text.replace("forward-auth/default", f"forward-auth/{POLICY}") for name, text in setup.files.items()}
    return setup


@contextmanager
def under_load(checkout: Path, nodes: Nodes, folder: Path, checked: Checked) -> Iterator[list[Customers]]:
    """Runs a checkout's recipe and package. nginx calls only its own host's node, and fails open while that restarts."""
    folder.mkdir()
    libraries = {"PYTHONPATH": f"{checkout}/clients/python/src:{APPS}"}
    conditions = Conditions(logs_unchecked=True, has_all_nodes=True, environment=PATIENT | libraries)
    with ExitStack() as cleanup:
        integrations = {"nginx": proxy(partial(nginx, checkout)), "asgi": INTEGRATIONS["asgi"]}
        sites = [
            cleanup.enter_context(start_site(integration, conditions, nodes.plain, nodes, folder / name))
            for name, integration in integrations.items()
        ]
        groups = [Customers([site.client("/") for _ in range(CUSTOMERS)]) for site in sites]
        with groups[0].running(), groups[1].running():
            await_responses(groups)
            yield groups
    for site, group in zip(sites, groups, strict=True):
        assert set(group.statuses) == {200}, f"{site.folder}: {Counter(group.statuses)}"
        unchecked = site.unchecked() if site.unchecked_line else 0
        checked[tuple(client.address for client in group.clients)] = len(group.statuses) - unchecked


def await_responses(groups: list[Customers]) -> None:
    for group in groups:
        group.await_responses()


def upgrade_nodes(nodes: Nodes, groups: list[Customers]) -> None:
    for node in nodes.members:
        subprocess.run([binary(), "node", "--check", "--dev", "--config", node.announcement["config"]], check=True)
    for node in nodes.members:
        with node.stopped(signal.SIGTERM):
            await_responses(groups)
        subprocess.run([binary(), "wait", "--nodes=3", f"--to={node.url}"], cwd=node.folder, check=True)
        await_responses(groups)


def used_by(address: str, nodes: Nodes) -> int:
    return json.loads(nodes.plain.get(f"/v1/keys?policy={POLICY}&limit=quota&attr.ip={address}"))["used"]


def run(previous: str, checkout: Path) -> str:
    folder = Path(tempfile.mkdtemp(prefix="tollgate-upgrade-"))
    checked: Checked = {}
    with start_nodes(folder, is_patient=True, is_metered=False, policies=POLICIES, program=previous) as nodes:
        nodes.wait_until_settled()
        with under_load(checkout, nodes, folder / "previous", checked) as groups:
            upgrade_nodes(nodes, groups)
        with under_load(recipes.RECIPES.parents[1], nodes, folder / "new", checked):
            pass
        used = {addresses: sum(used_by(address, nodes) for address in addresses) for addresses in checked}
        for node in nodes.members:
            node.stop(signal.SIGTERM)
    command = [binary(), "usage", "--json", *nodes.plain.folder.glob("n*/events.jsonl")]
    rows = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)["rows"]
    billed = {addresses: sum(row["units"] for row in rows if row["attributes"]["ip"] in addresses) for addresses in checked}
    assert used == billed == checked, f"counted {used}, billed {billed} of {checked}; logs: {folder}"
    shutil.rmtree(folder)
    return f"{sum(checked.values())} checked requests, all counted and billed"


if __name__ == "__main__":
    upgrade = partial(run, os.environ["TOLLGATE_PREVIOUS"], Path(os.environ["TOLLGATE_PREVIOUS_CHECKOUT"]))
    sys.exit(exit_code([judge("upgrade", upgrade)]))
