"""Draws single events that fit a scenario's Pods so far."""
import dataclasses
from random import Random

from client import Json
from machines import PAUSE, WEB
from node.pods import STATIC, Draft, draw_pod, registry_image
from node.volumes import Storage
from scenario import NAMESPACE, Step, some

DATA_FIELDS = {"ConfigMap": "data", "Secret": "stringData"}


class History:
    def __init__(self, rng: Random, storage: Storage) -> None:
        self.rng = rng
        self.storage = storage
        self.uses_registry = rng.random() < 0.3
        self.uses_static_pod = rng.random() < 0.2
        self.pods: dict[str, Json] = {}
        self.last_version = 0

    def next_version(self) -> int:
        self.last_version += 1
        return self.last_version

    def create(self, name: str, needs_init: bool = False) -> Step:
        """If the scenario uses the registry, the Pod has an image that was never pulled."""
        draft = Draft(name, self.storage, needs_init=needs_init)
        if self.uses_registry:
            policy = self.rng.choice(["IfNotPresent", "Always"])
            draft = dataclasses.replace(draft, image=registry_image(self.next_version()), pull_policy=policy)
        self.pods[name] = draw_pod(self.rng, draft)
        return Step("create", "Pod", name, self.pods[name])

    def delete(self, name: str, **options: int) -> Step:
        self.pods.pop(name, None)
        if name == STATIC:
            return Step("remove", "Manifest", STATIC)
        return Step("delete", "Pod", name, options)

    def write_manifest(self) -> Step:
        pod = self.pods[STATIC] = draw_pod(self.rng, Draft(STATIC, Storage()))
        pod["metadata"] |= {"name": STATIC.removesuffix("-n1"), "namespace": NAMESPACE}
        # Kept: only Sampan replaces the deleted mirror of a static Pod that has ended.
        pod["spec"]["restartPolicy"] = "Always"
        pod["metadata"]["labels"]["version"] = str(self.next_version())
        return Step("write", "Manifest", STATIC, {"apiVersion": "v1", "kind": "Pod", **pod})

    def draw_event(self) -> Step:
        rng = self.rng
        if "first" not in self.pods:
            return self.create("first")
        if self.uses_static_pod and rng.random() < 0.7:
            return self.disturb_static_pod()
        if self.storage.claim_options is not None and "second" not in self.pods and rng.random() < 0.3:
            return self.create("second")

        name = rng.choice([name for name in self.pods if name != STATIC])
        draws = [self.disturb_container, self.edit_data, self.edit_pod, self.delete, self.exceed_storage]
        return rng.choices(draws, [5, 4, 3, 1, 2])[0](name)

    def disturb_static_pod(self) -> Step:
        if STATIC not in self.pods:
            return self.write_manifest()
        return self.rng.choice([
            self.write_manifest,
            lambda: self.delete(STATIC),
            lambda: self.disturb_container(STATIC),
            lambda: Step("delete", "Pod", STATIC),
        ])()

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

    def exceed_storage(self, name: str) -> Step:
        """Lets a container write more than the limit of its own files, or that of an emptyDir on the disk."""
        volumes = {volume["name"]: volume.get("emptyDir") for volume in self.pods[name]["spec"]["volumes"]}
        places: list[tuple[str, str]] = []
        for container in self.pods[name]["spec"]["containers"]:
            limits = container.get("resources", {}).get("limits", {})
            if "ephemeral-storage" in limits and "readOnlyRootFilesystem" not in container.get("securityContext", {}):
                places.append((container["name"], ""))
            places += [(container["name"], mount["mountPath"]) for mount in container["volumeMounts"]
                       if list(volumes[mount["name"]] or {}) == ["sizeLimit"] and "readOnly" not in mount]
        if not places:
            return self.disturb_container(name)

        container_name, directory = self.rng.choice(places)
        return Step("exceed-storage", "Container", f"{name}/{container_name}", {"directory": directory})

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
        edits: list[Json] = [
            {"metadata": {"labels": {"stage": "new"}}},
            {"metadata": {"annotations": {"note": "second"}}},
            self.image_patch(self.rng.choice(self.servers(name))["name"]),
            {"spec": {"activeDeadlineSeconds": 1}},
        ]
        return Step("patch", "Pod", name, self.rng.choices(edits, [3, 2, 4, 1])[0])

    def image_patch(self, container: str) -> Json:
        key = "initContainers" if container == "sidecar" else "containers"
        image = registry_image(self.next_version()) if self.uses_registry else self.rng.choice([PAUSE, PAUSE, WEB])
        return {"spec": {key: [{"name": container, "image": image}]}}
