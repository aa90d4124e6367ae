"""A mock of the APIs of OpenAI, Anthropic and Gemini. Most of an answer's tokens are visible only in its usage.

`do:ACTION` anywhere in a request says what to do instead of answering in full.
"""

import json
import os
import re
import select
import socket
from contextlib import suppress

from cluster import PATIENCE
from vendor import TOKEN, Handler, delivered
from websockets.frames import Opcode
from websockets.server import ServerProtocol

INPUT, TEXT, REASONING = 1000, 1000, 3000
TOTAL = INPUT + TEXT + REASONING
PIECES = [TOKEN * (TEXT // 4)] * 4
CHAT_USAGE = {"prompt_tokens": INPUT, "completion_tokens": TEXT + REASONING, "total_tokens": TOTAL}
USAGE = {"input_tokens": INPUT, "output_tokens": TEXT + REASONING, "total_tokens": TOTAL}


def chat(request):
    """Like the other formats, returns the whole answer, the events up to the last text, and the remaining events."""
    is_chat = "messages" in request

    def body(field, text, reason=None):
        content = {field: {"role": "assistant", "content": text}} if is_chat else {"text": text, "logprobs": None}
        kind = "chat.completion" + ".chunk" * (field == "delta") if is_chat else "text_completion"
        choices = [{"index": 0, "finish_reason": reason, **content}]
        return {"id": "c1", "object": kind, "created": 1, "model": request["model"], "choices": choices}

    usage = None if action_of(request) == "silent" else CHAT_USAGE
    end = [body("delta", "", "stop")]
    if usage and (request.get("stream_options") or {}).get("include_usage"):
        end.append({**end[0], "choices": [], "usage": usage})
    whole = {**body("message", "".join(PIECES), "stop"), "usage": usage}
    return whole, [body("delta", piece) for piece in PIECES], [*end, "[DONE]"]


def responses(request):
    content = [{"type": "output_text", "text": "".join(PIECES), "annotations": []}]
    item = {"id": "m1", "type": "message", "role": "assistant", "status": "completed", "content": content}
    begun = {"id": f"resp_{os.urandom(4).hex()}", "object": "response", "created_at": 1, "model": "gpt-4o"}
    begun |= {"status": "in_progress", "output": []}
    whole = {**begun, "status": "completed", "output": [item], "usage": USAGE}
    place = {"item_id": "m1", "output_index": 0, "content_index": 0}
    events = [
        {"type": "response.created", "response": begun},
        {"type": "response.output_item.added", "output_index": 0, "item": {**item, "content": []}},
        *({"type": "response.output_text.delta", "delta": piece, **place} for piece in PIECES),
    ]
    return begun if request.get("background") else whole, events, [{"type": "response.completed", "response": whole}]


def anthropic(request):
    usage = {"input_tokens": INPUT - 600, "cache_read_input_tokens": 400, "cache_creation_input_tokens": 200}
    output = {"output_tokens": TEXT + REASONING}
    begun = {"id": "m1", "type": "message", "role": "assistant", "model": request["model"], "content": []}
    stop = {"stop_reason": "end_turn", "stop_sequence": None}
    events = [
        {"type": "message_start", "message": {**begun, "usage": {**usage, "output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *(
            {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}}
            for text in PIECES
        ),
    ]
    end = [
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": stop, "usage": output},
        {"type": "message_stop"},
    ]
    return (
        {**begun, **stop, "content": [{"type": "text", "text": "".join(PIECES)}], "usage": usage | output},
        events,
        end,
    )


def gemini(_):
    def body(text, **fields):
        return {"candidates": [{"index": 0, "content": {"role": "model", "parts": [{"text": text}]}, **fields}]}

    counts = {"prompt": INPUT, "candidates": TEXT, "thoughts": REASONING, "total": TOTAL}
    usage = {"usageMetadata": {f"{name}TokenCount": count for name, count in counts.items()}}
    whole = body("".join(PIECES), finishReason="STOP") | usage
    return whole, [body(piece) for piece in PIECES], [body("", finishReason="STOP") | usage]


FORMATS = {"completions": chat, "responses": responses, "messages": anthropic, "generatecontent": gemini}
PLAIN_ANSWERS = {
    "embeddings": {
        "object": "list",
        "model": "e",
        "data": [{"object": "embedding", "index": 0, "embedding": [0.5]}],
        "usage": {"prompt_tokens": TOTAL, "total_tokens": TOTAL},
    },
    "rerank": {"id": "r1", "results": [{"index": 0, "relevance_score": 0.5}], "usage": {"total_tokens": TOTAL}},
    "generations": {
        "created": 1,
        "data": [{"b64_json": "AAAA"}],
        "usage": {**USAGE, "input_tokens_details": {"image_tokens": 0, "text_tokens": INPUT}},
    },
    "transcriptions": {
        "text": "a",
        "usage": {**USAGE, "type": "tokens", "input_token_details": {"audio_tokens": INPUT, "text_tokens": 0}},
    },
    "moderations": {"id": "m1", "model": "m", "results": []},
}
PLAIN_ANSWERS["edits"] = PLAIN_ANSWERS["generations"]
OVERSIZED = {
    chat: ("Request too large for gpt-4o on tokens per min (TPM)", {}),
    anthropic: ("This request would exceed the rate limit", {"anthropic-ratelimit-input-tokens-limit": INPUT // 2}),
    gemini: (f"Quota exceeded for metric: generate_content_input_token_count, limit: {INPUT // 2}", {}),
}


def action_of(request):
    return next(iter(re.findall(r"do:(\w+)", str(request))[-1:]), "end")


class Vendors(Handler):
    disable_nagle_algorithm = True

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        if answer := PLAIN_ANSWERS.get(self.path.rpartition("/")[2]):
            return self.respond(200, answer)
        if self.path.endswith("speech"):
            return self.respond(200, "audio", {"content-type": "audio/mpeg"})
        request = json.loads(body)
        action = "end" if request.get("model") == "spare" else action_of(request)
        self.server.count("calls", action, 1)
        api = next(api for name, api in FORMATS.items() if name in self.path.lower())
        if action == "fail":
            return self.respond(500, {"error": {"message": "failed"}})
        if action == "busy":
            return self.respond(429, {"error": {"message": "Quota exceeded"}}, {"retry-after": 600})
        if action == "invalid":
            error = {"message": "Invalid schema for function 'get_rate_limit'"}
            return self.respond(400, {"error": error}, {"retry-after": 600})
        if action == "oversized":
            message, headers = OVERSIZED[api]
            return self.respond(429, {"error": {"message": message}}, headers)
        whole, events, end = api(request)
        if not request.get("stream") and "streamGenerate" not in self.path:
            return self.respond(200, whole)
        with suppress(OSError):
            self.send_stream(action, events, end)

    def send_stream(self, action, events, end):
        if action == "late":
            delivered.acquire(timeout=PATIENCE)
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        self.send_events(events)
        if action == "cut":
            select.select([self.connection], [], [], PATIENCE)
        if action in ("break", "resume"):
            delivered.acquire(timeout=PATIENCE)
        if action in ("cut", "break"):
            self.close_connection = True
            return self.connection.shutdown(socket.SHUT_RDWR)
        self.send_events(end)
        self.wfile.write(b"0\r\n\r\n")

    def send_events(self, events):
        """Splits each event over two chunks."""
        for event in events:
            name = f"event: {event['type']}\n" if "type" in event else ""
            data = f"{name}data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode()
            for half in (data[: len(data) // 2], data[len(data) // 2 :]):
                self.wfile.write(b"%x\r\n%b\r\n" % (len(half), half))

    def do_GET(self):
        if not self.headers["upgrade"]:
            return self.respond(200, responses({})[0])
        self.close_connection = True
        protocol = ServerProtocol()
        head = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
        protocol.receive_data(f"{self.requestline}\r\n{head}\r\n".encode())
        protocol.send_response(protocol.accept(protocol.events_received()[0]))
        while True:
            self.wfile.write(b"".join(protocol.data_to_send()))
            if protocol.close_rcvd or not (data := self.rfile.read1()):
                return
            protocol.receive_data(data)
            for frame in protocol.events_received():
                if frame.opcode is Opcode.TEXT and b"response.create" in frame.data:
                    for event in self.turn(json.loads(frame.data)):
                        protocol.send_text(json.dumps(event).encode())

    def turn(self, request):
        if action_of(request) == "fail":
            return [{"type": "error", "error": {"type": "server_error", "message": "failed"}}]
        whole, events, end = responses(request)
        if "realtime" in self.path:
            return [{"type": "response.done", "event_id": "e1", "response": whole}]
        return events if action_of(request) == "resume" else events + end
