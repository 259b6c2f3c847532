"""A client of the Kubernetes API on this network namespace's port 6443. Threads may share it."""
import http.client
import json
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]

RETRY_SECONDS = 300
CONNECTION_ERRORS = (OSError, http.client.HTTPException)
GROUPS = {
    "/api/v1": "Pod Service Endpoints ConfigMap Secret ServiceAccount ReplicationController PersistentVolumeClaim "
               "PersistentVolume Namespace Node",
    "/apis/apps/v1": "Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision",
    "/apis/batch/v1": "Job CronJob",
    "/apis/coordination.k8s.io/v1": "Lease",
    "/apis/discovery.k8s.io/v1": "EndpointSlice",
    "/apis/policy/v1": "PodDisruptionBudget",
    "/apis/storage.k8s.io/v1": "StorageClass CSIDriver CSINode VolumeAttachment",
}
PREFIXES = {kind: prefix for prefix, kinds in GROUPS.items() for kind in kinds.split()}
CLUSTER_SCOPED = {"PersistentVolume", "Namespace", "Node", "StorageClass", "CSIDriver", "CSINode", "VolumeAttachment"}
PLURALS = {"Endpoints": "endpoints", "StorageClass": "storageclasses"}


def api_version(kind: str) -> str:
    return PREFIXES[kind].split("/", 2)[2]


def url(kind: str, namespace: str = "", name: str = "") -> str:
    scope = f"/namespaces/{namespace}" if namespace and kind not in CLUSTER_SCOPED else ""
    return f"{PREFIXES[kind]}{scope}/{PLURALS.get(kind, kind.lower() + 's')}/{name}".rstrip("/")


def url_of(kind: str, item: Json) -> str:
    return url(kind, item["metadata"].get("namespace", ""), item["metadata"]["name"])


def condition(item: Json, kind: str) -> Json:
    """The condition of this type in an object's status, or an empty one."""
    conditions: list[Json] = item.get("status", {}).get("conditions") or []
    return next((entry for entry in conditions if entry["type"] == kind), {})


@dataclass(frozen=True)
class Response:
    code: int
    body: Json

    def checked(self) -> Json:
        if self.code >= 300:
            raise RuntimeError(f"status {self.code}: {self.body.get('message')}")
        return self.body


class Client:
    def __init__(self, token: str = "admin") -> None:
        self.token = token
        self.tls = ssl._create_unverified_context()
        self.local = threading.local()

    def connect(self, timeout: float | None) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", 6443, context=self.tls, timeout=timeout)

    def request(self, method: str, path: str, body: Json | None = None, patch: str = "merge") -> Response:
        """Sends a request, and repeats it while the server is down or overloaded."""
        content_type = f"application/{patch}-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        deadline = time.monotonic() + RETRY_SECONDS
        while time.monotonic() < deadline:
            connection = getattr(self.local, "connection", None) or self.connect(timeout=90)
            self.local.connection = None
            try:
                connection.request(method, path, None if body is None else json.dumps(body).encode(), headers)
                response = connection.getresponse()
                text = response.read()
            except CONNECTION_ERRORS:
                connection.close()
                time.sleep(0.5)
                continue

            self.local.connection = connection
            if response.status not in (503, 504):
                return Response(response.status, json.loads(text) if text[:1] == b"{" else {"message": text.decode()})
            time.sleep(0.5)
        raise TimeoutError(f"no response to {method} {path}")

    def create(self, kind: str, namespace: str, item: Json) -> Response:
        return self.request("POST", url(kind, namespace), {"apiVersion": api_version(kind), "kind": kind, **item})

    def create_named(self, kind: str, namespace: str, name: str, item: Json) -> Response:
        """Creates a generated object. One that is invalid is a fault of its generator."""
        response = self.create(kind, namespace, {**item, "metadata": {**item.get("metadata", {}), "name": name}})
        if response.code in (400, 422):
            response.checked()
        return response

    def events(self, path: str) -> Iterator[Json]:
        connection = self.connect(timeout=None)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}"})
            yield from map(json.loads, connection.getresponse())
        finally:
            connection.close()

    def follow(self, kind: str, on_change: Callable[[Json, bool], None], selector: str = "") -> None:
        """Reports each new version of a kind's objects, and whether it is deleted. Never returns."""
        known: dict[str, Json] = {}

        def report(item: Json, deleted: bool) -> None:
            uid = item["metadata"]["uid"]
            before = known.pop(uid, None)
            if not deleted:
                known[uid] = item
            if deleted or not before or before["metadata"]["resourceVersion"] != item["metadata"]["resourceVersion"]:
                on_change(item, deleted)

        while True:
            path = f"{url(kind)}?fieldSelector={selector}"
            try:
                listing = self.request("GET", path).checked()
                for uid in known.keys() - {item["metadata"]["uid"] for item in listing["items"]}:
                    report(known[uid], deleted=True)
                for item in listing["items"]:
                    report(item, deleted=False)

                for event in self.events(f"{path}&watch=1&resourceVersion={listing['metadata']['resourceVersion']}"):
                    if event.get("type") not in ("ADDED", "MODIFIED", "DELETED"):
                        break
                    report(event["object"], deleted=event["type"] == "DELETED")
            except (*CONNECTION_ERRORS, RuntimeError, json.JSONDecodeError):
                pass
            time.sleep(0.5)


def in_background(function: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()
