"""Simulated kubelets: they register Nodes, renew Leases, and report Pods as running without starting anything.

The caller passes on the Pods from its watches, so it may use one for the cluster or one for each node.
"""
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone

from client import Client, Json, condition, in_background, url, url_of

HEARTBEAT_SECONDS = 15
# On a starved server, one request after the other would outlast the nodes' grace period.
HEARTBEAT_THREADS = 16
CAPACITY = {"cpu": "1000", "memory": "1000Gi", "pods": "250"}
OS_LABELS = {"kubernetes.io/os": "linux", "beta.kubernetes.io/os": "linux"}
# A Pod with this image tag runs, but never becomes ready.
BROKEN_TAG = "broken"
# Containers report that they ended this long ago, so that a Job's back-off has already passed.
FINISHED_SECONDS_AGO = 3600


def timestamp(seconds_ago: float = 0, fraction: str = "") -> str:
    return datetime.fromtimestamp(time.time() - seconds_ago, timezone.utc).strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z")


def has_ended(pod: Json) -> bool:
    return pod["status"].get("phase") in ("Succeeded", "Failed")


class Backlog:
    """One worker's Pods by namespace and UID, beginning with the one that it is syncing."""

    def __init__(self) -> None:
        self.pods: deque[tuple[str, str]] = deque()
        self.count = threading.Semaphore(0)


class Kubelets:
    def __init__(self, client: Client, ready_age: Callable[[Json], float] = lambda _: 0, workers: int = 4) -> None:
        """`ready_age` says how many seconds ago a Pod that becomes ready claims to have done so."""
        self.client = client
        self.ready_age = ready_age
        self.alive: set[str] = set()
        self.stalled: set[str] = set()
        # Running Pods whose probe fails, by UID.
        self.unready: set[str] = set()
        # Pods that keep running once they are deleted, until `stop_lingering`, by UID.
        self.lingering: set[str] = set()
        self.pods: dict[str, Json] = {}
        self.addresses = itertools.count(1)
        # One Pod always goes to the same worker, so its writes are in order.
        self.backlogs = [Backlog() for _ in range(workers)]
        for backlog in self.backlogs:
            in_background(self.work, backlog)

    def register(self, name: str, labels: dict[str, str]) -> None:
        labels = {"kubernetes.io/hostname": name, **OS_LABELS, **labels}
        status = {"capacity": CAPACITY, "allocatable": CAPACITY, "conditions": [node_condition(ready=True)]}
        lease = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": timestamp(fraction=".%f")}
        self.client.create("Lease", "kube-node-lease", {"metadata": {"name": name}, "spec": lease})
        self.client.create("Node", "", {"metadata": {"name": name, "labels": labels}, "status": status}).checked()
        self.alive.add(name)

    def report_node(self, name: str, ready: bool) -> None:
        """A node that is not ready still sends heartbeats, but neither starts nor stops Pods."""
        status = {"conditions": [node_condition(ready)]}
        self.client.request("PATCH", url("Node", name=name) + "/status", {"status": status}, "strategic-merge")
        if ready:
            self.stalled.discard(name)
        else:
            self.stalled.add(name)
        for pod in list(self.pods.values()):
            if pod["spec"]["nodeName"] == name:
                self.enqueue(pod)

    def power_off(self, name: str) -> None:
        self.alive.discard(name)

    def toggle_probe(self, pod: Json) -> None:
        self.unready ^= {pod["metadata"]["uid"]}
        self.enqueue(pod)

    def stop_lingering(self, pod: Json) -> None:
        self.lingering.discard(pod["metadata"]["uid"])
        self.enqueue(pod)

    def on_pod(self, pod: Json, deleted: bool) -> None:
        if deleted:
            self.pods.pop(pod["metadata"]["uid"], None)
        elif pod["spec"].get("nodeName"):
            self.pods[pod["metadata"]["uid"]] = pod
            self.enqueue(pod)

    def busy_namespaces(self) -> set[str]:
        """The namespaces of the Pods that are yet to be synced."""
        return {namespace for backlog in self.backlogs for namespace, _ in list(backlog.pods)}

    def enqueue(self, pod: Json) -> None:
        metadata = pod["metadata"]
        backlog = self.backlogs[hash(metadata["uid"]) % len(self.backlogs)]
        backlog.pods.append((metadata["namespace"], metadata["uid"]))
        backlog.count.release()

    def work(self, backlog: Backlog) -> None:
        while backlog.count.acquire():
            _, uid = backlog.pods[0]
            pod = self.pods.get(uid)
            if pod and pod["spec"]["nodeName"] in self.alive and pod["spec"]["nodeName"] not in self.stalled:
                self.sync(pod)
            backlog.pods.popleft()

    def sync(self, pod: Json) -> None:
        metadata = pod["metadata"]
        if "deletionTimestamp" in metadata:
            if metadata["uid"] in self.lingering:
                return
            # Only a finalizer leaves anyone the time to read the last status.
            if metadata.get("finalizers") and not has_ended(pod):
                self.end(pod, exit_code=143)
            if metadata.get("deletionGracePeriodSeconds") or not metadata.get("finalizers"):
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
                self.client.request("DELETE", url_of("Pod", pod), options)
        elif not has_ended(pod):
            is_broken = any(entry["image"].endswith(f":{BROKEN_TAG}") for entry in pod["spec"]["containers"])
            ready = not is_broken and metadata["uid"] not in self.unready
            if condition(pod, "Ready").get("status") != str(ready):
                self.run(pod, ready)

    def run(self, pod: Json, ready: bool) -> None:
        number = next(self.addresses)
        address = pod["status"].get("podIP") or f"10.{64 + (number >> 16)}.{number >> 8 & 255}.{number & 255}"
        since = timestamp(self.ready_age(pod) if ready else 0)
        status = pod_status(pod, "Running", ready, since, {"running": {"startedAt": since}})
        # The resource version keeps a stale copy of the Pod from undoing its end.
        self.write(pod, "resourceVersion", {**status, "podIP": address, "podIPs": [{"ip": address}]})

    def end(self, pod: Json, exit_code: int) -> None:
        self.write(pod, "uid", final_status(pod, exit_code))

    def end_containers(self, pod: Json, backs_off: bool = False) -> None:
        """Leaves the phase alone. Whoever fails the Pod later then starts no back-off of its Job, or an endless one."""
        status = final_status(pod, 137, -FINISHED_SECONDS_AGO if backs_off else FINISHED_SECONDS_AGO)
        self.write(pod, "uid", {"containerStatuses": status["containerStatuses"]})

    def write(self, pod: Json, precondition: str, status: Json) -> None:
        patch = {"metadata": {precondition: pod["metadata"][precondition]}, "status": status}
        response = self.client.request("PATCH", url_of("Pod", pod) + "/status", patch, "strategic-merge")
        # The watch brings the newer Pod after a conflict. A server that is starting may refuse for a moment.
        if response.code not in (200, 404, 409, 422):
            time.sleep(0.5)
            self.enqueue(pod)

    def send_heartbeats(self) -> None:
        """Returns only when the process ends."""
        def renew(name: str) -> None:
            renewal = {"spec": {"renewTime": timestamp(fraction=".%f")}}
            self.client.request("PATCH", url("Lease", "kube-node-lease", name), renewal)

        pool = ThreadPoolExecutor(HEARTBEAT_THREADS)
        while True:
            began = time.monotonic()
            try:
                renewals = pool.map(renew, list(self.alive))
            except RuntimeError:
                # The interpreter shuts pools down before it stops daemon threads.
                return
            list(renewals)
            time.sleep(max(0, began + HEARTBEAT_SECONDS - time.monotonic()))


def node_condition(ready: bool) -> Json:
    now = timestamp()
    return {"type": "Ready", "status": str(ready), "lastHeartbeatTime": now, "lastTransitionTime": now}


def final_status(pod: Json, exit_code: int, seconds_ago: int = FINISHED_SECONDS_AGO) -> Json:
    since = timestamp(seconds_ago)
    state = {"terminated": {"exitCode": exit_code, "startedAt": since, "finishedAt": since}}
    return pod_status(pod, "Failed" if exit_code else "Succeeded", False, since, state)


def pod_status(pod: Json, phase: str, ready: bool, since: str, state: Json) -> Json:
    shared = {"imageID": "", "ready": ready, "restartCount": 0, "state": state}
    containers = [{"name": entry["name"], "image": entry["image"], **shared} for entry in pod["spec"]["containers"]]
    conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": since}]
    return {"phase": phase, "conditions": conditions, "containerStatuses": containers}
