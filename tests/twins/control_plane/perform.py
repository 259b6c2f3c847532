"""Runs scenarios side by side on one control plane."""
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from client import Client, Json, condition, in_background, url
from control_plane.actions import Actor
from control_plane.mirror import Mirror
from control_plane.provisioner import Provisioner
from control_plane.servers import SampanServer, UpstreamServer
from kubelets import Kubelets, has_ended, timestamp
from machines import Machine, until
from quiet import UNSETTLED, Settling
from scenario import Facts, Round, Scenario, Step, Trace, namespace_of, rounds

# Longer than the one second by which upstream batches a Job's changes and polls for a bound volume.
QUIET_SECONDS = 2
# Longer than a silent node's grace period, and than the quarantine of a deleted node's Pods.
SETTLE_TIMEOUT_SECONDS = 80
# Controllers wait before they replace a Pod that has ended this young.
YOUNG_POD_SECONDS = 10
POLL_SECONDS = 0.25
MAX_ROUNDS = 14


def needs_heartbeats(scenario: Scenario) -> bool:
    """Other scenarios run without any, because heartbeats would be most of a large batch's requests."""
    return any(step.verb == "power-off" for step in scenario)


def perform(machine: Machine, scenarios: list[Scenario], slowness: float) -> list[Trace]:
    assert isinstance(machine, SampanServer | UpstreamServer)
    has_heartbeats = any(map(needs_heartbeats, scenarios))
    machine.set_grace_period("50s" if has_heartbeats else "24h")
    machine.start(first=True)
    cluster = Cluster(machine, len(scenarios), slowness, has_heartbeats)

    traces: list[Trace] = [{} for _ in scenarios]
    for current in rounds(scenarios):
        for number, facts in cluster.play(current).items():
            traces[number][current.reached[number]] = facts
    return traces


class Cluster:
    """A control plane with what is simulated around it, and an actor for each scenario."""

    def __init__(self, machine: SampanServer | UpstreamServer, count: int, slowness: float,
                 has_heartbeats: bool) -> None:
        self.machine = machine
        self.client = Client()
        wait_for_controllers(machine, self.client)
        self.kubelets = Kubelets(self.client, self.ready_age)
        if has_heartbeats:
            in_background(self.kubelets.send_heartbeats)
        self.mirror = Mirror(self.client)
        self.actors = {namespace: Actor(namespace, self.client, self.mirror, self.kubelets)
                       for namespace in map(namespace_of, range(count))}
        self.pool = ThreadPoolExecutor(4)
        self.settling = Settling(machine, self.mirror.change_counts, self.due, POLL_SECONDS, QUIET_SECONDS * slowness,
                                 SETTLE_TIMEOUT_SECONDS)

        provisioner = Provisioner(self.client)
        self.mirror.start({"Pod": self.kubelets.on_pod, "PersistentVolumeClaim": provisioner.on_claim,
                           "PersistentVolume": provisioner.on_volume})
        list(self.pool.map(Actor.set_up, self.actors.values()))
        self.settling.wait()

    def ready_age(self, pod: Json) -> float:
        """A ReplicaSet removes its youngest Pods first, but ages within a factor of two count as equal."""
        return 60 * 2.5 ** (MAX_ROUNDS - self.actors[pod["metadata"]["namespace"]].observer.round)

    def due(self) -> set[str]:
        waiting = {namespace for namespace in self.actors if awaits_timer(self.mirror.items(namespace), self.kubelets)}
        return waiting | self.kubelets.busy_namespaces()

    def play(self, current: Round) -> dict[int, Facts]:
        actors = {number: self.actors[namespace_of(number)] for number in current.steps}
        outcomes = list(self.pool.map(lambda number: list(map(actors[number].perform, current.steps[number])), actors))
        if current.shared_verb:
            self.machine.restart()
            wait_for_controllers(self.machine, self.client)
        self.settling.wait()

        while sum(actor.proceed() for actor in actors.values()):
            self.settling.wait()
        is_upstream = isinstance(self.machine, UpstreamServer)
        if sum(actor.resync(stale_kinds(current.steps[number], is_upstream)) for number, actor in actors.items()):
            self.settling.wait()

        observed = {}
        for (number, actor), outcome in zip(actors.items(), outcomes):
            unsettled = [UNSETTLED] if actor.namespace in self.settling.stuck else []
            observed[number] = actor.observer.observe(self.mirror.items(actor.namespace)) + Counter(outcome + unsettled)
        return observed


def stale_kinds(steps: list[Step], is_upstream: bool) -> set[str]:
    """The kinds that these steps may leave stale until the next change."""
    # On neither side does a budget watch the owners of its Pods.
    kinds = {"PodDisruptionBudget" for step in steps if step.verb == "scale"}
    if is_upstream and any(step.kind == "Node" or step.verb in ("relabel", "release") for step in steps):
        # A StatefulSet waits with a growing back-off for the name of a Pod that is not its own.
        kinds |= {"DaemonSet", "PodDisruptionBudget", "StatefulSet"}
    # Upstream misses the end of a Pod that was not ready.
    if is_upstream and any(step.verb == "end" for step in steps):
        kinds.add("Service")
    return kinds


def wait_for_controllers(machine: Machine, client: Client) -> None:
    """Waits for work from the garbage collector, which is the last controller to start, and from the scheduler."""
    until(lambda: machine.api("GET", url("ServiceAccount", "default", "default")))
    name = f"canary-{uuid.uuid4()}"
    path = url("Pod", "default", name)
    spec = {"containers": [{"name": "app", "image": "none"}], "nodeSelector": {"no": "node"}}
    until(lambda: client.create("Pod", "default", {"metadata": {"name": name}, "spec": spec}).code in (201, 409))
    until(lambda: condition(client.request("GET", path).body, "PodScheduled"), pause=0.5)

    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "absent", "uid": str(uuid.uuid4())}
    client.request("PATCH", path, {"metadata": {"ownerReferences": [owner]}}).checked()
    until(lambda: client.request("GET", path).code == 404, pause=0.5)


def awaits_timer(items: list[Json], kubelets: Kubelets) -> bool:
    """Whether a controller is known to act on a scenario later, without any further change."""
    nodes = {item["metadata"]["name"]: item for item in items if item["kind"] == "Node"}
    for name, node in nodes.items():
        ready = condition(node, "Ready")["status"]
        is_tainted = any(taint["effect"] == "NoExecute" and taint["key"].startswith("node.kubernetes.io/")
                         for taint in node["spec"].get("taints", []))
        if (name not in kubelets.alive and ready != "Unknown") or is_tainted == (ready == "True"):
            return True

    pods = [item for item in items if item["kind"] == "Pod"]
    if any(has_ended(pod) and pod["metadata"]["creationTimestamp"] > timestamp(YOUNG_POD_SECONDS) for pod in pods):
        return True

    # Upstream looks every 20 seconds for terminating Pods that were never scheduled.
    if any("deletionTimestamp" in pod["metadata"] and "nodeName" not in pod["spec"] and not has_ended(pod)
           for pod in pods):
        return True

    orphans = [pod for pod in pods if pod["spec"].get("nodeName") not in (None, *nodes)]
    if any(pod["metadata"].get("deletionGracePeriodSeconds") != 0 for pod in orphans):
        return True
    # The namespace controller waits five seconds, and reports what is left after its first pass.
    return any(item["kind"] == "Namespace" and "deletionTimestamp" in item["metadata"]
               and not item["status"].get("conditions") for item in items)
