"""Loads the API server for tests/bench/control-plane/heavy, and prints its private memory after each step.

    heavy.py CA PID,PID... CRD-DIRECTORY [STEP...]
"""

import base64
import gzip
import http.client
import json
import os
import ssl
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CA, PIDS, CRD_DIRECTORY, *STEP_NAMES = sys.argv[1:]
CRDS = [crd for path in sorted(Path(CRD_DIRECTORY).glob("*.json.gz")) for crd in json.loads(gzip.decompress(path.read_bytes()))]
TLS = ssl.create_default_context(cafile=CA)
NAMESPACE = "/api/v1/namespaces/default"
JSON = "application/json"
SETTLE_SECONDS = 10


def request(method: str, path: str, body: object = None, accept: str = JSON, expected: tuple[int, ...] = (200, 201)) -> bytes:
    content_type = "application/apply-patch+yaml" if method == "PATCH" else JSON
    headers = {"Authorization": "Bearer bench", "Content-Type": content_type, "Accept": accept}
    connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=TLS, timeout=200)
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    data = response.read()
    if response.status not in expected:
        raise RuntimeError(f"{method} {path}: {response.status} {data[:300]!r}")
    return data


def apply_crds() -> None:
    for crd in CRDS:
        request("PATCH", f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{crd['metadata']['name']}?fieldManager=flux", crd)


def create_secrets() -> None:
    """Helm stores a gzip archive in base64, which the API encodes again."""
    for number in range(200):
        release = base64.b64encode(base64.b64encode(os.urandom(225 * 1024))).decode()
        metadata = {"name": f"sh.helm.release.v1.app{number // 5}.v{number % 5 + 1}", "labels": {"owner": "helm"}}
        request("POST", f"{NAMESPACE}/secrets", {"type": "helm.sh/release.v1", "metadata": metadata, "data": {"release": release}})


def create_pods() -> None:
    request("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}}, expected=(201, 409))
    env = [{"name": f"SETTING_{key}", "value": "x"} for key in range(10)]
    for number in range(1000):
        container = {"name": "app", "image": f"example.test/app{number // 5}:1", "env": env}
        request("POST", f"{NAMESPACE}/pods", {"metadata": {"name": f"app-{number}"}, "spec": {"containers": [container]}})


def fetch_openapi() -> None:
    for document in json.loads(request("GET", "/openapi/v3"))["paths"].values():
        request("GET", document["serverRelativeURL"])
    request("GET", "/openapi/v2")
    protobuf = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf"
    with ThreadPoolExecutor(4) as clients:
        list(clients.map(lambda _: request("GET", "/openapi/v2", accept=protobuf), range(4)))


def list_releases() -> None:
    for accept in (JSON, "application/vnd.kubernetes.protobuf"):
        started = time.monotonic()
        request("GET", f"{NAMESPACE}/secrets?labelSelector=owner%3Dhelm", accept=accept)
        print(f"  all releases as {accept}: {time.monotonic() - started:.2f} s")


def write_each_kind() -> None:
    """A dry run with an empty spec. Most schemas refuse it, but only after they have been compiled."""
    milliseconds = []
    for spec in (crd["spec"] for crd in CRDS):
        api_version = next(f"{spec['group']}/{version['name']}" for version in spec["versions"] if version["storage"])
        scope = "/namespaces/default" if spec["scope"] == "Namespaced" else ""
        body = {"apiVersion": api_version, "kind": spec["names"]["kind"], "metadata": {"name": "first"}, "spec": {}}
        started = time.monotonic()
        request("POST", f"/apis/{api_version}{scope}/{spec['names']['plural']}?dryRun=All", body, expected=(201, 422))
        milliseconds.append(1000 * (time.monotonic() - started))
    print(f"  first write of {len(CRDS)} kinds: median {statistics.median(milliseconds):.0f} ms, max {max(milliseconds):.0f} ms")


STEPS: dict[str, Callable[[], None]] = {
    "start": lambda: None,
    "crds": apply_crds,
    "secrets": create_secrets,
    "pods": create_pods,
    "openapi": fetch_openapi,
    "helm-list": list_releases,
    "first-writes": write_each_kind,
}


def private_mib() -> float:
    lines = (line for pid in PIDS.split(",") for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def measure(name: str) -> None:
    peak = private_mib()
    with ThreadPoolExecutor(1) as worker:
        step = worker.submit(STEPS[name])
        settled = worker.submit(time.sleep, SETTLE_SECONDS)
        while not settled.done():
            peak = max(peak, private_mib())
            time.sleep(0.02)
        step.result()
    print(f"{name}: {private_mib():.0f} MiB, peak {peak:.0f}", flush=True)


if not CRDS:
    sys.exit(f"no CRDs in {CRD_DIRECTORY}/*.json.gz")
for step_name in ["start", *STEP_NAMES]:
    measure(step_name)
