"""Certificates from openssl, and a real nginx that serves a node with TLS."""

import subprocess
from contextlib import contextmanager

from cluster import free_port, is_listening, process, wait_until


def make_certificates(folder):
    """Writes NAME.pem and NAME.key. The `stranger` is a client of the `other-ca`."""

    def make(name, *options):
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        command = ["openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-out", f"{name}.pem", *options]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)

    for name in ("ca", "other-ca"):
        make(name)
    for name, ca in [("server", "ca"), ("client", "ca"), ("stranger", "other-ca")]:
        extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
        make(name, "-CA", f"{ca}.pem", "-CAkey", f"{ca}.key", *extensions)


def client_files(folder):
    return {"ca_file": f"{folder}/ca.pem", "cert_file": f"{folder}/client.pem", "key_file": f"{folder}/client.key"}


@contextmanager
def tls_proxy(folder, node_url, port=None, server="server", protocol="TLSv1.3"):
    """Yields the proxy's process, with its `url`. It requires a client certificate."""
    port = port or free_port()
    temporary = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / f"{port}.conf").write_text(f"""
        daemon off; master_process off; pid {port}.pid; events {{}}
        http {{
            access_log off; {temporary}
            server {{
                listen 127.0.0.1:{port} ssl; ssl_protocols {protocol};
                ssl_certificate {server}.pem; ssl_certificate_key {server}.key;
                ssl_client_certificate ca.pem; ssl_verify_client on;
                location / {{ proxy_pass {node_url}; }}
            }}
        }}""")
    with process(["nginx", "-e", "stderr", "-p", folder, "-c", f"{port}.conf"]) as proxy:
        wait_until(lambda: is_listening(port))
        proxy.url = f"https://127.0.0.1:{port}"
        yield proxy
