"""Runs scenarios side by side on one control plane."""
import uuid
from concurrent.futures import ThreadPoolExecutor

from client import Client, Json, condition, url
from control_plane.actions import Actor
from control_plane.mirror import Mirror
from control_plane.provisioner import Provisioner
from control_plane.servers import SampanServer, UpstreamServer
from kubelets import Kubelets
from machines import Machine, until
from quiet import wait_until_quiet
from scenario import Scenario, Trace, namespace_of, rounds

# Longer than the one second by which upstream batches a Job's changes and polls for a bound volume.
QUIET_SECONDS = 2
# Longer than a silent node's grace period, and than the quarantine of a deleted node's Pods.
SETTLE_TIMEOUT_SECONDS = 80
MAX_ROUNDS = 14


def perform(machine: Machine, scenarios: list[Scenario], slowness: float) -> list[Trace]:
    assert isinstance(machine, SampanServer | UpstreamServer)
    client = Client()
    machine.start(first=True)
    wait_for_controllers(machine, client)

    actors: dict[str, Actor] = {}

    def ready_age(pod: Json) -> float:
        # A ReplicaSet removes its youngest Pods first, but ages within a factor of two count as equal.
        return 60 * 2.5 ** (MAX_ROUNDS - actors[pod["metadata"]["namespace"]].observer.round)

    kubelets = Kubelets(client, ready_age)
    provisioner = Provisioner(client)
    mirror = Mirror(client)
    for namespace in map(namespace_of, range(len(scenarios))):
        actors[namespace] = Actor(namespace, client, mirror, kubelets)
    mirror.start({"Pod": kubelets.on_pod, "PersistentVolumeClaim": provisioner.on_claim,
                  "PersistentVolume": provisioner.on_volume})

    def is_due() -> bool:
        return kubelets.is_busy() or any(awaits_timer(mirror.items(namespace), kubelets) for namespace in actors)

    def settle() -> None:
        wait_until_quiet(machine, lambda: mirror.changes, is_due, QUIET_SECONDS * slowness, SETTLE_TIMEOUT_SECONDS)

    traces: list[Trace] = [{} for _ in scenarios]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(Actor.set_up, actors.values()))
        settle()
        for current in rounds(scenarios):
            def act(number: int) -> list[str]:
                return [actors[namespace_of(number)].perform(step) for step in current.steps[number]]

            outcomes = list(pool.map(act, current.steps))
            if current.shared_verb:
                machine.restart()
                wait_for_controllers(machine, client)
            settle()
            if isinstance(machine, UpstreamServer):
                # Upstream leaves these counts stale until the next change. Sampan gets no such help.
                for number, steps in current.steps.items():
                    if any(step.kind == "Node" or step.verb == "relabel" for step in steps):
                        actors[namespace_of(number)].resync()
                settle()

            for number, outcome in zip(current.steps, outcomes):
                actor = actors[namespace_of(number)]
                facts = actor.observer.observe(mirror.items(actor.namespace))
                facts.update(outcome)
                traces[number][current.reached[number]] = facts
    return traces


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

    orphans = [item for item in items if item["kind"] == "Pod" and item["spec"].get("nodeName") not in (None, *nodes)]
    if any(pod["metadata"].get("deletionGracePeriodSeconds") != 0 for pod in orphans):
        return True
    # The namespace controller waits five seconds, and reports what is left after its first pass.
    return any(item["kind"] == "Namespace" and "deletionTimestamp" in item["metadata"]
               and not item["status"].get("conditions") for item in items)
