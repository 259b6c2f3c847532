"""A restic REST server in memory, on ADDRESS:8000. While the file DOWN exists, it cuts each connection, also in mid-transfer."""

import http.server
import json
import os
import sys
import time

ADDRESS, DOWN = sys.argv[1:]
CHUNK_BYTES = 64 << 10
# Too slow for one of restic's usual packs of 16 MiB to fit between two drops.
BYTES_PER_SECOND = 640 << 10
files = {}


def pass_link(size):
    time.sleep(size / BYTES_PER_SECOND)
    if os.path.exists(DOWN):
        raise ConnectionResetError


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def receive(self):
        length, body = int(self.headers.get("Content-Length", 0)), bytearray()
        pass_link(0)
        while len(body) < length:
            chunk = self.rfile.read(min(CHUNK_BYTES, length - len(body)))
            if not chunk:
                raise ConnectionResetError
            pass_link(len(chunk))
            body += chunk
        return bytes(body)

    def respond(self, code, body=b""):
        self.send_response(code)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        for start in range(0, 0 if self.command == "HEAD" else len(body), CHUNK_BYTES):
            chunk = body[start : start + CHUNK_BYTES]
            pass_link(len(chunk))
            self.wfile.write(chunk)

    def serve(self):
        path, body = self.path.split("?")[0], self.receive()
        if self.command == "POST":
            files[path] = body
            return self.respond(200)
        if self.command == "DELETE":
            files.pop(path, None)
            return self.respond(200)
        if path.endswith("/"):
            names = [name[len(path) :] for name in list(files) if name.startswith(path) and name != path]
            return self.respond(200, json.dumps(names).encode())
        if path not in files:
            return self.respond(404)
        if "Range" not in self.headers:
            return self.respond(200, files[path])
        first, last = self.headers["Range"].removeprefix("bytes=").split("-")
        self.respond(206, files[path][int(first) : int(last) + 1 if last else None])

    do_GET = do_HEAD = do_POST = do_DELETE = serve


server = http.server.ThreadingHTTPServer((ADDRESS, 8000), Handler)
server.handle_error = lambda *_: None
server.serve_forever()
