"""Prices the output of `tollgate usage --by period --json`, which it reads from standard input.

If any unit has no price, it prints no invoice and exits with 1. So it does if the report has
warnings, unless you pass --accept-warnings.
"""

import csv
import json
import re
import sys
from collections import Counter, defaultdict
from decimal import Decimal
from typing import Any, NamedTuple


class Plan(NamedTuple):
    included_units: int
    unit_price: Decimal


# By the plan that the customer had at each call.
PLANS = {"free": Plan(0, Decimal(0)), "pro": Plan(1_000, Decimal("0.02"))}
# After you rename the quota, list both names.
BILLED_LIMITS = {"api/monthly"}
# These count the same calls again.
UNBILLED_LIMITS = {"api/rate"}


def units_by_plan(row: dict[str, Any]) -> Counter[str]:
    """A row's billable units. Raises `ValueError` if some have no price."""
    limit = f"{row['policy']}/{row['limit']}"
    if limit in UNBILLED_LIMITS or row["total_units"] == 0:
        return Counter()
    if not row["attributes"] or row["total_units"] < 0:
        print(f"not billed, because the corrected call's record was lost: {row}", file=sys.stderr)
        return Counter()
    if limit not in BILLED_LIMITS:
        raise ValueError(f"the limit {limit} is in neither BILLED_LIMITS nor UNBILLED_LIMITS")
    units = Counter[str](row["tiers"])
    untiered = row["total_units"] - units.total()
    units["default"] += untiered
    for plan, count in units.items():
        subject = f"{count} units of {row['attributes']['customer']!r} in {limit}"
        if count < 0:
            raise ValueError(f"{subject} refund more than the plan {plan!r} was charged")
        if count and plan not in PLANS:
            cause = f"PLANS lacks {plan!r}"
            if plan == "default":
                cause += ", which stands for "
                cause += "a limit without tiers" if untiered else "an unlisted plan"
            raise ValueError(f"{subject} have no price: {cause}")
    return +units


def price(units: Counter[str]) -> tuple[int, Decimal]:
    """The billed units and their amount. The largest allowance applies once, dearest first."""
    allowance = max(PLANS[plan].included_units for plan in units)
    billed, amount = 0, Decimal(0)
    priced = [(PLANS[plan].unit_price, count) for plan, count in units.items()]
    for unit_price, count in sorted(priced, reverse=True):
        overage = max(count - allowance, 0)
        allowance -= count - overage
        billed += overage if unit_price else 0
        amount += overage * unit_price
    return billed, amount


def text_cell(name: str) -> str:
    """Puts an apostrophe before what a spreadsheet would take for a formula or a number."""
    name = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in name)
    is_misread = re.compile(r"""'|[\s"]*[-=+@＝＋－＠]|(?=.*\d)[-\d .,:/+%$()eE]+$""").match
    # Some spreadsheets start a cell after each semicolon.
    return ";".join(f"'{part}" if is_misread(part) else part for part in name.split(";"))


def main() -> None:
    totals: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    try:
        report = json.load(sys.stdin.buffer, parse_float=Decimal)
        if report["warnings"] and sys.argv[1:] != ["--accept-warnings"]:
            warnings = "\n".join(report["warnings"])
            raise ValueError(f"to bill despite these, pass --accept-warnings:\n{warnings}")
        for row in report["rows"]:
            if units := units_by_plan(row):
                totals[row["attributes"]["customer"], row["period"]] += units
    except (json.JSONDecodeError, UnicodeError, KeyError, TypeError) as error:
        sys.exit(f"no invoice: expected `tollgate usage --by period --json`: {error!r}")
    except ValueError as error:
        sys.exit(f"no invoice: {error}")
    with open(sys.stdout.fileno(), "w", encoding="utf-8", closefd=False) as output:
        invoice = csv.writer(output, lineterminator="\n")
        invoice.writerow(["customer", "period", "units", "billed_units", "amount"])
        for (customer, period), units in totals.items():
            billed, amount = price(units)
            invoice.writerow([text_cell(customer), period, units.total(), billed, f"{amount:.2f}"])


if __name__ == "__main__":
    main()
