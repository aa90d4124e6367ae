"""Both clients and the `limits` storage through a real nginx with TLS."""

import socket
import ssl
import subprocess

import pytest
from cluster import PATIENCE, free_port, wait_until
from limits.storage import storage_from_string
from test_client import hourly
from tls_proxy import client_files, tls_proxy

import tollgate_ratelimit.limits  # noqa: F401
from tollgate_ratelimit import Client, RequestError


@pytest.fixture(scope="module", params=["TLSv1.2", "TLSv1.3"])
def url(request, certificates, cluster):
    with tls_proxy(certificates, cluster.urls[0], protocol=request.param) as proxy:
        yield proxy.url


def test_checks_of_several_records(url, certificates, new_client, unique):
    client = new_client(url, **client_files(certificates))
    attributes = {f"a{number}": "é" * 500 for number in range(60)} | {"user": unique}
    assert [client.check(attributes).remaining for _ in range(4)] == [2, 1, 0, 0]


def test_a_ca_without_key_usage_works_with_the_defaults_of_python_3_13(url, certificates, monkeypatch, unique):
    def strict(create=ssl.create_default_context, **options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    assert Client(url, timeout=PATIENCE, **client_files(certificates)).check({"user": unique}).remaining == 2


def test_the_storage(url, certificates):
    query = "&".join(f"{name}={path}" for name, path in client_files(certificates).items())
    assert storage_from_string(f"tollgate+{url}?timeout={PATIENCE}&{query}").check()


def test_wrong_certificates_are_raised(url, certificates, cluster, new_client):
    files = client_files(certificates)
    stranger = {"cert_file": certificates / "stranger.pem", "key_file": certificates / "stranger.key"}
    for target, options, cause in [
        (url, {}, "CERTIFICATE_VERIFY_FAILED"),
        (url, files | {"ca_file": certificates / "other-ca.pem"}, "CERTIFICATE_VERIFY_FAILED"),
        (url.replace("127.0.0.1", "localhost"), files, "Hostname mismatch"),
        (url, {"ca_file": files["ca_file"]}, "No required SSL certificate"),
        (url, files | stranger, "SSL certificate error"),
        (url.replace("https", "http"), {}, "sent to HTTPS port"),
        (cluster.urls[0].replace("http", "https"), files, "TLS with https://127.0.0.1"),
    ]:
        client = new_client([target, cluster.urls[1]], **options)
        for _ in range(2):
            with pytest.raises(RequestError, match=cause):
                client.check()


def test_a_node_that_returns_with_a_wrong_certificate_stops_failing_open(certificates, cluster, new_client):
    port = free_port()
    client = new_client(f"https://127.0.0.1:{port}", **client_files(certificates))
    assert client.check().unavailable
    with (
        tls_proxy(certificates, cluster.urls[0], port, server="stranger"),
        pytest.raises(RequestError, match="CERTIFICATE_VERIFY_FAILED"),
    ):
        wait_until(lambda: not client.check().unavailable)


def test_a_hung_handshake_moves_on_to_the_next_node(cluster, new_client, unique):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        client = new_client([f"https://127.0.0.1:{hung.getsockname()[1]}", cluster.urls[0]], timeout=2)
        assert client.check({"user": unique}, limit=hourly(2)).remaining == 1


def test_unusable_files_are_raised_at_creation(certificates, tmp_path):
    files, encrypted = client_files(certificates), tmp_path / "encrypted.key"
    command = ["openssl", "pkey", "-in", files["key_file"], "-aes128", "-passout", "pass:secret", "-out", encrypted]
    subprocess.run(command, check=True)
    for options, cause in [
        ({"ca_file": tmp_path / "missing"}, "ca_file .*missing.*No such file"),
        ({"ca_file": files["key_file"]}, "ca_file .*client.key"),
        ({"key_file": files["key_file"]}, "key_file needs cert_file"),
        ({"cert_file": files["cert_file"]}, "cert_file .*client.pem"),
        (files | {"key_file": certificates / "stranger.key"}, "KEY_VALUES_MISMATCH"),
        (files | {"key_file": encrypted}, "encrypted"),
    ]:
        with pytest.raises(ValueError, match=cause):
            Client("https://127.0.0.1:1", **options)
    with pytest.raises(ValueError, match="need a node with an https URL"):
        Client("http://127.0.0.1:1", **files)
