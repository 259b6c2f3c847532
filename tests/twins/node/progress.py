"""Tells whether a kubelet still owes a scenario something."""
from dataclasses import dataclass

from client import Json
from node import observe
from node.home import Home, read_json
from node.pods import STATIC


@dataclass(frozen=True)
class Progress:
    home: Home
    pods: dict[str, Json]
    # The containers that have a process, as POD/CONTAINER.
    running: set[str]
    is_disk_full: bool
    # Whether the Node lists a volume of the scenario's driver as in use or attached.
    is_volume_listed: bool

    def is_settled(self) -> bool:
        version = read_json(self.home.manifest).get("metadata", {}).get("labels", {}).get("version")
        mirrored = self.pods[STATIC]["metadata"]["labels"]["version"] if STATIC in self.pods else None
        has_strays = any(name.split("/")[0] not in self.pods for name in self.running)
        return (version == mirrored and not has_strays and not self.awaits_unstaging()
                and all(map(self.is_pod_settled, self.pods.values())))

    def outage(self) -> Json:
        """That of a peer, once it has held something up."""
        return read_json(self.home.outage) if self.home.obstructed.exists() else {}

    def awaits_unstaging(self) -> bool:
        report = self.home.driver_report()
        is_published = any(volume == "claim" for volume, _ in report.get("published", {}).values())
        return (bool(report.get("staged")) or self.is_volume_listed) and not is_published and not self.outage()

    def is_pod_settled(self, pod: Json) -> bool:
        """Whether every container runs, has ended for good, or is refused or held up."""
        name = pod["metadata"]["name"]
        statuses = observe.container_statuses(pod)
        if "deletionTimestamp" in pod["metadata"]:
            return self.is_stop_held_up(name)
        if pod["status"]["phase"] in ("Succeeded", "Failed"):
            return not self.containers_of(name)
        is_to_be_evicted = (self.is_disk_full and name != STATIC) or any((self.home.notes / name).glob("*.exceeds"))
        if is_to_be_evicted or not statuses:
            return False

        if any(self.awaits_kubelet(pod, status) for status in statuses if "running" in status["state"]):
            return False
        return any(self.is_held_up(pod, status) for status in statuses) or all(is_final(pod, one) for one in statuses)

    def containers_of(self, pod: str) -> set[str]:
        return {name.split("/")[1] for name in self.running if name.startswith(f"{pod}/")}

    def is_stop_held_up(self, pod: str) -> bool:
        containers = self.containers_of(pod)
        if not containers:
            return self.outage().get("peer") == "Driver"
        # A sidecar is stopped after the others.
        first = containers - {"sidecar"} or containers
        return self.home.gate(pod, "term").exists() and all(self.home.last_note(pod, name) == "term" for name in first)

    def is_held_up(self, pod: Json, status: Json) -> bool:
        if "missing value" in status["state"].get("waiting", {}).get("message", ""):
            return True
        if "running" in status["state"]:
            return bool(status["name"] == "init")

        outage, reason = self.outage(), observe.waiting_reason(pod, status)
        if outage.get("peer") == "Registry" and outage["mode"] != "delay":
            return reason == "ErrImagePull"
        is_new = pod["metadata"]["name"] == "second" and reason in ("ContainerCreating", "PodInitializing")
        return bool(outage) and is_new

    def awaits_kubelet(self, pod: Json, status: Json) -> bool:
        """Whether a container that is reported as running has ended, is to be stopped, or has a probe's result due."""
        pod_name, name = pod["metadata"]["name"], status["name"]
        last_note = self.home.last_note(pod_name, name)
        if f"{pod_name}/{name}" not in self.running:
            return True
        if name == "init":
            return not (last_note == "init" and self.home.gate(pod_name, "init").exists())

        container = observe.container_of(pod, name)
        notes = self.home.notes / pod_name
        is_ready = "readinessProbe" not in container or (notes / f"{name}.ready").exists()
        return not (last_note == "start" and (notes / f"{name}.live").exists() and status["ready"] == is_ready
                    and status["image"] == container["image"])


def is_final(pod: Json, status: Json) -> bool:
    if "running" in status["state"]:
        return True
    if "terminated" not in status["state"] or status["name"] == "sidecar":
        return False
    policy: str = pod["spec"]["restartPolicy"]
    has_succeeded: bool = status["state"]["terminated"]["exitCode"] == 0
    return policy == "Never" or (has_succeeded and (policy == "OnFailure" or status["name"] == "init"))
