"""Draws a scenario: a few objects, owner references among them, and then events in any order.

A deliberate difference after which the two sides would part for good cannot be a line of kept.py. The generator
avoids those, and says so with "Kept". docs/reference/controller-manager.md lists them.
"""
import dataclasses
from random import Random

from client import CLUSTER_SCOPED, Json
from control_plane import objects
from control_plane.objects import FINALIZER, NODES, TAINT
from kubelets import BROKEN_TAG
from scenario import NAMESPACE, Scenario, Step, some

EVENTS_BEFORE_RESTART = 5
EVENTS_AFTER_RESTART = 3
KIND_WEIGHTS = {"Deployment": 5, "StatefulSet": 5, "DaemonSet": 2, "Job": 3, "CronJob": 2, "ReplicaSet": 1,
                "ReplicationController": 1, "Pod": 1}
SCALABLE = ("Deployment", "StatefulSet", "ReplicaSet", "ReplicationController")
ROLLING = ("Deployment", "StatefulSet", "DaemonSet")


def generate(seed: int) -> Scenario:
    rng = Random(seed)
    created = draw_objects(rng)
    steps = [*created, *draw_owners(rng, created)]
    steps[-1] = dataclasses.replace(steps[-1], settles=True)

    history = History(rng, created)
    steps += [history.draw_event() for _ in range(EVENTS_BEFORE_RESTART)]
    # The server is killed while it works on this event.
    steps += [dataclasses.replace(history.draw_event(), settles=False), Step("restart")]
    steps += [history.draw_event() for _ in range(EVENTS_AFTER_RESTART)]
    # These take a minute to show, so they come last, where all scenarios wait together.
    if rng.random() < 0.3:
        steps.append(rng.choice([
            Step("delete" if history.has_ended_pod() else "power-off", "Node", rng.choice(NODES)),
            Step("delete", "Node", rng.choice(NODES)),
            Step("delete", "Namespace", NAMESPACE),
        ]))
    return tuple(steps)


def draw_objects(rng: Random) -> list[Step]:
    steps = []

    def create(kind: str, name: str, item: Json) -> None:
        steps.append(Step("create", kind, name, item, settles=False))

    for number in range(rng.choice([0, 1, 2])):
        create("ConfigMap", f"config{number}", {})
    claims = []
    storage_class = ""
    if rng.random() < 0.4:
        storage_class = rng.choice([*objects.CLASSES, NAMESPACE, NAMESPACE, NAMESPACE])
        if storage_class == NAMESPACE:
            for size in range(1, rng.randint(2, 4)):
                create("PersistentVolume", f"{NAMESPACE}-volume{size}", objects.volume(rng, size))
            # The claim must find them all.
            steps[-1] = dataclasses.replace(steps[-1], settles=True)
        create("PersistentVolumeClaim", "claim", {"spec": objects.claim(rng, storage_class)})
        claims.append("claim")

    apps = ["one", "two"][:rng.choice([1, 1, 2])]
    for app in apps:
        kind = rng.choices(list(KIND_WEIGHTS), list(KIND_WEIGHTS.values()))[0]
        # A second workload could race the first for the node of a claim.
        workload = objects.workload(rng, kind, app, claims if app == apps[0] else [])
        # So could the Pods of a DaemonSet race each other.
        if kind == "DaemonSet" and storage_class == "late":
            workload["spec"]["template"]["spec"].pop("volumes", None)
        create(kind, app, workload)
    if rng.random() < 0.5:
        create("Service", "service", objects.service(rng, rng.choice(apps)))
    if rng.random() < 0.4:
        create("PodDisruptionBudget", "budget", objects.budget(rng, rng.choice(apps)))
    return steps


def draw_owners(rng: Random, created: list[Step]) -> list[Step]:
    """References between any two objects, of any scope. They form no cycle, whose outcome would be a race."""
    candidates = [*created, Step("create", "PersistentVolume", f"{NAMESPACE}-spare", objects.volume(rng, 9), False)]
    candidates[-1].arguments["spec"]["storageClassName"] = "unused"
    if rng.random() < 0.5:
        return []

    steps = [candidates[-1]]
    rng.shuffle(candidates)
    has_namespaced_owner: dict[str, bool] = {}
    for _ in range(rng.randint(1, 3)):
        owner, dependent = (candidates[index] for index in sorted(rng.sample(range(len(candidates)), 2)))
        reference = {"kind": owner.kind, "name": owner.name, **some(rng, 0.5, blockOwnerDeletion=True)}
        # Kept: what becomes of a cluster-scoped object's references when its owners have both scopes.
        is_namespaced = owner.kind not in CLUSTER_SCOPED
        is_mixed = has_namespaced_owner.setdefault(dependent.name, is_namespaced) != is_namespaced
        if not (is_mixed and dependent.kind in CLUSTER_SCOPED):
            steps.append(Step("own", dependent.kind, dependent.name, reference, settles=False))
    return steps


class History:
    """Draws events that fit the objects and the events so far."""

    def __init__(self, rng: Random, created: list[Step]) -> None:
        self.rng = rng
        self.created = created
        self.workloads = [step for step in created if step.kind in KIND_WEIGHTS]
        # Steps that undo or follow up an earlier one.
        self.sequels: list[Step] = []
        self.events: list[Step] = []
        self.days_ago = 20

    def draw_event(self) -> Step:
        if self.sequels and self.rng.random() < 0.4:
            event = self.sequels.pop(self.rng.randrange(len(self.sequels)))
        else:
            draws = [self.edit_workload, self.disturb_pod, self.disturb_node, self.delete, self.edit_other]
            event = self.rng.choices(draws, [8, 5, 2, 3, 2])[0]()
        if self.rolls_beside_unready_pod(event):
            event = Step("patch", event.kind, event.name, {"metadata": {"annotations": {"note": "no rollout"}}})
        self.events.append(event)
        return event

    def rolls_beside_unready_pod(self, event: Step) -> bool:
        """Newer than upstream's version: maxUnavailable holds a parallel StatefulSet up while any Pod is down."""
        is_parallel = any(step.name == event.name and step.arguments["spec"].get("podManagementPolicy") == "Parallel"
                          for step in self.workloads)
        rolls = event.verb == "roll-back" or (event.verb == "patch" and "template" in event.arguments.get("spec", {}))
        may_be_down = any(step.verb in ("toggle-probe", "hold-pod") and step.name == event.name for step in self.events)
        return is_parallel and rolls and may_be_down

    def has_ended_pod(self) -> bool:
        """Kept: a NoExecute taint leaves a finished Pod alone."""
        return any(event.verb == "end" for event in self.events)

    def are_pods_ready(self) -> bool:
        """Kept: a StatefulSet's retention policy also reaches the claims of a Pod that is not ready."""
        has_shared_claim = any(step.kind == "PersistentVolumeClaim" for step in self.created)
        return not has_shared_claim and all(event.verb in ("scale", "delete-pod", "evict") for event in self.events)

    def patch(self, target: Step, patch: Json, undo: Json | None = None) -> Step:
        if undo:
            self.sequels.append(Step("patch", target.kind, target.name, undo))
        return Step("patch", target.kind, target.name, patch)

    def edit_workload(self) -> Step:
        rng = self.rng
        target = rng.choice(self.workloads)
        if target.kind == "Pod":
            return self.disturb_pod()
        if target.kind == "CronJob" and rng.random() < 0.6:
            self.days_ago -= 1
            return Step("make-due", target.kind, target.name, {"daysAgo": self.days_ago})
        if target.kind in ("Job", "CronJob"):
            if rng.random() < 0.6:
                arguments = {"index": rng.randrange(3), "exitCode": rng.choice([0, 0, 1, 42])}
                return Step("end", "Pod", target.name, arguments)
            return self.patch(target, {"spec": {"suspend": True}}, {"spec": {"suspend": False}})

        choice = rng.random()
        if choice < 0.3 and target.kind in SCALABLE:
            return Step("scale", target.kind, target.name, {"replicas": rng.randint(0, 5)})
        if choice < 0.4 and target.kind == "Deployment":
            return self.patch(target, {"spec": {"paused": True}}, {"spec": {"paused": False}})
        if choice < 0.4 and target.kind == "StatefulSet":
            strategy = {"type": "RollingUpdate", "rollingUpdate": {"partition": rng.randint(0, 2)}}
            retention = {rng.choice(["whenDeleted", "whenScaled"]): rng.choice(["Retain", "Delete"])}
            edits: list[Json] = [{"updateStrategy": strategy}, {"ordinals": {"start": rng.randint(0, 3)}}]
            edits += [{"persistentVolumeClaimRetentionPolicy": retention}] * 3 if self.are_pods_ready() else []
            return self.patch(target, {"spec": rng.choice(edits)})
        if choice < 0.5:
            return self.patch(target, {"metadata": {"annotations": {"note": str(rng.randrange(9))}}})

        if target.kind in ROLLING:
            self.sequels.append(Step("roll-back", target.kind, target.name))
        version = rng.choice(["v1", "v2", "v3", BROKEN_TAG])
        containers = [{"name": "app", "image": objects.image(version)}]
        template = {"metadata": {"labels": {"version": version}}, "spec": {"containers": containers}}
        return self.patch(target, {"spec": {"template": template}})

    def disturb_pod(self) -> Step:
        """The step names the app, and the Pod by its place among that app's."""
        rng = self.rng
        verb = rng.choice(["delete-pod", "evict", "evict", "end", "toggle-probe", "relabel", "hold-pod"])
        target = rng.choice(self.workloads)
        # Kept: which Pods a parallel StatefulSet still creates when the name of one is taken.
        if verb == "relabel" and target.arguments["spec"].get("podManagementPolicy") == "Parallel":
            verb = "delete-pod"

        arguments: Json = {"index": rng.randrange(4)}
        if verb == "end":
            arguments["exitCode"] = rng.choice([0, 1, 42])
        if verb == "delete-pod":
            arguments |= some(rng, 0.3, gracePeriodSeconds=0)
        if verb == "hold-pod":
            self.sequels.append(Step("release"))
        return Step(verb, "Pod", target.name, arguments)

    def disturb_node(self) -> Step:
        node = Step("create", "Node", self.rng.choice(NODES))
        evicting = [] if self.has_ended_pod() else ["NoExecute", "not-ready"]
        choice = self.rng.choice(["cordon", "NoSchedule", *evicting])
        if choice == "cordon":
            return self.patch(node, {"spec": {"unschedulable": True}}, {"spec": {"unschedulable": False}})
        if choice == "not-ready":
            self.sequels.append(Step("report", "Node", node.name, {"ready": True}))
            return Step("report", "Node", node.name, {"ready": False})
        self.sequels.append(Step("taint", "Node", node.name))
        return Step("taint", "Node", node.name, {"key": TAINT, "effect": choice})

    def delete(self) -> Step:
        target = self.rng.choice(self.created)
        policy = self.rng.choice(["Background", "Foreground", "Orphan", None])
        # A new StatefulSet could adopt Pods that are not ready; see `are_pods_ready`.
        if policy != "Orphan" or "volumeClaimTemplates" not in target.arguments.get("spec", {}):
            self.sequels.append(dataclasses.replace(target, settles=True))
        return Step("delete", target.kind, target.name, {"propagationPolicy": policy} if policy else {})

    def edit_other(self) -> Step:
        rng = self.rng
        target = rng.choice(self.created)
        if target.kind == "Service":
            selector = {"app": rng.choice(self.workloads).name, "version": rng.choice(["v2", None])}
            edits: list[Json] = [{"selector": selector}, {"selector": None}, {"publishNotReadyAddresses": True}]
            return self.patch(target, {"spec": rng.choice(edits)})
        if target.kind == "PodDisruptionBudget":
            return self.patch(target, {"spec": {"minAvailable": rng.randint(0, 3), "maxUnavailable": None}})
        if target.kind == "PersistentVolume":
            return self.patch(target, {"spec": {"claimRef": None}})
        if target.kind in ("Deployment", "CronJob", "DaemonSet"):
            options = {"propagationPolicy": rng.choice(["Background", "Orphan"])}
            return Step("delete-child", target.kind, target.name, options)
        self.sequels.append(Step("release"))
        return self.patch(target, {"metadata": {"finalizers": [FINALIZER]}})
