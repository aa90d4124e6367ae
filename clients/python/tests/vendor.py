"""A mock of OpenAI's chat API that bills what it has sent, and what the gateway tests share.

The prompt's first word says what to do, and its second is the number of tokens to generate.
"""

import json
import select
import socket
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import openai
from cluster import PATIENCE, send, wait_until

PROMPT_TOKENS = 30
TOKEN = " the"
TOKENS_PER_CHUNK = 50
# An HTTP library discards its buffer when the connection breaks, so a stream breaks only once the caller has it all.
delivered = threading.Semaphore(0)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        content = request["messages"][-1]["content"]
        action, tokens, tenant = (content if isinstance(content, str) else content[0]["text"]).split()[:3]
        self.model, self.tenant = request["model"], tenant
        self.server.count("calls", tenant, 1)
        is_spare = self.model == "spare" or self.headers["authorization"] == "Bearer spare"
        if action == "oversized":
            return self.respond(429, {"error": {"message": f"Request too large for {self.model}"}})
        if action.isdecimal() and not is_spare:
            headers = {"retry-after": "600.5"} if action == "429" else {}
            return self.respond(int(action), {"error": {"message": "refused by the vendor"}}, headers)
        self.bill(PROMPT_TOKENS)
        usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": int(tokens)}
        usage["total_tokens"] = sum(usage.values())
        if not request.get("stream"):
            self.bill(int(tokens))
            choice = {"index": 0, "message": {"role": "assistant", "content": "a"}, "finish_reason": "stop"}
            return self.respond(200, self.completion("chat.completion", [choice], usage))
        self.stream(action, int(tokens), usage if request.get("stream_options", {}).get("include_usage") else None)

    def stream(self, action, tokens, usage):
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        self.send_delta({"role": "assistant", "content": ""})
        for _ in range(tokens // TOKENS_PER_CHUNK):
            self.bill(TOKENS_PER_CHUNK)
            text = TOKEN * TOKENS_PER_CHUNK
            call = {"index": 0, "id": "t1", "type": "function", "function": {"name": "f", "arguments": text}}
            self.send_delta({"tool_calls": [call]} if action == "cut-tool" else {"content": text})
        if action.startswith("cut"):
            select.select([self.connection], [], [], PATIENCE)
        if action == "break":
            delivered.acquire(timeout=PATIENCE)
        if action != "end" and not action.isdecimal():
            self.close_connection = True
            with suppress(OSError):
                self.connection.shutdown(socket.SHUT_RDWR)
            return
        self.send_delta({}, "stop")
        if usage:
            self.send_event(json.dumps(self.completion("chat.completion.chunk", [], usage)))
        self.send_event("[DONE]")
        self.wfile.write(b"0\r\n\r\n")

    def bill(self, tokens):
        self.server.count("billed", (self.tenant, self.model), tokens)

    def completion(self, kind, choices, usage=None):
        return {"id": "c1", "object": kind, "created": 1, "model": self.model, "choices": choices, "usage": usage}

    def send_delta(self, delta, finish_reason=None):
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        self.send_event(json.dumps(self.completion("chat.completion.chunk", [choice])))

    def send_event(self, data):
        event = f"data: {data}\n\n".encode()
        self.wfile.write(b"%x\r\n%b\r\n" % (len(event), event))

    def respond(self, status, body, headers=None):
        encoded = json.dumps(body).encode()
        self.send_response(status)
        for name, value in {
            "content-type": "application/json",
            "content-length": len(encoded),
            **(headers or {}),
        }.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(encoded)


class Vendor(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.calls, self.billed, self.lock = Counter(), Counter(), threading.Lock()

    def count(self, counter, key, number):
        with self.lock:
            getattr(self, counter)[key] += number


@contextmanager
def running_vendor(handler=Handler, tls=None):
    with Vendor(handler) as vendor:
        if tls:
            vendor.socket = tls.wrap_socket(vendor.socket, server_side=True)
            vendor.url = vendor.url.replace("http:", "https:")
        threading.Thread(target=vendor.serve_forever, daemon=True).start()
        yield vendor
        vendor.shutdown()


def sdk(port, key, **options):
    """OpenAI's client, with a list of the statuses that it has received."""
    statuses = []
    http = openai.DefaultHttpxClient(event_hooks={"response": [lambda response: statuses.append(response.status_code)]})
    client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key=key, http_client=http, **options)
    client.statuses = statuses
    return client


def messages(action, tokens, tenant, padding=15):
    return [{"role": "user", "content": f"{action} {tokens} {tenant}{TOKEN * padding}"}]


def stream(client, action, tokens, tenant, model="main", **options):
    """Reads a stream until it ends, or has all its tokens if the client is to cut it."""
    text = ""
    request = {"model": model, "messages": messages(action, tokens, tenant), "stream": True, **options}
    with client.chat.completions.create(**request) as chunks:
        for chunk in chunks:
            text += "".join(choice.delta.content or "" for choice in chunk.choices)
            text += "".join(call.function.arguments for it in chunk.choices for call in it.delta.tool_calls or [])
            if str(action).startswith("cut") and len(text) >= tokens * len(TOKEN):
                break
            if action == "break" and len(text) >= tokens * len(TOKEN):
                delivered.release()
    return len(text) // len(TOKEN)


def is_close(charged, billed):
    return abs(charged - billed) <= max(50, billed / 50)


def used(cluster, model):
    """What a model's bucket holds. The policy must refill too slowly to matter."""
    usage = json.loads(send(cluster.ports[0], f"/v1/keys?policy=llm&limit=tokens&attr.model={model}")[2])
    return usage["used"]


def assert_charge(cluster, vendor, tenant, model, before):
    """Settlements follow the response, so this waits for one."""
    with suppress(AssertionError):
        wait_until(lambda: is_close(used(cluster, model) - before, vendor.billed[tenant, model]))
    charged, billed = used(cluster, model) - before, vendor.billed[tenant, model]
    assert is_close(charged, billed), f"charged {charged} of {billed}"


def slow_policies(folder, examples):
    """The examples' policies, with a bucket that hardly refills."""
    text = (examples / "policies.toml").read_text().replace("limit = 120_000", "limit = 1")
    (folder / "policies.toml").write_text(text)
    return folder / "policies.toml"
