"""Draws a scenario: a Pod with what it mounts, and the events that it then meets.

"Kept" marks where a generator avoids a deliberate difference of docs/reference/node.md, after which the two sides
would part for good.
"""
from random import Random

from client import Json
from machines import PAUSE, WEB
from node.pods import draw_pod
from node.volumes import HOME
from scenario import NAMESPACE, Scenario, Step, some

DATA = {"a": "first a", "b": "first b"}
DATA_FIELDS = {"ConfigMap": "data", "Secret": "stringData"}


def generate(seed: int) -> Scenario:
    rng = Random(seed)
    steps = [Step("create", kind, name, {field: DATA}, settles=False)
             for kind, field in DATA_FIELDS.items() for name in ("main", "extra")]
    claim_options = None
    if rng.random() < 0.6:
        claim_options = rng.choice([[], [], [], ["ro"], ["noexec", "nosuid"]])
        steps += draw_claim(rng, claim_options)

    history = History(rng, claim_options)
    steps += [history.create("first"), history.draw_event(), history.draw_event()]
    steps += [Step("restart"), history.draw_event()]
    # After a boot, two Pods would race to mount the claim first.
    steps += [history.delete("second") if "second" in history.pods else history.draw_event()]
    if claim_options is None or not regroups_at_boot(steps):
        steps += [Step("power-cut"), history.draw_event()]
    return tuple(steps)


def regroups_at_boot(steps: list[Step]) -> bool:
    """Kept: after a reboot, only upstream applies fsGroup to a claim again."""
    contexts = [step.arguments["spec"]["securityContext"] for step in steps
                if (step.verb, step.kind) == ("create", "Pod")]
    return any("fsGroup" in context and (len(contexts) > 1 or "fsGroupChangePolicy" not in context)
               for context in contexts)


def draw_claim(rng: Random, options: list[str]) -> list[Step]:
    name = f"{NAMESPACE}-volume"
    size = {"storage": "1Gi"}
    shared = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    terms = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]
    source: Json = {"local": {"path": f"{HOME}/claim"}, "mountOptions": options}
    if not options and rng.random() < 0.3:
        source = {"hostPath": {"path": f"{HOME}/claim"}}

    volume = {**shared, **source, "capacity": size, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}
    claim = {**shared, "volumeName": name, "resources": {"requests": size}}
    return [Step("create", "PersistentVolume", name, {"spec": volume}, settles=False),
            Step("create", "PersistentVolumeClaim", "claim", {"spec": claim}, settles=False)]


class History:
    """Draws events that fit the Pods so far."""

    def __init__(self, rng: Random, claim_options: list[str] | None) -> None:
        self.rng = rng
        self.claim_options = claim_options
        self.pods: dict[str, Json] = {}

    def create(self, name: str) -> Step:
        self.pods[name] = draw_pod(self.rng, name, self.claim_options)
        return Step("create", "Pod", name, self.pods[name])

    def delete(self, name: str) -> Step:
        del self.pods[name]
        return Step("delete", "Pod", name)

    def draw_event(self) -> Step:
        rng = self.rng
        if "first" not in self.pods:
            return self.create("first")
        if self.claim_options is not None and "second" not in self.pods and rng.random() < 0.3:
            return self.create("second")

        name = rng.choice(list(self.pods))
        draws = [self.disturb_container, self.edit_data, self.edit_pod, self.delete]
        return rng.choices(draws, [5, 4, 3, 1])[0](name)

    def servers(self, name: str) -> list[Json]:
        spec = self.pods[name]["spec"]
        return [entry for entry in spec["containers"] + spec["initContainers"] if entry["name"] != "init"]

    def disturb_container(self, name: str) -> Step:
        container = self.rng.choice(self.servers(name))
        target = f"{name}/{container['name']}"
        files = [file for file, probe in (("live", "livenessProbe"), ("ready", "readinessProbe")) if probe in container]
        if files and self.rng.random() < 0.6:
            return Step("fail-probe", "Container", target, {"file": self.rng.choice(files)})
        if self.rng.random() < 0.15:
            return Step("kill-sandbox", "Container", target)
        return Step("signal", "Container", target, {"signal": self.rng.choice(["SIGKILL", "SIGUSR1", "SIGUSR2"])})

    def edit_data(self, _: str) -> Step:
        rng = self.rng
        kind = rng.choice(["ConfigMap", "ConfigMap", "Secret"])
        if rng.random() < 0.2:
            return Step("delete", kind, "extra")
        if rng.random() < 0.3:
            return Step("patch", kind, rng.choice(["main", "extra"]), {"data": {"b": None}})
        data = {"a": f"a {rng.randrange(99)}", **some(rng, 0.5, b="new b", c="new c")}
        return Step("patch", kind, rng.choice(["main", "main", "extra"]), {DATA_FIELDS[kind]: data})

    def edit_pod(self, name: str) -> Step:
        rng = self.rng
        container = rng.choice(self.servers(name))
        key = "initContainers" if container["name"] == "sidecar" else "containers"
        edits: list[Json] = [
            {"metadata": {"labels": {"stage": "new"}}},
            {"metadata": {"annotations": {"note": "second"}}},
            {"spec": {key: [{"name": container["name"], "image": rng.choice([PAUSE, PAUSE, WEB])}]}},
            {"spec": {"activeDeadlineSeconds": 1}},
        ]
        return Step("patch", "Pod", name, rng.choices(edits, [3, 2, 4, 1])[0])
