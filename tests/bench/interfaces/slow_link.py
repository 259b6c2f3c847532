"""A TCP relay that delays its data, because not every kernel has `netem`. Its handshakes are not delayed."""
import contextlib
import queue
import socket
import socketserver
import threading
import time
from collections.abc import Iterator


def relay(source: socket.socket, target: socket.socket, delay: float) -> None:
    """Copies one direction until it ends."""
    in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def receive() -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                in_flight.put((time.monotonic() + delay, data))
        in_flight.put((0, b""))

    threading.Thread(target=receive, daemon=True).start()
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due, data in iter(in_flight.get, (0, b"")):
            time.sleep(max(0, due - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def delayed_port(port: int, delay: float) -> Iterator[int]:
    """A new port on loopback that leads to `port`, with `delay` seconds in each direction."""
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", port)) as server:
                threading.Thread(target=relay, args=(self.request, server, delay), daemon=True).start()
                relay(server, self.request, delay)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as listener:
        listener.daemon_threads = True
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield listener.server_address[1]
        finally:
            listener.shutdown()
