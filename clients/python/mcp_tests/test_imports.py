"""Neither library is needed but by its own adapter."""

import subprocess
import sys

import pytest
from libraries import HAS_SDK_2


def run_without(libraries, code):
    script = f"import sys\nsys.modules.update(dict.fromkeys({libraries}))\n{code}"
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)


def test_the_package_works_without_either_library(cluster, user):
    check = f"Client({cluster.urls}, timeout=60).check({{'user': '{user}'}}, policy='fifty')"
    code = f"import tollgate_ratelimit.asgi\nfrom tollgate_ratelimit import *\nprint({check}.remaining)"
    result = run_without(["mcp", "fastmcp"], code)
    assert (result.stdout, result.stderr) == ("49\n", "")


@pytest.mark.skipif(not HAS_SDK_2, reason="needs mcp 2")
def test_the_extension_does_not_need_fastmcp():
    result = run_without(["fastmcp"], "import tollgate_ratelimit.mcp")
    assert result.returncode == 0, result.stderr
