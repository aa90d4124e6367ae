"""Runs examples/paid-api: its own tests, its README on free ports, and replicas behind HAProxy."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import PACKAGE, PATIENCE, binary, dev_cluster, free_port, is_listening, process, send, wait_until

ROOT = PACKAGE.parents[1]
ALERTS = "deploy/helm/tollgate/alerts.yaml"
# No busy machine may make a node or the client give up on a check.
PATIENT = {
    "run": ("tollgate dev --", "tollgate dev --check-deadline 40s --forward-timeout 20s --"),
    "node.toml": ("min_members", "check_deadline_ms = 40000\nforward_timeout_ms = 20000\nmin_members"),
    "app.py": ("AsyncClient()", f"AsyncClient(timeout={PATIENCE})"),
}


@pytest.fixture
def example(tmp_path):
    (tmp_path / ALERTS).parent.mkdir(parents=True)
    shutil.copy(ROOT / ALERTS, tmp_path / ALERTS)
    leftovers = shutil.ignore_patterns(".*", "__pycache__", "trial")
    return Path(shutil.copytree(ROOT / "examples/paid-api", tmp_path / "examples/paid-api", ignore=leftovers))


def test_the_examples_own_tests_pass(example):
    subprocess.run([binary(), "policies", "check", "policies.toml"], cwd=example, check=True)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=example, check=True)


# 60 probes of each replica take two minutes at HAProxy's default interval.
@pytest.mark.parametrize("interval", ["inter 100ms", pytest.param("", marks=pytest.mark.slow)])
def test_haproxy_keeps_six_replicas_up(example, interval):
    app = example / "app.py"
    app.write_text(app.read_text().replace(*PATIENT["app.py"]))
    front, replicas = free_port(), range(base := free_base_port(), base + 6)
    logs = [example / f"{port}.log" for port in replicas]
    servers = "".join(f"server r{port} 127.0.0.1:{port} check {interval}\n" for port in replicas)
    timeouts = "".join(f"timeout {it} {PATIENCE}s\n" for it in ["connect", "client", "server", "check"])
    (example / "haproxy.cfg").write_text(
        f"listen api\nbind 127.0.0.1:{front}\nmode http\noption httpchk GET /healthz\n{timeouts}{servers}"
    )
    with dev_cluster(example / "policies.toml") as cluster, ExitStack() as running:

        def start(command, log):
            output = running.enter_context(log.open("w"))
            environment = {**os.environ, "TOLLGATE_URL": ",".join(cluster.urls)}
            running.enter_context(process(command, cwd=example, env=environment, stdout=output, stderr=output))

        def probes():
            return min(log.read_text().count("GET /healthz") for log in logs)

        for port, log in zip(replicas, logs, strict=True):
            start([sys.executable, "-m", "uvicorn", "app:app", f"--port={port}"], log)
        wait_until(lambda: all(map(is_listening, replicas)))
        start(["haproxy", "-db", "-f", "haproxy.cfg"], example / "haproxy.log")
        for count in range(1, 61):
            wait_until(lambda count=count: probes() >= count)
            assert send(front, "/v1/items", [("x-api-key", "key-globex")])[0] == 200
        assert "DOWN" not in (example / "haproxy.log").read_text()
        assert not any('" 429' in log.read_text() for log in logs)


def free_base_port():
    """The first of 30 unused ports, below those that the system hands out."""
    bases = range(20000 + os.getpid() % 300 * 30, 32000, 30)
    return next(base for base in bases if not any(is_listening(port) for port in range(base, base + 30)))


def matches(expected, output):
    """Compares word by word. In the README, `...` stands for any text."""
    pattern = re.escape(" ".join(expected.split())).replace(re.escape("..."), ".+?")
    return re.fullmatch(pattern, " ".join(output.split()))


def test_the_readme_reaches_an_invoice(example, tmp_path):
    assert shutil.which("prometheus"), "run `.ci/install --clients`"
    base, ports = free_base_port(), {"8000": free_port(), "9091": free_port()}

    def localise(text):
        text = re.sub(r"\b(76[012][01]|8000|9091)\b", lambda it: str(ports.get(it[0], base + int(it[0]) - 7600)), text)
        return re.sub(r"\btollgate keys show ", f"tollgate keys show --to 127.0.0.1:{base} ", text)

    for name in ["run", "node.toml", "app.py", "prometheus.yml"]:
        text, (old, new) = localise((example / name).read_text()), PATIENT.get(name, ("", ""))
        assert old in text
        (example / name).write_text(text.replace(old, new))
    (tmp_path / "tollgate").symlink_to(binary())
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    options = {"cwd": example, "env": {**os.environ, "PATH": path, "TMPDIR": str(tmp_path), "no_proxy": "*"}}

    def run(script):
        return subprocess.check_output(["bash", "-ec", script], stderr=subprocess.STDOUT, text=True, **options)

    def start(command, port):
        child = running.enter_context(process(command.split(), **options))
        running.callback(child.wait, PATIENCE)
        running.callback(child.send_signal, signal.SIGTERM)
        wait_until(lambda: is_listening(port) or child.poll() is not None)

    guide = (ROOT / "examples/paid-api/README.md").read_text()
    steps = guide[guide.index("In the first, start") : guide.index("## Go to production")]
    blocks = re.findall(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", localise(steps), re.DOTALL | re.MULTILINE)
    assert sum(bool(expected) for _, expected in blocks) == steps.count("```text")
    with ExitStack() as running:
        for script, expected in blocks:
            if script.startswith(("./run", "tollgate usage")):
                running.close()
            if script.startswith(("./run", "prometheus")):
                start(script, ports["8000" if script.startswith("./run") else "9091"])
            elif script.startswith("promtool"):
                wait_until(lambda script=script, expected=expected: matches(expected, run(f"({script}) || true")))
            elif script != "pytest\n":
                output = run(script)
                assert matches(expected, output), output
