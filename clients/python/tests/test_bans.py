"""Runs the guide on bans in a new Django project with two login views, and its cast through the WSGI middleware."""

import csv
import re
import shutil
import subprocess
import sys
from urllib.request import urlopen

import pytest
from cluster import PACKAGE, PATIENCE, dev_cluster
from werkzeug.test import Client as Browser

from tollgate_ratelimit import Client
from tollgate_ratelimit.wsgi import TollgateMiddleware

EXAMPLE = PACKAGE.parents[1] / "examples/public-site"
GUIDE = re.findall(r"```python\n(.*?)```", (PACKAGE.parents[1] / "docs/guide/bans.md").read_text(), re.DOTALL)[0]
POLICIES = (EXAMPLE / "policies.toml").read_text().replace("limit = 20", "limit = 5")
STRICT = """limit = [
{ name = "pages", limit = 1000, window = "1h" },
{ name = "login", match.method = "POST", count = "failures", limit = 5, window = "1h", ban.for = "1h" },
]"""
SETTINGS = """
from tollgate_ratelimit import Client
TOLLGATE = {"client": Client(%r, timeout=60), **%r}
ALLOWED_HOSTS = ["*"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""
URLS = """
from django.contrib.auth.views import LoginView
urlpatterns += [path("accounts/login/", LoginView.as_view(template_name="admin/login.html"))]
"""
VISITS = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
call_command("migrate", verbosity=0)
User.objects.create_superuser("ann", password="right")
assert [Client().get("/admin/login/").status_code for _ in range(20)] == [200] * 20
assert [Client().get("/accounts/login").status_code for _ in range(12)] == [301] * 12
assert Client().get("/.env").status_code == 404
for password, attempts, status in [("right", 8, 302), ("wrong", 5, 200), ("right", 2, 429)]:
    for attempt in range(attempts):
        path = ["/admin/login/", "/accounts/login/"][attempt % 2]
        response = Client().post(path, {"username": "ann", "password": password})
        assert response.status_code == status, (password, attempt, response)
assert response.json()["error"] == "banned"
"""


@pytest.mark.parametrize(
    ("policies", "options", "reports"),
    [(POLICIES, {}, 6), (STRICT, {"failure_statuses": [200]}, 13)],
    ids=["statuses", "failures"],
)
def test_one_middleware_bans_at_both_views_and_reports_no_page_view(tmp_path, policies, options, reports):
    (tmp_path / "policies.toml").write_text(policies)
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", tmp_path], check=True)
    with dev_cluster(tmp_path / "policies.toml") as cluster:
        for name, text in [("settings", GUIDE + SETTINGS % (cluster.urls[0], options)), ("urls", URLS)]:
            with (tmp_path / f"shop/{name}.py").open("a") as file:
                file.write(text)
        subprocess.run([sys.executable, "manage.py", "shell", "-c", VISITS], cwd=tmp_path, check=True)
        with urlopen(f"{cluster.urls[0]}/metrics", timeout=PATIENCE) as response:
            calls = re.findall(rb'http_requests_total{call="(?:check_request|report)".* (\d+)', response.read())
    # Each visit has a new middleware, whose first call learns the policy's fields.
    assert sum(map(int, calls)) == 2 * 48 + reports


@pytest.mark.parametrize("cast", ["visitors.csv", "abusers.csv"])
def test_the_example_refuses_its_abusers_and_none_of_its_visitors(tmp_path, cast):
    def site(environ, start_response):
        start_response(f"{environ['HTTP_WANTED_STATUS']} Wanted", [])
        return []

    with dev_cluster(shutil.copy(EXAMPLE / "policies.toml", tmp_path)) as cluster:
        browser = Browser(TollgateMiddleware(site, Client(cluster.urls, timeout=PATIENCE)))
        for row in csv.DictReader((EXAMPLE / cast).read_text().splitlines()):
            headers = {"Wanted-Status": row["status"], "Authorization": row["header.authorization"]}
            response = browser.open(
                row["path"],
                method=row["method"],
                headers={name: value for name, value in headers.items() if value},
                environ_base={"REMOTE_ADDR": row["ip"]},
            )
            assert response.status_code == (int(row["status"]) if row["expect"] == "admitted" else 429), row
