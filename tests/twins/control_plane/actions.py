"""Carries out the steps of one scenario, as a client would."""
from datetime import datetime, timedelta, timezone

from client import Client, Json, Response, api_version, url, url_of
from control_plane.mirror import Mirror
from control_plane.objects import CRON_DAYS, FINALIZER, NODES, TAINT, ZONE
from control_plane.observe import POD_NAME_LABEL, RESYNC, Observer, own_facts
from kubelets import Kubelets, has_ended
from scenario import NAMESPACE, Step

REVISION = "deployment.kubernetes.io/revision"
# The finalizer or taint that holds something back until the scenario has settled.
BARRIER = "twins.test/barrier"


class Actor:
    def __init__(self, namespace: str, client: Client, mirror: Mirror, kubelets: Kubelets) -> None:
        self.namespace = namespace
        self.client = client
        self.mirror = mirror
        self.kubelets = kubelets
        self.observer = Observer(namespace)
        self.barred_node = ""

    def set_up(self) -> None:
        self.client.create("Namespace", "", {"metadata": {"name": self.namespace}}).checked()
        self.client.create("ServiceAccount", self.namespace, {"metadata": {"name": "default"}})
        # In a zone of their own, the nodes share no eviction rate limit with other scenarios.
        for node in NODES:
            self.kubelets.register(node.replace(NAMESPACE, self.namespace), {ZONE: self.namespace})

    def perform(self, step: Step) -> str:
        """Returns the outcome as a fact."""
        placed = step.placed_in(self.namespace)
        is_on_pod = step.kind == "Pod" and "index" in step.arguments
        response = self.act_on_pod(placed) if is_on_pod else self.act(placed)
        outcome = "none" if response is None else "ok" if response.code < 300 else response.code
        return f"Step/{step.verb} {step.kind}: response={outcome}"

    def act(self, step: Step) -> Response | None:
        path = url(step.kind, self.namespace, step.name) if step.kind else ""
        match step.verb:
            case "create":
                return self.client.create_named(step.kind, self.namespace, step.name, step.arguments)
            case "patch":
                return self.client.request("PATCH", path, step.arguments, "strategic-merge")
            case "scale":
                return self.client.request("PATCH", path + "/scale", {"spec": step.arguments})
            case "delete":
                if step.kind == "Node":
                    self.lose_node(step.name)
                if step.kind == "Namespace":
                    self.release(BARRIER, self.mirror.items(self.namespace))
                return self.client.request("DELETE", path, step.arguments)
            case "delete-child":
                children = self.children(step)
                return self.delete(children[-1], step.arguments) if children else None
            case "own":
                return self.add_owner(path, step.arguments)
            case "roll-back":
                return self.roll_back(path, step)
            case "make-due":
                return self.make_due(path, step.arguments["daysAgo"])
            case "taint":
                if step.arguments.get("effect") == "NoExecute":
                    self.linger(self.pods_on(step.name))
                return self.taint(path, TAINT, step.arguments.get("effect"))
            case "release":
                self.release(FINALIZER, self.mirror.items(self.namespace))
            case "report":
                self.linger(self.pods_on(step.name))
                if step.arguments["ready"]:
                    # Upstream removes the NoSchedule taint first, and would evict Pods that arrive in between.
                    self.taint(path, BARRIER, "NoSchedule")
                    self.barred_node = step.name
                self.kubelets.report_node(step.name, step.arguments["ready"])
            case "power-off":
                self.kubelets.power_off(step.name)
            case _:
                raise ValueError(f"unknown step: {step}")
        return None

    def act_on_pod(self, step: Step) -> Response | None:
        pods = [pod for pod in self.mirror.items(self.namespace, "Pod")
                if pod["metadata"]["labels"].get("app") == step.name and not has_ended(pod)]
        if not pods:
            return None
        pods.sort(key=self.rank)
        pod = pods[step.arguments["index"] % len(pods)]
        path = url_of("Pod", pod)
        is_running = pod["status"]["phase"] == "Running"
        if step.verb in ("delete-pod", "hold-pod", "evict"):
            self.linger([pod])
            if is_of(pod, "Job") and "nodeName" not in pod["spec"]:
                self.kubelets.end_containers(pod)

        match step.verb:
            case "delete-pod":
                return self.delete(pod, {"gracePeriodSeconds": step.arguments.get("gracePeriodSeconds")})
            case "hold-pod":
                self.client.request("PATCH", path, {"metadata": {"finalizers": [FINALIZER]}}, "strategic-merge")
                return self.delete(pod, {})
            case "evict":
                name = {"name": pod["metadata"]["name"]}
                eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": name}
                return self.client.request("POST", path + "/eviction", eviction)
            case "relabel":
                return self.client.request("PATCH", path, {"metadata": {"labels": {"app": "stray"}}})
            case "end" if is_running:
                self.kubelets.end(pod, step.arguments["exitCode"])
            case "toggle-probe" if is_running:
                self.kubelets.toggle_probe(pod)
        return None

    def pods_on(self, node: str) -> list[Json]:
        return [pod for pod in self.mirror.items(self.namespace, "Pod")
                if pod["spec"].get("nodeName") == node and not has_ended(pod)]

    def lose_node(self, node: str) -> None:
        """The node's Pods are deleted in any order, so no controller may replace the first before the last is lost."""
        self.kubelets.power_off(node)
        pods = self.pods_on(node)
        barrier = {"metadata": {"finalizers": [BARRIER]}}
        for pod in pods:
            # A Pod that its StatefulSet has released still holds the name of its replacement.
            if POD_NAME_LABEL in pod["metadata"]["labels"]:
                self.client.request("PATCH", url_of("Pod", pod), barrier, "strategic-merge")
            elif is_of(pod, "Job"):
                siblings = [other for other in pods if owners(other) == owners(pod)]
                self.kubelets.end_containers(pod, backs_off=len(siblings) > 1)

    def linger(self, pods: list[Json]) -> None:
        """A Pod takes time to stop. If it did not, chance would decide which controllers see it terminating."""
        self.kubelets.lingering.update(pod["metadata"]["uid"] for pod in pods)

    def proceed(self) -> int:
        """Lets go the next of what was held back to avoid a race. Returns the number of those objects."""
        if self.barred_node:
            self.taint(url("Node", name=self.barred_node), BARRIER, None)
            self.barred_node = ""
            return 1

        pods = [pod for pod in self.mirror.items(self.namespace, "Pod")
                if pod["metadata"]["uid"] in self.kubelets.lingering]
        terminating = sorted((pod for pod in pods if "deletionTimestamp" in pod["metadata"]), key=self.rank)
        # A Job may replace one Pod before it counts the next.
        later = [pod for pod in terminating if is_of(pod, "Job")][1:]
        for pod in pods:
            if pod not in later:
                self.kubelets.stop_lingering(pod)
        held = [item for item in self.mirror.items(self.namespace)
                if item["kind"] == "Pod" or "deletionTimestamp" in item["metadata"]]
        return len(terminating) + self.release(BARRIER, held)

    def rank(self, item: Json) -> tuple[str, list[str]]:
        """An order in which both sides pick the same object, or interchangeable ones."""
        return self.observer.subject(item), sorted(self.observer.anonymous("\n".join(own_facts(item))).splitlines())

    def delete(self, item: Json, options: Json) -> Response:
        return self.client.request("DELETE", url_of(item["kind"], item), options)

    def children(self, step: Step) -> list[Json]:
        """The ReplicaSets, ControllerRevisions or Jobs of a workload, oldest first."""
        children = [
            item for item in self.mirror.items(self.namespace)
            if item["kind"] in ("ReplicaSet", "ControllerRevision", "Job")
            and any(owner["name"] == step.name and owner.get("controller")
                    for owner in item["metadata"].get("ownerReferences", []))
        ]
        return sorted(children, key=lambda item: (revision(item), item["metadata"]["name"]))

    def add_owner(self, path: str, reference: Json) -> Response:
        owner = self.client.request("GET", url(reference["kind"], self.namespace, reference["name"]))
        if owner.code != 200:
            return owner
        reference = {**reference, "apiVersion": api_version(reference["kind"]), "uid": owner.body["metadata"]["uid"]}
        if not reference.get("blockOwnerDeletion"):
            # Unless something blocks it, a foreground deletion may end before it has reached the other dependents.
            metadata = {"ownerReferences": [{**reference, "blockOwnerDeletion": True}], "finalizers": [BARRIER]}
            self.client.create_named("ConfigMap", self.namespace, f"blocks-{reference['name']}", {"metadata": metadata})
        return self.client.request("PATCH", path, {"metadata": {"ownerReferences": [reference]}}, "strategic-merge")

    def roll_back(self, path: str, step: Step) -> Response | None:
        """Does what `kubectl rollout undo` does."""
        children = self.children(step)
        if len(children) < 2:
            return None
        if step.kind != "Deployment":
            return self.client.request("PATCH", path, children[-2]["data"], "strategic-merge")

        template = children[-2]["spec"]["template"]
        labels = {key: value for key, value in template["metadata"]["labels"].items() if key != "pod-template-hash"}
        template = {"$patch": "replace", "metadata": {"labels": labels}, "spec": template["spec"]}
        return self.client.request("PATCH", path, {"spec": {"template": template}}, "strategic-merge")

    def make_due(self, path: str, days_ago: int) -> Response:
        """Moves a CronJob's last run back, so that it has missed one at a time on which both sides agree."""
        last_run = datetime.now(timezone.utc).replace(day=1) - timedelta(days=CRON_DAYS + days_ago)
        status = {"lastScheduleTime": last_run.strftime("%Y-%m-%dT00:00:00Z")}
        return self.client.request("PATCH", path + "/status", {"status": status})

    def taint(self, path: str, key: str, effect: str | None) -> Response:
        """Replaces the taint with this key, or removes it."""
        while True:
            node = self.client.request("GET", path).checked()
            taints = [entry for entry in node["spec"].get("taints", []) if entry["key"] != key]
            node["spec"]["taints"] = [*taints, {"key": key, "effect": effect}] if effect else taints
            response = self.client.request("PUT", path, node)
            if response.code != 409:
                return response

    def resync(self, kinds: set[str]) -> int:
        """Makes the controllers of these kinds count again. Returns the number of objects."""
        patch = {"metadata": {"annotations": {RESYNC: str(self.observer.round)}}}
        items = [item for item in self.mirror.items(self.namespace) if item["kind"] in kinds]
        for item in items:
            self.client.request("PATCH", url_of(item["kind"], item), patch)
        return len(items)

    def release(self, finalizer: str, candidates: list[Json]) -> int:
        """Removes a finalizer. Returns the number of objects that had it."""
        patch = {"metadata": {"$deleteFromPrimitiveList/finalizers": [finalizer]}}
        items = [item for item in candidates if finalizer in item["metadata"].get("finalizers", [])]
        for item in items:
            self.client.request("PATCH", url_of(item["kind"], item), patch, "strategic-merge")
        return len(items)


def owners(pod: Json) -> list[Json]:
    references: list[Json] = pod["metadata"].get("ownerReferences", [])
    return references


def is_of(pod: Json, kind: str) -> bool:
    return any(owner["kind"] == kind for owner in owners(pod))


def revision(item: Json) -> int:
    return int(item.get("revision") or item["metadata"].get("annotations", {}).get(REVISION, 0))
