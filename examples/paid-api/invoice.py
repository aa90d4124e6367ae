"""Prices the output of `tollgate usage --by period --json`, which it reads from standard input."""

import csv
import json
import sys
from decimal import Decimal

# By the plan that the customer had at each call. `default` stands for a plan that policies.toml does not list.
PRICE_PER_UNIT = {"free": Decimal(0), "pro": Decimal("0.02"), "default": Decimal(0)}

invoice = csv.writer(sys.stdout, lineterminator="\n")
invoice.writerow(["customer", "period", "units", "amount"])
for row in json.load(sys.stdin)["rows"]:
    # The rows of the limit `rate` count the same calls again.
    if row["limit"] != "monthly":
        continue
    if "customer" not in row["attributes"] or row["total_units"] < 0:
        print(f"not billed, because it refunds a call whose record was lost: {row}", file=sys.stderr)
        continue
    amount = sum(PRICE_PER_UNIT[plan] * units for plan, units in row["tiers"].items())
    invoice.writerow([row["attributes"]["customer"], row["period"], row["total_units"], f"{amount:.2f}"])
