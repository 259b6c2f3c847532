"""Runs scenarios side by side on one node."""
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator

from client import Client, Json, condition, url, url_of
from machines import PAUSE, WEB, Machine, until
from node import leftovers, logs, observe
from node.actions import perform_step, set_up
from node.home import VOLUMES, Home
from node.metrics import metric_facts
from node.node_object import NodeObjects
from node.progress import Progress
from node.systems import SYNC_SECONDS, NodeMachine
from quiet import UNSETTLED, Settling
from scenario import NAMESPACE, Facts, Scenario, Trace, namespace_of, rounds

# Longer than upstream's refresh of mounted files with its jitter.
QUIET_SECONDS = SYNC_SECONDS * 1.5
# Longer than two failures of a probe, a grace period and the back-off of a container's fourth restart or pull.
SETTLE_TIMEOUT_SECONDS = 240
POLL_SECONDS = 4
POD_ADDRESS = re.compile(r"10\.42\.\d+\.\d+")
# Less than half of the eviction threshold, so that no removal of images and logs ends the pressure.
FREE_BYTES_UNDER_PRESSURE = 40 << 20


def perform(machine: Machine, scenarios: list[Scenario], slowness: float) -> list[Trace]:
    assert isinstance(machine, NodeMachine)
    machine.start(first=True)
    until(machine.ready, pause=0.5)
    until(lambda: has_images(machine.api("GET", url("Node", name="n1"))), pause=0.5)
    homes = [Home(machine, namespace_of(number)) for number in range(len(scenarios))]
    node = Node(machine, homes)
    settling = Settling(machine, node.poll, node.unsettled, POLL_SECONDS, QUIET_SECONDS * slowness,
                        SETTLE_TIMEOUT_SECONDS)
    for home in homes:
        set_up(home, node.client)

    traces: list[Trace] = [{} for _ in scenarios]
    for current in rounds(scenarios):
        outcomes = {number: [perform_step(homes[number], node.client, step) for step in steps]
                    for number, steps in current.steps.items()}
        if current.shared_verb:
            node.interrupt(current.shared_verb)
        settling.wait()

        # The machine as a whole is observed after a step that has reached it as a whole.
        shared = node.machine_facts() if current.shared_verb else defaultdict(set)
        for number, outcome in outcomes.items():
            home = homes[number]
            unsettled = [UNSETTLED] if home.namespace in settling.stuck else []
            lines = [*node.facts(home), *shared[home.namespace], *shared[""], *outcome, *unsettled]
            traces[number][current.reached[number]] = comparable(lines, home.namespace)
    return traces


def has_images(node: Json) -> bool:
    return {WEB, PAUSE} <= {name for image in node["status"]["images"] for name in image["names"]}


def comparable(lines: list[str], namespace: str) -> Facts:
    return Counter(POD_ADDRESS.sub("IP", line).replace(namespace, NAMESPACE).rstrip() for line in lines)


class Node:
    """The machine, and its objects and processes at the last poll."""

    def __init__(self, machine: NodeMachine, homes: list[Home]) -> None:
        self.machine = machine
        self.homes = homes
        self.client = Client()
        self.ballast = machine.disk / "ballast"
        # These three are by namespace. `names` has every Pod so far, by UID.
        self.pods: dict[str, dict[str, Json]] = {}
        self.processes: dict[str, dict[str, int]] = {}
        self.names: dict[str, dict[str, str]] = defaultdict(dict)
        self.holdings: set[tuple[str, str]] = set()
        self.objects = NodeObjects.read(self.client)

    def interrupt(self, verb: str) -> None:
        match verb:
            case "restart":
                self.machine.restart_kubelet()
                self.await_kubelet(verb)
            case "power-cut":
                self.machine.power_off()
                self.machine.power_on()
                self.machine.start(first=False)
                self.await_kubelet(verb)
            case "fill-disk":
                disk = os.statvfs(self.machine.disk)
                with self.ballast.open("w") as file:
                    os.posix_fallocate(file.fileno(), 0, disk.f_bavail * disk.f_frsize - FREE_BYTES_UNDER_PRESSURE)
                self.await_disk_pressure("True")
            case _:
                self.ballast.unlink(missing_ok=True)
                self.await_disk_pressure("False")

    def await_kubelet(self, name: str) -> None:
        """The kubelet is back at work when it reports on a new Pod."""
        self.client = Client()
        until(self.machine.ready, pause=0.5)
        container = {"name": "app", "image": WEB, "imagePullPolicy": "Never", "command": ["/busybox", "true"]}
        spec = {"containers": [container], "restartPolicy": "Never", "nodeName": "n1"}
        until(lambda: self.client.create_named("Pod", "default", name, {"spec": spec}).code in (201, 409), pause=0.5)
        until(lambda: self.machine.api("GET", url("Pod", "default", name))["status"]["phase"] == "Succeeded", pause=0.5)

    def await_disk_pressure(self, status: str) -> None:
        until(lambda: condition(self.machine.api("GET", url("Node", name="n1")), "DiskPressure")["status"] == status,
              pause=1)

    def poll(self) -> dict[str, set[str]]:
        """The statuses, processes and storage of each namespace."""
        self.pods, self.processes = defaultdict(dict), defaultdict(dict)
        for pod in self.client.request("GET", url("Pod")).checked()["items"]:
            namespace, name = pod["metadata"]["namespace"], pod["metadata"]["name"]
            self.pods[namespace][name] = pod
            self.names[namespace][observe.uid_on_node(pod)] = name
        for marker, pid in observe.container_processes(self.machine).items():
            namespace, _, name = marker.partition("/")
            self.processes[namespace][name] = pid
        self.holdings = leftovers.holdings(self.machine)
        self.objects = NodeObjects.read(self.client)
        self.attach_volumes()

        return {home.namespace: {*self.changing_facts(home), *map(str, self.processes[home.namespace].values())}
                for home in self.homes}

    def attach_volumes(self) -> None:
        """Does the work of the drivers' external attacher."""
        status = {"attached": True, "attachmentMetadata": {"device": "/dev/twin"}}
        for attachment in self.objects.attachments:
            if not attachment["status"]["attached"]:
                self.client.request("PATCH", f"{url_of('VolumeAttachment', attachment)}/status", {"status": status})

    def unsettled(self) -> set[str]:
        return {home.namespace for home in self.homes if not self.progress(home).is_settled()}

    def progress(self, home: Home) -> Progress:
        is_volume_listed = any(self.objects.volume_facts(home.namespace))
        return Progress(home, self.pods[home.namespace], set(self.processes[home.namespace]), self.ballast.exists(),
                        is_volume_listed)

    def changing_facts(self, home: Home) -> Iterator[str]:
        """Those that are cheap enough to read at each poll."""
        pods, names = self.pods[home.namespace].values(), self.names[home.namespace]
        for pod in pods:
            yield from observe.status_facts(pod)
        yield from self.objects.storage_facts(home.namespace)
        yield from leftovers.driver_facts(home, names)
        gone = names.keys() - map(observe.uid_on_node, pods)
        yield from (f"Leftover/{names[uid]}: kind={kind}" for kind, uid in self.holdings if uid in gone)

    def facts(self, home: Home) -> Iterator[str]:
        yield from self.changing_facts(home)
        yield from observe.note_facts(home.notes)
        for volume in VOLUMES:
            yield from (f"Disk: {fact}" for fact in observe.file_facts(home.path, volume))

        pods = self.pods[home.namespace]
        for pod in pods.values():
            yield from logs.client_facts(self.client, pod)
            yield from logs.collector_facts(self.machine, pod)
            has_ended = pod["status"]["phase"] in ("Succeeded", "Failed") and "deletionTimestamp" not in pod["metadata"]
            if has_ended and ("mount", observe.uid_on_node(pod)) in self.holdings:
                yield f"Leftover/{pod['metadata']['name']}: kind=mount"

        for name, pid in self.processes[home.namespace].items():
            pod_name, container = name.split("/")
            kinds = observe.volume_kinds(pods[pod_name], container) if pod_name in pods else {}
            yield from (f"Process/{name}: {fact}" for fact in observe.process_facts(pid, kinds))

    def machine_facts(self) -> dict[str, set[str]]:
        """By namespace, with those for every scenario under ""."""
        running = {f"{namespace}/{name}" for namespace, names in self.processes.items() for name in names}
        facts = metric_facts(self.client, running)
        facts[""].update(self.objects.machine_facts(self.machine))
        return facts
