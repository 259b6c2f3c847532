"""The load of `density`: simulated nodes, and apps of 10 Pods with a Service each."""
import itertools
import time

from client import Json, condition, in_background, url
from http2 import Http2Client
from kubelets import Kubelets, timestamp
from machines import until

REPLICAS = 10
RENEWAL_SECONDS = 10
JOIN_PAUSE_SECONDS = 0.01


def template(app: str, version: int) -> Json:
    resources = {"requests": {"cpu": "10m", "memory": "16Mi"}}
    container = {"name": "web", "image": f"sampan.test/web:{version}", "resources": resources}
    return {"metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}}


class Load:
    def __init__(self) -> None:
        self.client = Http2Client()
        self.nodes: dict[str, Http2Client] = {}
        self.schedulable: set[str] = set()
        # The image's version of each app, which is also its Deployment's generation.
        self.versions: dict[str, int] = {}
        self.unfinished: set[str] = set()
        self.not_ready: set[str] = set()
        self.evicted: set[str] = set()
        self.client.request("GET", url("Namespace", name="default"))
        until(lambda: self.client.request("GET", url("ServiceAccount", "default", "default")).code == 200, 0.3)
        in_background(self.client.follow, "Node", self.on_node)
        in_background(self.client.follow, "Deployment", self.on_deployment)

    def join(self, count: int) -> None:
        """Returns when Pods can be placed on all nodes."""
        in_background(self.renew_leases, count)
        for number in range(count):
            in_background(self.run_node, number)
            time.sleep(JOIN_PAUSE_SECONDS)
        until(lambda: len(self.schedulable) >= count)

    def run_node(self, number: int) -> None:
        name, client = f"node-{number}", Http2Client()
        kubelet = Kubelets(client, workers=1)
        kubelet.addresses = itertools.count(number * 256 + 2)
        kubelet.register(name, {})
        self.nodes[name] = client

        def on_pod(pod: Json, deleted: bool) -> None:
            if deleted or "deletionTimestamp" in pod["metadata"]:
                self.check_removal(pod)
            kubelet.on_pod(pod, deleted)

        client.follow("Pod", on_pod, f"spec.nodeName%3D{name}")

    def renew_leases(self, count: int) -> None:
        """Spreads the renewals evenly. None waits for another's answer, and one that fails is left to the next."""
        began = time.monotonic()
        for turn in itertools.count():
            time.sleep(max(0, began + turn * RENEWAL_SECONDS / count - time.monotonic()))
            name = f"node-{turn % count}"
            if client := self.nodes.get(name):
                renewal = {"spec": {"renewTime": timestamp(fraction=".%f")}}
                client.send("PATCH", url("Lease", "kube-node-lease", name), renewal, "merge", lambda _: None)

    def start(self, count: int) -> None:
        for number in range(count):
            app = f"app-{number}"
            self.versions[app] = 1
            self.unfinished.add(app)
            service = {"selector": {"app": app}, "ports": [{"port": 80}]}
            deployment = {"replicas": REPLICAS, "selector": {"matchLabels": {"app": app}}, "template": template(app, 1)}
            for kind, spec in ("Service", service), ("Deployment", deployment):
                self.client.create(kind, "default", {"metadata": {"name": app}, "spec": spec}).checked()
        until(lambda: not self.unfinished)

    def roll_out(self, count: int) -> None:
        for app in list(self.versions)[:count]:
            self.versions[app] += 1
            self.unfinished.add(app)
            patch = {"spec": {"template": template(app, self.versions[app])}}
            path = url("Deployment", "default", app)
            # A server that is starting may refuse for a moment.
            until(lambda: self.client.request("PATCH", path, patch, "strategic-merge").code == 200, 0.5)
        until(lambda: not self.unfinished)

    def on_node(self, node: Json, deleted: bool) -> None:
        name = node["metadata"]["name"]
        if deleted or condition(node, "Ready").get("status") != "True":
            self.not_ready.add(name)
        elif node["spec"].get("podCIDR") and not node["spec"].get("taints"):
            self.schedulable.add(name)

    def on_deployment(self, deployment: Json, _: bool) -> None:
        app, status = deployment["metadata"]["name"], deployment.get("status", {})
        counts = {status.get(field) for field in ("replicas", "updatedReplicas", "availableReplicas")}
        if status.get("observedGeneration") == self.versions.get(app) and counts == {REPLICAS}:
            self.unfinished.discard(app)

    def check_removal(self, pod: Json) -> None:
        """Only a rollout may remove a Pod, and only one of an older version."""
        version = self.versions.get(pod["metadata"].get("labels", {}).get("app"))
        if condition(pod, "DisruptionTarget") or pod["spec"]["containers"][0]["image"].endswith(f":{version}"):
            self.evicted.add(pod["metadata"]["name"])

    def faults(self) -> list[str]:
        found = {"nodes turned NotReady": self.not_ready, "Pods were evicted": self.evicted}
        return [f"{len(names)} {what}, such as {min(names)}" for what, names in found.items() if names]
