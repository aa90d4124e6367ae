"""The node that all columns call. It is alone, so that no delay between nodes can change a decision."""

import itertools
import json
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from cluster import binary
from columns import TRUSTED_PROXIES
from exchange import call
from load import expect
from nodes import Nodes, start_nodes
from rows import ONCE, Row

ORACLE = "oracle"
"""The policy that the test checks through the node's API."""


class EntryNode:
    def __init__(self, pair: Nodes, policies: list[str], peer_absence: ExitStack) -> None:
        self.pair = pair
        self.peer, self.node = pair.members
        self.port: int = self.node.port
        self.policies = [ORACLE, *policies]
        self.peer_absence = peer_absence
        self.loads = itertools.count()
        self.limit_prefix = ""
        """The start of the name of each policy's first limit."""
        self.is_in_minority = False

    def load(self, row: Row) -> None:
        """Gives every policy the row's limits. Their names are new, so no counter carries over."""
        if row.is_in_minority and not self.is_in_minority:
            self.lose_majority()
        prefix = f"row{next(self.loads)}"
        self.limit_prefix = f"{prefix}-0"
        draft = self.node.folder / "policies.new"
        draft.write_text(row.policy_file([ORACLE], prefix))
        validation = subprocess.run([binary(), "policies", "check", draft], capture_output=True, text=True, check=False)
        # Some rows have warnings on purpose.
        assert "; limits: " in validation.stdout, validation.stderr
        draft.write_text(row.policy_file(self.policies, prefix))
        draft.replace(self.node.folder / "policies.toml")
        self.node.send_signal(signal.SIGHUP)
        expect("the node loads the row", self.has_loaded)

    def has_loaded(self) -> bool:
        return self.limit_prefix in call(self.port, "/v1/explain", policy=ORACLE).body

    def lose_majority(self) -> None:
        """The peer joins and crashes. It has the lower id, so this node applies `minority` for five minutes."""
        self.load(Row("minority", [f'minority = "fallback"; fallback = "deny"; {ONCE}'], []))
        # A node does not show when it has made a member a voter. A crash before that leaves it a majority.
        for _ in range(5):
            self.peer_absence.close()
            self.pair.wait_until_settled()
            self.peer_absence.enter_context(self.peer.stopped(signal.SIGKILL))
            expect("the peer is down", lambda: any(warning["kind"] == "member_down" for warning in self.warnings()))
            with suppress(AssertionError):
                expect("checks are undecided", lambda: call(self.port, "/v1/check", policy=ORACLE).status == 503, 10)
                self.is_in_minority = True
                return
        raise AssertionError("the node did not become a minority")

    def warnings(self) -> list[dict[str, Any]]:
        body = json.loads(self.node.get("/v1/cluster/warnings"))
        return [*body["warnings"], *body["advice"]]

    def counter(self, policy: str) -> tuple[int, str | None]:
        """The state of a limit without a key."""
        peek = json.loads(call(self.port, "/v1/check", policy=policy, peek=True).body)
        return peek["limits"][0]["remaining"], peek.get("reason")

    def events(self, policy: str) -> Counter[str]:
        """The usage units and notices of the policy's first limit, by their attributes."""
        totals: Counter[str] = Counter()
        name = f"{self.limit_prefix}-{policy}"
        for line in (self.node.folder / "n2/events.jsonl").read_text().split("\n")[:-1]:
            # A correction names neither its policy nor its attributes.
            if name in line and (event := json.loads(line))["data"].get("limit") == name:
                totals[f"{event['type']} {event['data'].get('attributes', {})}"] += event["data"].get("units", 1)
        return totals


@contextmanager
def start_entry_node(folder: Path, policies: list[str]) -> Iterator[EntryNode]:
    with start_nodes(folder, is_patient=True, is_metered=False, size=2) as pair, ExitStack() as peer_absence:
        entry = EntryNode(pair, policies, peer_absence)
        settings = {
            "[http]": f"[http]\ntrusted_proxies = {TRUSTED_PROXIES}",
            "[events]": "[events]\nusage_interval = '1s'",
        }
        pair.reconfigure(entry.node, settings)
        peer_absence.enter_context(entry.peer.stopped(signal.SIGTERM))
        expect("the node is alone", lambda: entry.node.is_settled(1))
        entry.load(Row("start", ['match = { path = "/closed" }; limit = 0; window = "1d"'], []))
        yield entry
