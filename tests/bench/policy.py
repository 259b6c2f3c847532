"""The measurements of tests/bench/policy: policy.py IMAGE ALLOCATIONS POLICIES SECONDS."""

import ctypes
import http.client
import json
import select
import socket
import ssl
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

PODS = 20
POLICIES = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies"
CLONE_NEWNET = 0x40000000

image, allocations, count, seconds = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
api = http.client.HTTPSConnection("127.0.0.1", 6443, context=ssl._create_unverified_context())


def call(method: str, path: str, body: Any = None) -> None:
    headers = {"Authorization": "Bearer bench", "Content-Type": "application/json"}
    api.request(method, path, body and json.dumps(body), headers)
    response = api.getresponse()
    text = response.read()
    assert response.status < 300, text


def policy(number: int, port: int) -> Any:
    """Each selects one Pod, and allows one other Pod on one port in both directions."""
    peer = [{"podSelector": {"matchLabels": {"pod": f"p{(number + 1) % PODS}"}}}]
    rule = {"ports": [{"port": port}]}
    spec = {"podSelector": {"matchLabels": {"pod": f"p{number % PODS}"}}, "policyTypes": ["Ingress", "Egress"]}
    return {"metadata": {"name": f"n{number}"}, "spec": spec | {"ingress": [rule | {"from": peer}], "egress": [rule | {"to": peer}]}}


def sandbox(name: str) -> Any:
    records = (json.loads(path.read_text()) for path in allocations.glob("*.json"))
    return next(record for record in records if record["pod"] == f"default/{name}")


def socket_in(pod: Any) -> socket.socket:
    setns = ctypes.CDLL(None).setns
    with open("/proc/self/ns/net") as own, open(pod["namespace"]) as other:
        assert setns(other.fileno(), CLONE_NEWNET) == 0
        made = socket.socket()
        assert setns(own.fileno(), CLONE_NEWNET) == 0
    return made


def connects(port: int) -> bool:
    with socket_in(client) as attempt:
        attempt.setblocking(False)
        attempt.connect_ex((server["addresses"][0], port))
        return bool(select.select([], [attempt], [], 0.001)[1]) and attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0


def wait_until(port: int, is_open: bool) -> None:
    deadline = time.monotonic() + 60
    while connects(port) != is_open:
        assert time.monotonic() < deadline, f"port {port} is not {'open' if is_open else 'closed'}"


def listen(port: int) -> socket.socket:
    listener = socket_in(server)
    listener.bind(("", port))
    listener.listen(1024)
    return listener


def create_policies() -> None:
    for number in range(count):
        call("POST", POLICIES, policy(number, 5201 if number == 0 else 20000 + number))
    # The client may send to the server; the server's own policies decide.
    spec = {"podSelector": {"matchLabels": {"pod": "p1"}}, "policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}]}]}
    call("POST", POLICIES, {"metadata": {"name": "client"}, "spec": spec})
    wait_until(20000 + PODS, True)
    wait_until(9999, False)
    time.sleep(2)


def gigabits() -> float:
    enter = lambda pod: ["nsenter", f"--net={pod['namespace']}", "iperf3"]
    with subprocess.Popen(enter(server) + ["-s", "-1"], stdout=subprocess.DEVNULL):
        time.sleep(0.3)
        report = subprocess.check_output(enter(client) + ["-J", "-t", seconds, "-c", server["addresses"][0]])
    return float(json.loads(report)["end"]["sum_received"]["bits_per_second"]) / 1e9


for number in range(PODS):
    subprocess.run(["kubectl", "run", f"p{number}", f"--image={image}", f"--labels=pod=p{number}"], check=True, stdout=subprocess.DEVNULL)
subprocess.run(["kubectl", "wait", "--for=condition=Ready", "pod", "--all", "--timeout=180s"], check=True, stdout=subprocess.DEVNULL)
server, client = sandbox("p0"), sandbox("p1")
changed_ports = range(10000, 10011)
listeners = [listen(port) for port in [9999, 20000 + PODS, *changed_ports]]
without, with_policies, changes = [], [], []
for round_number in range(5):
    without.append(gigabits())
    create_policies()
    with_policies.append(gigabits())
    for port in changed_ports if round_number == 0 else []:
        assert not connects(port)
        began = time.perf_counter()
        call("PUT", f"{POLICIES}/n0", policy(0, port))
        wait_until(port, True)
        changes.append((time.perf_counter() - began) * 1000)
        time.sleep(1)
    call("DELETE", POLICIES)
    wait_until(9999, True)
    time.sleep(2)
plain, filtered = statistics.median(without), statistics.median(with_policies)
print(f"one change among {count} policies on {PODS} Pods: {statistics.median(changes):.1f} ms (slowest {max(changes):.1f})")
print(f"throughput with policies / without: {filtered:.1f} / {plain:.1f} Gbit/s, ratio {filtered / plain:.2f}")
