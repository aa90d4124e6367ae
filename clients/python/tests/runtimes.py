"""The tutorial's service for WSGI, and programs that serve it or the original under one runtime each.

    runtimes.py RUNTIME PORT

The working directory holds the tutorial's `app.py`. Imports are inside the functions because their order matters.
"""

import os
import sys


def flask_service():
    from app import NODES, OPTIONS
    from flask import Flask

    from tollgate_ratelimit import Client
    from tollgate_ratelimit.wsgi import TollgateMiddleware

    app, client = Flask(__name__), Client(NODES, **OPTIONS)
    # A preloading server makes this connection before it patches the standard library and forks.
    client.check({"header.x-api-key": "start"}, peek=True)
    app.add_url_rule("/", "hello", lambda: {"hello": "world"})
    app.wsgi_app = TollgateMiddleware(app.wsgi_app, client)
    return app


def serve_eventlet(port):
    import eventlet

    eventlet.monkey_patch()
    import eventlet.wsgi

    eventlet.wsgi.server(eventlet.listen(("127.0.0.1", port)), flask_service())


def serve_gevent_preload(port):
    options = ["-k", "gevent", "--preload", "-b", f"127.0.0.1:{port}", "--pythonpath", os.path.dirname(__file__)]
    os.execv(sys.executable, [sys.executable, "-m", "gunicorn", *options, "runtimes:flask_service()"])


def serve_trio(port):
    os.execv(sys.executable, [sys.executable, "-m", "hypercorn", "-k", "trio", "-b", f"127.0.0.1:{port}", "app:app"])


def serve_uvloop(port):
    import uvicorn

    uvicorn.run("app:app", port=port, loop="uvloop")


def serve_nested_loops(port):
    """After its middleware's check, each request runs a nested loop that makes another."""
    import asyncio

    import nest_asyncio
    import uvicorn
    from app import NODES, OPTIONS, app
    from fastapi import Depends

    from tollgate_ratelimit import AsyncClient

    client = AsyncClient(NODES, **OPTIONS)

    async def check_again():
        decision = asyncio.get_running_loop().run_until_complete(client.check({"header.x-api-key": "a"}, peek=True))
        assert decision.allowed

    app.router.routes.clear()
    app.add_api_route("/", lambda: {"hello": "world"}, dependencies=[Depends(check_again)])
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    nest_asyncio.apply(loop)
    loop.run_until_complete(uvicorn.Server(uvicorn.Config(app, port=port)).serve())


def serve_like_windows(port):
    """Removes what Windows and its default event loop lack."""
    import asyncio
    import select
    import selectors
    import socket

    import uvicorn

    class Loop(asyncio.SelectorEventLoop):
        def add_reader(self, *_):
            raise NotImplementedError

        add_writer = add_reader

    loop = Loop(selectors.SelectSelector())
    for name in dir(select):
        if "poll" in name.lower():
            delattr(select, name)
    del socket.AF_UNIX, os.fork, os.register_at_fork
    assert "tollgate_ratelimit" not in sys.modules
    loop.run_until_complete(uvicorn.Server(uvicorn.Config("app:app", port=port)).serve())


if __name__ == "__main__":
    sys.path.insert(0, os.getcwd())
    globals()[f"serve_{sys.argv[1]}"](int(sys.argv[2]))
