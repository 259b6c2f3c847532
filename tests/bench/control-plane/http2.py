"""The twins' client on one HTTP/2 connection, as a kubelet has. One event loop serves all connections.

Python's library has no HTTP/2. This is the part that the load needs: small requests, and answers in JSON.
"""
import asyncio
import json
import queue
import ssl
import struct
import time
from collections.abc import Callable, Iterator

from client import RETRY_SECONDS, Client, Json, Response, in_background

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE = 4
# No connection of a run carries this much, so the windows are never topped up.
WINDOW = 2**31 - 2**16
TLS = ssl._create_unverified_context()
TLS.set_alpn_protocols(["h2"])
LOOP = asyncio.new_event_loop()
in_background(LOOP.run_forever)

# Takes each piece of a response's body, then b"" at its end, or None if it broke off.
Receiver = Callable[[bytes | None], None]


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def literal(text: str) -> bytes:
    """An HPACK string of less than 16 KiB."""
    rest = len(text) - 127
    length = [len(text)] if rest < 0 else [127, rest] if rest < 128 else [127, rest & 127 | 128, rest >> 7]
    return bytes(length) + text.encode()


def response_of(body: bytes) -> Response:
    """The headers are not decoded: a failure is a Status with its code, or the plain text of a busy server."""
    if body[:1] != b"{":
        return Response(503, {"message": body.decode()})
    item = json.loads(body)
    return Response(item.get("code", 200) if item.get("kind") == "Status" else 200, item)


class Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.unsent = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
                       frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW)),
                       frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW))]
        self.unread = b""
        self.receivers: dict[int, Receiver] = {}
        self.next_stream = 1
        self.usable = True
        self.opening = LOOP.create_task(self.open())

    async def open(self) -> None:
        try:
            self.transport, _ = await LOOP.create_connection(lambda: self, "127.0.0.1", 6443, ssl=TLS)
            self.write(b"".join(self.unsent))
        except OSError as error:
            self.connection_lost(error)

    def write(self, data: bytes) -> None:
        if self.transport:
            self.transport.write(data)
        else:
            self.unsent.append(data)

    def send(self, headers: bytes, body: bytes, receiver: Receiver) -> None:
        stream = self.next_stream
        self.next_stream += 2
        self.receivers[stream] = receiver
        head = frame(HEADERS, END_HEADERS | (0 if body else END_STREAM), stream, headers)
        self.write(head + frame(DATA, END_STREAM, stream, body) if body else head)

    def data_received(self, data: bytes) -> None:
        data, at = self.unread + data, 0
        while len(data) - at >= 9:
            head, flags, stream = struct.unpack_from(">IBI", data, at)
            end = at + 9 + (head >> 8)
            if end > len(data):
                break
            self.on_frame(head & 255, flags, stream, data[at + 9:end])
            at = end
        self.unread = data[at:]

    def on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind in (SETTINGS, PING) and not flags & ACK:
            self.write(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == GOAWAY:
            self.usable = False
        elif stream in self.receivers:
            if kind == DATA and payload:
                self.receivers[stream](payload)
            if kind == RST_STREAM:
                self.receivers.pop(stream)(None)
            elif kind in (DATA, HEADERS) and flags & END_STREAM:
                self.receivers.pop(stream)(b"")

    def connection_lost(self, _: Exception | None) -> None:
        self.usable = False
        while self.receivers:
            self.receivers.popitem()[1](None)


class Http2Client(Client):
    def __init__(self, token: str = "admin") -> None:
        self.token = token
        self.connection: Connection | None = None

    def send(self, method: str, path: str, body: Json | None, patch: str, receiver: Receiver) -> None:
        """Returns at once. The receiver runs on the event loop."""
        fields = {":method": method, ":scheme": "https", ":authority": "127.0.0.1:6443", ":path": path,
                  "authorization": f"Bearer {self.token}",
                  "content-type": f"application/{patch}-patch+json" if method == "PATCH" else "application/json"}
        headers = b"".join(b"\0" + literal(name) + literal(value) for name, value in fields.items())
        content = b"" if body is None else json.dumps(body).encode()

        def on_loop() -> None:
            if not (self.connection and self.connection.usable):
                self.connection = Connection()
            self.connection.send(headers, content, receiver)

        LOOP.call_soon_threadsafe(on_loop)

    def pieces(self, method: str, path: str, body: Json | None = None, patch: str = "") -> Iterator[bytes]:
        received: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self.send(method, path, body, patch, received.put)
        while piece := received.get():
            yield piece
        if piece is None:
            raise ConnectionError(f"{method} {path} broke off")

    def request(self, method: str, path: str, body: Json | None = None, patch: str = "merge") -> Response:
        deadline = time.monotonic() + RETRY_SECONDS
        while time.monotonic() < deadline:
            try:
                response = response_of(b"".join(self.pieces(method, path, body, patch)))
                if response.code not in (429, 503, 504):
                    return response
            except ConnectionError:
                pass
            time.sleep(1)
        raise TimeoutError(f"no response to {method} {path}")

    def events(self, path: str) -> Iterator[Json]:
        rest = b""
        for piece in self.pieces("GET", path):
            *lines, rest = (rest + piece).split(b"\n")
            yield from map(json.loads, lines)
