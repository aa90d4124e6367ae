"""The paid API's second week: the guide's jobs and the invoice, on a node with a shifted clock."""

import csv
import gzip
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest
from cluster import PACKAGE, PATIENCE, binary, dev_cluster, free_port, is_listening, process, send, wait_until

from tollgate_ratelimit import Client

ROOT = PACKAGE.parents[1]
NOVEMBER, DECEMBER = "2026-11-30 20:00:00", "2026-12-01 14:00:00"
RATE = '[[limit]]\nname = "rate"\nkey = ["customer"]\nlimit = 20\nwindow = "1m"\n'
NODE = """
node_id = "n1"
data_dir = "data"
check_deadline_ms = 40000
forward_timeout_ms = 20000
events = { file = "events/n1/events.jsonl", usage_interval = "1h" }
"""


def block(page, heading, index=0):
    section = (ROOT / f"docs/guide/{page}.md").read_text().split(f"\n## {heading}\n")[1]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[index]


class Business:
    """A copy of the example's policy and invoice, and one node."""

    def __init__(self, folder):
        self.folder, self.port = folder, free_port()
        for name in ["policies.toml", "invoice.py"]:
            shutil.copy(ROOT / "examples/paid-api" / name, folder)
        (folder / "events/n1").mkdir(parents=True)
        (folder / "node.toml").write_text(NODE)
        (folder / "tollgate").symlink_to(binary())

    @contextmanager
    def running(self, time=NOVEMBER):
        # The wrapper `faketime` forks, and fails on the semaphore of a killed process with its id.
        library = "/usr/$LIB/faketime/libfaketimeMT.so.1"
        clock = {"FAKETIME": f"@{time}", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "TZ": "UTC"}
        environment = {**os.environ, **clock, "LD_PRELOAD": library}
        command = [binary(), "node", "--config=node.toml", f"--http=127.0.0.1:{self.port}"]
        command.append(f"--quic=127.0.0.1:{free_port()}")
        with process(command, cwd=self.folder, env=environment) as node:
            wait_until(lambda: is_listening(self.port) and send(self.port, "/readyz")[0] == 200)
            yield
            node.terminate()
            assert node.wait(PATIENCE) == 0

    def edit(self, name, old, new):
        text = (self.folder / name).read_text()
        assert old in text
        (self.folder / name).write_text(text.replace(old, new))

    def add_plan(self, name, units, price):
        self.edit("policies.toml", "pro = 600", f"pro = 600, {name} = 600")
        self.edit("policies.toml", "pro = 100_000", f"pro = 100_000, {name} = {units}")
        self.edit("invoice.py", "PLANS = {", f'PLANS = {{"{name}": {price}, ')

    def reports(self, count, customer, plan, **attributes):
        """Asks for reports of 25 units, and returns how many were admitted."""
        attributes |= {"customer": customer, "plan": plan, "path": "/v1/reports/1"}
        with Client(f"http://127.0.0.1:{self.port}", timeout=PATIENCE, fail_closed=True) as client:
            return sum(client.check(attributes, policy="api").allowed for _ in range(count))

    def run(self, script, code=0):
        path = f"{self.folder}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, "TOLLGATE_TO": f"127.0.0.1:{self.port}"}
        options = {"cwd": self.folder, "env": environment, "capture_output": True, "text": True}
        done = subprocess.run(["bash", "-ec", script], check=False, **options)
        assert done.returncode == code, done
        assert not (code and done.stdout), "a failed command must print no invoice"
        return done.stderr if code else done.stdout

    def invoice(self, report="tollgate usage --by period --json events/*/* > report", has_warnings=False):
        """Each row without its period."""
        self.run(report, code=int(has_warnings))
        flag = "--accept-warnings" if has_warnings else ""
        lines = self.run(f"python invoice.py {flag} < {report.split()[-1]}").splitlines()
        return sorted([customer, *figures] for customer, _, *figures in csv.reader(lines[1:]))

    def invoice_error(self):
        return self.run("tollgate usage --by period --json events/*/* | python invoice.py", code=1)


@pytest.fixture
def business(tmp_path):
    return Business(tmp_path)


def test_overage_is_billed_shown_and_announced(business):
    with business.running():
        assert business.reports(52, "globex", "pro") == 52
        look_up = business.run("tollgate keys show customer=globex plan=pro")
        assert re.search(r"api/monthly .*\) +1 300 ", look_up)
    lines = (business.folder / "events/n1/events.jsonl").read_text().splitlines()
    notices = [event for event in map(json.loads, lines) if event["type"] == "tollgate.threshold"]
    assert [notice["data"]["used"] for notice in notices] == [800]
    assert business.invoice() == [["globex", "1300", "300", "6.00"]]


def test_extra_units_end_with_the_month(business):
    with business.running():
        assert business.reports(5, "acme", "free") == 4
        business.run(block("overrides", "Grant extra units"))
    with business.running("2026-11-30 23:50:00"):
        assert business.reports(5, "acme", "free") == 2
    with business.running("2026-12-01 00:00:01"):
        assert business.reports(6, "acme", "free") == 4


def test_a_customer_is_raised_with_the_generated_token(business):
    (business.folder / "policies.toml").write_text(RATE)
    *start, end = block("overrides", "Raise a customer's limit").replace("sudo ", "").splitlines()
    with business.running(), Client(f"http://127.0.0.1:{business.port}", timeout=PATIENCE) as client:
        assert "5 000" in business.run("\n".join(start))
        assert client.check({"customer": "acme"}).limit == 5000
        business.run(end)
        assert client.check({"customer": "acme"}).limit == 20


def test_a_customer_is_inspected_and_a_network_is_blocked(business):
    *start, end = block("overrides", "Block a customer").splitlines()
    with business.running():
        business.run("\n".join(start))
        assert business.reports(1, "acme", "free", ip="203.0.113.7") == 0
        business.run(end)
        assert business.reports(5, "acme", "free", ip="203.0.113.7") == 4
        assert "monthly: refused 1 check" in business.run(block("overrides", "Inspect a customer"))


def test_a_change_of_plan_splits_the_bill_and_a_reset_leaves_it(business):
    with business.running():
        assert business.reports(5, "globex", "free") == 4
        assert business.reports(44, "globex", "pro") == 44
        assert business.reports(1, "globex", "free") == 0
        business.run(block("overrides", "Change a customer's plan"))
        # The calls under `pro` have also used up the free rate.
        business.run("tollgate keys reset --limit api/rate customer=globex")
        assert business.reports(5, "globex", "free") == 4
    assert business.invoice() == [["globex", "1300", "100", "2.00"]]


def test_a_renamed_plan_keeps_its_count_and_has_one_allowance(business):
    business.add_plan("growth", 100_000, 'Plan(1_000, Decimal("0.02"))')
    business.edit("policies.toml", '["pro"]', '["pro", "growth"]')
    with business.running():
        assert business.reports(26, "globex", "pro") + business.reports(26, "globex", "growth") == 52
        assert "reached 80 %" in business.run("tollgate events")
        assert "does not list" not in business.run("tollgate status --strict")
    assert business.invoice() == [["globex", "1300", "300", "6.00"]]


def test_a_trial_across_the_first_gets_its_units_once(business):
    business.add_plan("trial", 500, "Plan(0, Decimal(0))")
    with (business.folder / "policies.toml").open("a") as policies:
        policies.write(block("overrides", "Offer a trial"))
    business.run("tollgate policies check policies.toml")
    with business.running():
        assert business.reports(15, "initech", "trial") == 15
    with business.running("2026-12-30 19:00:00"):
        assert business.reports(20, "initech", "trial") == 5
        assert business.reports(1, "initech", "pro") == 1


def test_an_unlisted_plan_is_noticed_and_stops_the_invoice(business):
    with business.running():
        assert business.reports(5, "globex", "team") == 4
        assert "api/monthly does not list plan=team" in business.run("tollgate status --strict")
    assert re.search("100 units of 'globex' .* an unlisted plan", business.invoice_error())


def test_a_renamed_quota_stops_the_invoice_until_both_names_are_listed(business):
    with business.running():
        business.reports(26, "globex", "pro")
        business.edit("policies.toml", '"monthly"', '"quota"')
        wait_until(lambda: "api/quota" in business.run("tollgate policies show"))
        assert "api/monthly: counts end" in business.run("tollgate status --strict")
        business.reports(26, "globex", "pro")
    assert "the limit api/quota is in neither" in business.invoice_error()
    business.edit("invoice.py", '"api/monthly"', '"api/monthly", "api/quota"')
    assert business.invoice() == [["globex", "1300", "300", "6.00"]]


def test_a_limit_from_the_request_stops_the_invoice_until_it_has_a_price(business):
    tiers = 'by = "plan", values = { free = 100, pro = 100_000 }'
    business.edit("policies.toml", tiers, 'from = "quota", max = 100_000')
    with business.running():
        assert business.reports(8, "globex", "pro", quota=500) == 8
    assert re.search("200 units of 'globex' .* a limit without tiers", business.invoice_error())
    business.edit("invoice.py", "PLANS = {", 'PLANS = {"default": Plan(0, Decimal("0.01")), ')
    assert business.invoice() == [["globex", "200", "200", "2.00"]]


@pytest.mark.parametrize("zone", ["America/New_York", "Etc/GMT+12", "UTC", "Pacific/Kiritimati"])
def test_the_guides_report_has_november_in_every_time_zone(business, zone):
    business.edit("policies.toml", '"month"', f'"month"\ntime_zone = "{zone}"')
    for time, count in [("2026-10-31 09:00:00", 1), ("2026-11-30 09:00:00", 52), (DECEMBER, 2)]:
        with business.running(time):
            assert business.reports(count, "globex", "pro") == count
    # The report warns of the time in which the node did not run.
    with business.running("2026-12-01 15:00:00"):
        invoice = business.invoice(block("metering", "Report usage"), has_warnings=True)
    assert invoice == [["globex", "1300", "300", "6.00"]]


def test_names_stay_text_as_in_the_commands_csv(business):
    names = ["=1+1", "007", "-2", " @a", "'b", "c;=1", "1e5", "d\te", "acme", "josé", "a,b", "e"]
    with business.running():
        for name in names:
            business.reports(1, name, "free")
    cells = {row[0] for row in business.invoice()}
    assert cells >= {"'=1+1", "'007", "acme", "josé"}
    report = business.run("tollgate usage --csv events/*/*").splitlines()
    assert cells == {row["customer"] for row in csv.DictReader(report)}


def test_the_dashboard_has_the_tightest_quota_even_at_the_rate_limit(tmp_path):
    policies = (ROOT / "examples/paid-api/policies.toml").read_text() + block("overrides", "Offer a trial")
    (tmp_path / "policies.toml").write_text(policies.replace("limit = 500", "limit = 50"))
    # The limits of some customers have different owners.
    customers = [(f"c{number}", plan) for number in range(6) for plan in ["free", "trial"]]
    accounts = {f"{name}-{plan}": (f"{name}-{plan}", plan, "") for name, plan in customers}
    script = f"""
import app
from fastapi.testclient import TestClient
app.ACCOUNTS.update({{key: app.Account(*fields) for key, fields in {accounts}.items()}})
with TestClient(app.app) as client:
    for key in {list(accounts)}:
        for _ in range(20):
            usage = client.get("/usage", headers={{"x-api-key": key}}).json()
        print(usage)
"""
    source = (ROOT / "examples/paid-api/app.py").read_text()
    (tmp_path / "app.py").write_text(source.replace("AsyncClient(urls,", f"AsyncClient(urls, timeout={PATIENCE},"))
    with dev_cluster(tmp_path / "policies.toml", deadline_ms=4000) as cluster:
        environment = {**os.environ, "TOLLGATE_URL": f"http://127.0.0.1:{cluster.ports[0]}"}
        output = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, env=environment, text=True)
    assert output.splitlines() == [str({"used": 0, "limit": limit}) for limit in [100, 50] * 6]


def test_a_dispute_gets_one_customers_days(business):
    for time in [NOVEMBER, DECEMBER]:
        with business.running(time):
            business.reports(2, "globex", "pro")
            business.reports(1, "globex-east", "pro")
    with business.running("2026-12-01 15:00:00"):
        rows = [row.split() for row in business.run(block("metering", "Answer a dispute")).splitlines()]
    assert [(row[0], row[-1]) for row in rows] == [("2026-11-30", "pro=50"), ("2026-12-01", "pro=50")]


def test_a_report_with_warnings_stops_the_invoice_unless_they_are_accepted(business):
    for time in [NOVEMBER, DECEMBER]:
        with business.running(time):
            business.reports(1, "globex", "pro")
    events = business.folder / "events/n1/events.jsonl"
    events.write_text("".join(events.read_text().splitlines(keepends=True)[1:]))
    assert "pass --accept-warnings:\n" in business.invoice_error()
    assert business.invoice(has_warnings=True)


@pytest.mark.parametrize("name", ["globex", "bob+api@example.com"])
def test_an_erasure_leaves_the_other_bills_complete(business, name):
    with business.running():
        business.reports(52, name, "pro")
        business.reports(41, "globex-east", "pro")
        business.run(f"tollgate overrides set --limit api/monthly --value 9 customer={name}")
    events = business.folder / "events/n1/events.jsonl"
    lines = events.read_bytes().splitlines(keepends=True)
    events.with_suffix(".jsonl.1.gz").write_bytes(gzip.compress(b"".join(lines[:4])))
    events.write_bytes(b"".join(lines[4:]))
    business.run(block("metering", "Erase a customer").replace("globex", name))
    assert not re.search("globex(?!-east)|bob", business.run("gzip -dcf events/*/*"))
    expected = [["erased-1", "1300", "300", "6.00"], ["globex-east", "1025", "25", "0.50"]]
    assert business.invoice() == expected


def test_an_invoice_skips_rows_without_billable_units_and_rejects_other_input(business):
    def row(limit, attributes, **tiers):
        sums = {"total_units": sum(tiers.values()), "tiers": tiers}
        return {"period": "p", "policy": "api", "limit": limit, "attributes": attributes, **sums}

    def write(*rows):
        (business.folder / "report").write_text(json.dumps({"rows": rows, "warnings": []}))

    acme = {"customer": "acme"}
    lost = row("monthly", {}, pro=-25)
    write(row("monthly", acme, free=100, pro=1050, default=0), row("rate", acme, team=9), lost)
    assert business.run("python invoice.py < report").splitlines()[1:] == ["acme,p,1150,50,1.00"]
    assert "not billed" in business.run("python invoice.py < report 2>&1")
    write(row("monthly", acme, free=100, pro=-25))
    assert "refund more than" in business.run("python invoice.py < report", code=1)
    for text in ["", "period,policy", "[]"]:
        assert "expected `tollgate" in business.run(f"echo {text} | python invoice.py", code=1)
