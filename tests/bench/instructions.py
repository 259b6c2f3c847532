"""The measurements of tests/bench/instructions: instructions.py PID PROFILE CLIENTS."""

import http.client
import json
import os
import re
import signal
import ssl
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

WARM_UP, COUNT = 32, 256
CORE = "/api/v1/namespaces/default"
LABELS = {"app.kubernetes.io/name": "web", "app.kubernetes.io/instance": "home"}

# The entry points of each phase; none calls another. What the compiler has inlined counts as "other".
PHASES = {
    "parse": r"http::decode::decode_(object|patch)|registry::codec::parse",
    "schema walks": r"decode::Decoder>?::value|Schema>?::forget_empty",
    "defaults": r"sampan_api::defaults::apply",
    "managed fields": r"managed::(update|apply_with_outcome)",
    "admission": r"Admission>::(mutate|validate|confirm)(_later)?",
    "validation": r"Strategy>::(validate|validate_update|warnings)|metadata::checked_(new|update)",
    "encode": r"StorageCodec>?::seal",
    "store": r"Writer>?::write",
    "watch cache": r"Cache as .*Sink>::committed",
}

# Method, path and body.
Request = tuple[str, str, Any]

pid, profile, clients = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
tls = ssl._create_unverified_context()
connections = [http.client.HTTPSConnection("127.0.0.1", 6443, context=tls, timeout=60) for _ in range(clients)]


def pod_spec(tag: int) -> Any:
    container = {
        "name": "web",
        "image": f"example.com/web:{tag}",
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": "TZ", "value": "UTC"}, {"name": "LOG_LEVEL", "value": "info"}],
        "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
        "readinessProbe": {"httpGet": {"path": "/ready", "port": "http"}},
        "volumeMounts": [{"name": "config", "mountPath": "/etc/web"}],
    }
    return {"containers": [container], "volumes": [{"name": "config", "configMap": {"name": "web"}}]}


def create_config_map(number: int) -> Request:
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"c{number}"}, "data": {"data": "x" * 1024}}
    return "POST", f"{CORE}/configmaps", body


def create_pod(number: int) -> Request:
    metadata = {"generateName": "web-", "labels": LABELS}
    return "POST", f"{CORE}/pods", {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec(number)}


def apply_deployment(number: int) -> Request:
    """Changes the image of a Deployment that the warm-up has created. The body is JSON, as kubectl and client-go send it."""
    name = f"d{number % WARM_UP}"
    spec = {"selector": {"matchLabels": LABELS}, "template": {"metadata": {"labels": LABELS}, "spec": pod_spec(number)}}
    body = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name, "labels": LABELS}, "spec": spec}
    return "PATCH", f"/apis/apps/v1/namespaces/default/deployments/{name}?fieldManager=bench", body


def send(connection: http.client.HTTPSConnection, request: Request) -> None:
    method, path, body = request
    media = "application/apply-patch+yaml" if method == "PATCH" else "application/json"
    headers = {"Authorization": "Bearer bench", "Content-Type": media, "Accept": "application/json", "User-Agent": "bench"}
    connection.request(method, path, body and json.dumps(body, separators=(",", ":")).encode(), headers)


def receive(connection: http.client.HTTPSConnection) -> None:
    response = connection.getresponse()
    text = response.read()
    assert response.status < 300, text


def wait_until_ready() -> None:
    for _ in range(600):
        os.kill(pid, 0)
        try:
            for connection in connections:
                send(connection, ("GET", "/readyz", None))
                receive(connection)
            return
        except (OSError, AssertionError):
            connection.close()
            time.sleep(0.2)
    sys.exit("the server did not become ready")


def run(operation: Callable[[int], Request], numbers: range) -> None:
    """The server is paused while the clients send, so that their speed does not decide how many writes share a commit."""
    for start in range(0, len(numbers), clients):
        batch = list(zip(connections, numbers[start:]))
        os.kill(pid, signal.SIGSTOP)
        for connection, number in batch:
            send(connection, operation(number))
        os.kill(pid, signal.SIGCONT)
        for connection, _ in batch:
            receive(connection)


def callgrind(*command: str) -> None:
    subprocess.run(["vgdb", f"--pid={pid}", *command], check=True, capture_output=True, timeout=60)


@cache
def phase_of(function: str) -> str | None:
    return next((phase for phase, entry in PHASES.items() if re.search(f"({entry})$", function)), None)


def read_profile(path: Path) -> tuple[Counter[str], Counter[str]]:
    """Instructions and allocations by phase, and as "total"."""
    instructions: Counter[str] = Counter()
    allocations: Counter[str] = Counter()
    names: dict[str, str] = {}
    callee = ""
    lines = iter(path.read_text().splitlines())
    for line in lines:
        if line.startswith("totals:"):
            instructions["total"] = int(line.split()[1])
        elif named := re.match(r"c?fn=\((\d+)\) ?(.*)", line):
            callee = names.setdefault(named[1], named[2])
        elif calls := re.match(r"calls=(\d+)", line):
            cost = int(next(lines).split()[-1])
            # The name of mi_malloc is followed by those of its callers, and that of a recursive call by its depth.
            function, *callers = callee.split("'")
            if function == "mi_malloc":
                allocations["total"] += int(calls[1])
                allocations[next(filter(None, map(phase_of, callers)), "other")] += int(calls[1])
            elif not callers and (phase := phase_of(function)):
                instructions[phase] += cost
    instructions["other"] = instructions["total"] - sum(instructions[phase] for phase in PHASES)
    return instructions, allocations


def report(title: str, path: Path) -> None:
    instructions, allocations = read_profile(path)
    has_symbols = allocations["total"] > 0
    for phase in ["total", *PHASES, "other"] if has_symbols else ["total"]:
        label = title if phase == "total" else f"  {phase}"
        allocated = f" {allocations[phase] // COUNT:6,} allocations" if has_symbols else ""
        print(f"{label:20} {instructions[phase] // COUNT:10,} instructions{allocated}")


wait_until_ready()
account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}
run(lambda _: ("PATCH", f"{CORE}/serviceaccounts/default?fieldManager=bench", account), range(1))
callgrind("instrumentation", "on")
operations = {"create a ConfigMap": create_config_map, "create a Pod": create_pod, "apply a Deployment": apply_deployment}
for dump, (title, operation) in enumerate(operations.items(), 1):
    run(operation, range(WARM_UP))
    callgrind("zero")
    run(operation, range(WARM_UP, WARM_UP + COUNT))
    callgrind("dump")
    report(title, Path(f"{profile}.{dump}"))
