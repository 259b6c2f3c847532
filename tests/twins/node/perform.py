"""Runs scenarios side by side on one node."""
import re
from collections import Counter, defaultdict

from client import Client, Json, url
from machines import PAUSE, WEB, Machine, until
from node import observe
from node.actions import home_of, perform_step, set_up
from node.systems import SYNC_SECONDS, SampanNode, UpstreamNode
from quiet import UNSETTLED, Settling, read
from scenario import NAMESPACE, Facts, Scenario, Trace, namespace_of, rounds

# Longer than upstream's refresh of mounted files with its jitter.
QUIET_SECONDS = SYNC_SECONDS * 1.5
# Longer than two failures of a probe, a grace period and the back-off of a container's fourth restart.
SETTLE_TIMEOUT_SECONDS = 180
POLL_SECONDS = 4
POD_ADDRESS = re.compile(r"10\.42\.\d+\.\d+")


def perform(machine: Machine, scenarios: list[Scenario], slowness: float) -> list[Trace]:
    assert isinstance(machine, SampanNode | UpstreamNode)
    machine.start(first=True)
    until(machine.ready, pause=0.5)
    until(lambda: has_images(machine.api("GET", url("Node", name="n1"))), pause=0.5)
    node = Node(machine)
    settling = Settling(machine, node.poll, node.unsettled, POLL_SECONDS, QUIET_SECONDS * slowness,
                        SETTLE_TIMEOUT_SECONDS)
    for number in range(len(scenarios)):
        set_up(machine, node.client, namespace_of(number))

    traces: list[Trace] = [{} for _ in scenarios]
    for current in rounds(scenarios):
        outcomes = {number: [perform_step(machine, node.client, namespace_of(number), step) for step in steps]
                    for number, steps in current.steps.items()}
        if current.shared_verb:
            node.interrupt(current.shared_verb)
        settling.wait()

        for number, outcome in outcomes.items():
            namespace = namespace_of(number)
            unsettled = [UNSETTLED] if namespace in settling.stuck else []
            traces[number][current.reached[number]] = node.facts(namespace) + Counter(outcome + unsettled)
    return traces


def has_images(node: Json) -> bool:
    return {WEB, PAUSE} <= {name for image in node["status"]["images"] for name in image["names"]}


class Node:
    """The machine, and its Pods and processes at the last poll."""

    def __init__(self, machine: SampanNode | UpstreamNode) -> None:
        self.machine = machine
        self.client = Client()
        self.pods: list[Json] = []
        self.processes: dict[str, int] = {}

    def interrupt(self, verb: str) -> None:
        if verb == "restart":
            self.machine.restart_kubelet()
        else:
            self.machine.power_off()
            self.machine.power_on()
            self.machine.start(first=False)
        self.client = Client()
        until(self.machine.ready, pause=0.5)

        # The kubelet is back at work when it reports on a new Pod.
        container = {"name": "app", "image": WEB, "imagePullPolicy": "Never", "command": ["/busybox", "true"]}
        spec = {"containers": [container], "restartPolicy": "Never", "nodeName": "n1"}
        until(lambda: self.client.create_named("Pod", "default", verb, {"spec": spec}).code in (201, 409), pause=0.5)
        until(lambda: self.machine.api("GET", url("Pod", "default", verb))["status"]["phase"] == "Succeeded", pause=0.5)

    def poll(self) -> dict[str, set[str]]:
        """The statuses and processes of each namespace."""
        pods = self.client.request("GET", url("Pod")).checked()["items"]
        self.pods = [pod for pod in pods if pod["metadata"]["namespace"] not in ("default", "kube-system")]
        self.processes = observe.container_processes(self.machine)

        states: dict[str, set[str]] = defaultdict(set)
        for pod in self.pods:
            states[pod["metadata"]["namespace"]].update(observe.status_facts(pod))
        for marker, pid in self.processes.items():
            states[marker.split("/")[0]].add(f"process {pid}")
        return states

    def unsettled(self) -> set[str]:
        return {pod["metadata"]["namespace"] for pod in self.pods if not self.is_settled(pod)}

    def is_settled(self, pod: Json) -> bool:
        """Whether every container runs, has ended for good, or is refused for good."""
        metadata = pod["metadata"]
        statuses = observe.container_statuses(pod)
        if "deletionTimestamp" in metadata or not statuses:
            return False
        if pod["status"]["phase"] in ("Succeeded", "Failed"):
            return True
        if any(self.awaits_kubelet(pod, status) for status in statuses if "running" in status["state"]):
            return False
        if any("missing value" in status["state"].get("waiting", {}).get("message", "") for status in statuses):
            return True

        def is_final(status: Json) -> bool:
            if "running" in status["state"]:
                return True
            if "terminated" not in status["state"] or status["name"] == "sidecar":
                return False
            policy: str = pod["spec"]["restartPolicy"]
            has_succeeded: bool = status["state"]["terminated"]["exitCode"] == 0
            return policy == "Never" or (has_succeeded and (policy == "OnFailure" or status["name"] == "init"))

        return all(map(is_final, statuses))

    def awaits_kubelet(self, pod: Json, status: Json) -> bool:
        """Whether a container that is reported as running has ended, is to be stopped, or has a probe's result due."""
        namespace, pod_name, name = pod["metadata"]["namespace"], pod["metadata"]["name"], status["name"]
        container = observe.container_of(pod, name)
        notes = home_of(self.machine, namespace) / "notes" / pod_name
        is_serving = read(notes / f"{name}.notes").endswith("start\n")
        is_ready = "readinessProbe" not in container or (notes / f"{name}.ready").exists()
        return not (f"{namespace}/{pod_name}/{name}" in self.processes and is_serving
                    and (notes / f"{name}.live").exists() and status["ready"] == is_ready
                    and status["image"] == container["image"])

    def facts(self, namespace: str) -> Facts:
        home = home_of(self.machine, namespace)
        lines = list(observe.note_facts(home / "notes"))
        for volume in "claim", "host":
            lines += [f"Disk: {fact}" for fact in observe.file_facts(home, volume)]
        pods = {pod["metadata"]["name"]: pod for pod in self.pods if pod["metadata"]["namespace"] == namespace}
        for pod in pods.values():
            lines += observe.status_facts(pod)

        for marker, pid in self.processes.items():
            own_namespace, name, container = marker.split("/")
            if own_namespace == namespace:
                kinds = observe.volume_kinds(pods[name], container) if name in pods else {}
                lines += [f"Process/{name}/{container}: {fact}" for fact in observe.process_facts(pid, kinds)]
        return Counter(POD_ADDRESS.sub("IP", line).replace(namespace, NAMESPACE).rstrip() for line in lines)
