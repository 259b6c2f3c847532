"""The machine's LAN: a web server, two resolvers, and a client of its published ports."""
import contextlib
import os
import socket
from collections.abc import Iterator

from client import in_background
from machines import GATEWAY, Machine, sh

# The machine's own resolver is the gateway. Each says that it is itself the host `nas.lan`.
OTHER_RESOLVER = "10.97.1.253"
NAS_QUESTION = b"\3nas\3lan\0"
IP_FREEBIND = 15
TIMEOUT_SECONDS = 3


@contextlib.contextmanager
def on_lan(machine: Machine) -> Iterator[None]:
    """The sockets that this thread creates meanwhile belong to the LAN."""
    with open("/proc/thread-self/ns/net") as own:
        os.setns(machine.lan, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(own, os.CLONE_NEWNET)


def serve(machine: Machine) -> None:
    """Starts the servers, which outlast the machine's boots."""
    with on_lan(machine):
        in_background(serve_pages, socket.create_server(("", 8080), backlog=256))
        for address in GATEWAY, OTHER_RESOLVER:
            resolver = socket.socket(type=socket.SOCK_DGRAM)
            resolver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            resolver.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
            resolver.bind((address, 53))
            in_background(resolve, resolver, address)


def plug_in(machine: Machine) -> None:
    with on_lan(machine):
        sh(f"ip addr add {OTHER_RESOLVER}/24 dev port")


def serve_pages(listener: socket.socket) -> None:
    while True:
        connection, (client, _) = listener.accept()
        with connection, contextlib.suppress(OSError):
            connection.settimeout(TIMEOUT_SECONDS)
            connection.recv(4096)
            connection.sendall(f"HTTP/1.0 200 OK\r\n\r\nLAN for {client}\n".encode())


def resolve(resolver: socket.socket, address: str) -> None:
    while True:
        query, sender = resolver.recvfrom(4096)
        question = query[12:query.index(b"\0", 12) + 5]
        is_known = question.lower().startswith(NAS_QUESTION)
        has_record = is_known and question.endswith(b"\0\1\0\1")
        header = query[:2] + bytes([0x81, 0x80 if is_known else 0x83, 0, 1, 0, has_record, 0, 0, 0, 0])
        record = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(address) if has_record else b""
        resolver.sendto(header + question + record, sender)


def fetch(address: str, port: int, path: str) -> str:
    """The page at an address, as this thread's network has it."""
    try:
        with socket.create_connection((address, port), TIMEOUT_SECONDS) as connection:
            connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            response = connection.makefile().read()
    except OSError:
        return "nothing"
    return (response.split() or ["nothing"])[-1]
