"""Serves a directory on port 8001 as a busy machine does, behind two name servers of which the first is silent.

Below /busy/, each round of requests gets no response, then 503, and then the file.
"""

import http.server
import itertools
import os
import socket
import sys
import threading

MOODS = itertools.cycle(["silent", "unavailable", "well"])


class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        mood = next(MOODS) if self.path.startswith("/busy/") else "well"
        self.path = self.path.removeprefix("/busy")
        if mood == "unavailable":
            self.send_error(503)
        elif mood == "well":
            super().do_GET()

    def do_HEAD(self):
        if self.path.startswith("/busy/"):
            self.send_error(503)
        else:
            super().do_HEAD()

    def log_message(self, *_):
        pass


def name_server(address):
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((address, 53))
    return server


def resolve_to_loopback(server):
    while True:
        query, client = server.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        is_ipv4 = question[-4:-2] == b"\0\1"
        header = query[:2] + b"\x81\x80\0\1\0" + bytes([is_ipv4]) + b"\0\0\0\0"
        answer = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4\x7f\0\0\1" if is_ipv4 else b""
        server.sendto(header + question + answer, client)


os.chdir(sys.argv[1])
web = http.server.HTTPServer(("127.0.0.1", 8001), Handler)
silent = name_server("127.0.0.2")
threading.Thread(target=resolve_to_loopback, args=[name_server("127.0.0.3")], daemon=True).start()
web.serve_forever()
