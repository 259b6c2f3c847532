"""Draws a scenario's claim, and the CSI driver that may serve it."""
from random import Random

from client import Json
from node.volumes import DRIVER, HOME, Storage
from scenario import NAMESPACE, Step, some


def draw_storage(rng: Random) -> tuple[Storage, list[Step]]:
    """Returns it with the steps that set it up."""
    if rng.random() < 0.3:
        return Storage(), []
    if rng.random() < 0.5:
        capabilities = ["stage"] if rng.random() < 0.7 else []
        capabilities += [name for name in ("multi-writer", "mount-group") if rng.random() < 0.25]
        options = rng.choice([[], [], ["noatime"]])
        source = {"csi": draw_csi_source(rng), "mountOptions": options}
        return Storage(options, capabilities), driver_steps(rng, capabilities) + claim_steps(source)

    options = rng.choice([[], [], [], ["ro"], ["noexec", "nosuid"]])
    source = {"local": {"path": f"{HOME}/claim"}, "mountOptions": options}
    if not options and rng.random() < 0.3:
        source = {"hostPath": {"path": f"{HOME}/claim"}}
    return Storage(options), claim_steps(source)


def draw_csi_source(rng: Random) -> Json:
    login = {"name": "login", "namespace": NAMESPACE}
    optional = some(rng, 0.4, fsType="ext4", volumeAttributes={"pool": "fast"}, nodeStageSecretRef=login,
                    nodePublishSecretRef=login)
    return {"driver": DRIVER, "volumeHandle": "claim", **optional}


def driver_steps(rng: Random, capabilities: list[str]) -> list[Step]:
    spec = {"attachRequired": rng.random() < 0.3, "volumeLifecycleModes": ["Persistent", "Ephemeral"],
            **some(rng, 0.4, podInfoOnMount=True, fsGroupPolicy=rng.choice(["File", "None"]))}
    return [Step("create", "Secret", "login", {"stringData": {"password": "open"}}, settles=False),
            Step("create", "CSIDriver", DRIVER, {"spec": spec}, settles=False),
            Step("install", "Driver", arguments={"capabilities": capabilities}, settles=False)]


def claim_steps(source: Json) -> list[Step]:
    name = f"{NAMESPACE}-volume"
    size = {"storage": "1Gi"}
    shared = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    terms = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]
    volume = {**shared, **source, "capacity": size, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}
    claim = {**shared, "volumeName": name, "resources": {"requests": size}}
    return [Step("create", "PersistentVolume", name, {"spec": volume}, settles=False),
            Step("create", "PersistentVolumeClaim", "claim", {"spec": claim}, settles=False)]
