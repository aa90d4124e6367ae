"""A client finds its nodes and its token in the environment."""

import pytest
from cluster import PATIENCE, free_port
from werkzeug.test import Client as Browser

from tollgate_ratelimit import Client, wsgi


def test_the_variables_are_the_defaults(cluster, unique, monkeypatch):
    urls = [f"http://127.0.0.1:{free_port()}", cluster.urls[0]]
    monkeypatch.setenv("TOLLGATE_URL", ", ".join(urls))
    monkeypatch.setenv("TOLLGATE_TOKEN", "")
    assert str(urls) in repr(Client())
    assert str(urls) not in repr(Client(cluster.urls[0]))
    assert not Client(timeout=PATIENCE).check({"user": unique}, policy="paid").unavailable

    def app(_, start_response):
        start_response("200 OK", [])
        return []

    limited = wsgi.TollgateMiddleware(app, policy="paid", attributes=lambda _: {"user": unique})
    assert "ratelimit" in Browser(limited).get().headers

    monkeypatch.setenv("TOLLGATE_TOKEN", "not a token")
    with pytest.raises(ValueError, match="token"):
        Client()
    Client(token="an-explicit-token-wins")
