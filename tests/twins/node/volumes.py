"""Draws a Pod's volumes and a container's mounts. Upstream can start every combination, or refuses it for good."""
from dataclasses import dataclass
from random import Random

from client import Json
from scenario import NAMESPACE, some

# The scenario's directory on the node. It holds `notes`, and `claim`, `host` and `inline`, which begin with the same files.
HOME = f"/var/twins/{NAMESPACE}"
DRIVER = f"{NAMESPACE}.csi.test"
FILE_MODES = [0o400, 0o440, 0o644, 0o755]
# Paths of a ConfigMap's or Secret's item, in the spellings that the API accepts.
ITEM_PATHS = ["a", "renamed", "dir/a", "dir/deep/a", "./a", "dir//a", ".hidden", "dir/./a"]


@dataclass(frozen=True)
class Storage:
    """What a scenario offers its Pods."""

    # The mount options of the claim's volume, if there is a claim.
    claim_options: list[str] | None = None
    # Those of the CSI driver, if it serves the claim.
    capabilities: list[str] | None = None


@dataclass(frozen=True)
class Volume:
    source: Json
    # A file that is always there.
    file: str | None
    # Whether the kubelet writes its files, and mounts it read-only.
    is_projected: bool = False
    is_writable: bool = False


def keyed(rng: Random, name_field: str) -> tuple[Json, str | None]:
    """A reference to a ConfigMap or Secret. Only the key `a` of `main` is never removed."""
    name = rng.choice(["main", "main", "extra"])
    is_optional = name == "extra" or rng.random() < 0.3
    source: Json = {name_field: name, "optional": is_optional}
    path = "a"
    if rng.random() < 0.5:
        path = rng.choice(ITEM_PATHS)
        source["items"] = [{"key": "a", "path": path, **some(rng, 0.3, mode=rng.choice(FILE_MODES))}]
        source["items"] += [{"key": "b", "path": "other/b"}] if is_optional else []
    return source, path if name == "main" else None


def pod_fields(rng: Random) -> Json:
    field = rng.choice(["metadata.labels", "metadata.labels['stage']", "metadata.annotations['note']", "metadata.name"])
    resource = {"containerName": "app", "resource": rng.choice(["requests.memory", "requests.cpu"]), "divisor": "1"}
    items = [{"path": "field", "fieldRef": {"fieldPath": field}}, {"path": "size", "resourceFieldRef": resource}]
    return {"items": items}


def draw_volume(rng: Random, kind: str) -> Volume:
    mode = some(rng, 0.4, defaultMode=rng.choice(FILE_MODES))
    match kind:
        case "emptyDir":
            return Volume({kind: some(rng, 0.4, medium="Memory", sizeLimit="8Mi")}, None, is_writable=True)
        case "hostPath":
            directory = {"path": f"{HOME}/host", **some(rng, 0.5, type="Directory")}
            return Volume({kind: directory}, "file", is_writable=True)
        case "configMap" | "secret":
            source, file = keyed(rng, "name" if kind == "configMap" else "secretName")
            return Volume({kind: source | mode}, file, is_projected=True)
        case "downwardAPI":
            return Volume({kind: pod_fields(rng) | mode}, "field", is_projected=True)
        case _:
            source, file = keyed(rng, "name")
            sources = [{rng.choice(["configMap", "secret"]): source}, {"downwardAPI": pod_fields(rng)}]
            sources += [{"serviceAccountToken": {"path": "token"}}] if rng.random() < 0.3 else []
            return Volume({"projected": {"sources": sources, **mode}}, file, is_projected=True)


def draw_volumes(rng: Random, storage: Storage, is_static: bool) -> dict[str, Volume]:
    kinds = ["emptyDir", "emptyDir", "hostPath", "downwardAPI"]
    kinds += [] if is_static else ["configMap", "configMap", "secret", "projected"]
    volumes = {f"{kind.lower()}{number}": draw_volume(rng, kind)
               for number, kind in enumerate(rng.sample(kinds, rng.randint(1, 3)))}
    if storage.capabilities is not None and rng.random() < 0.4:
        inline = {"driver": DRIVER, **some(rng, 0.4, fsType="ext4", volumeAttributes={"size": "small"},
                                           nodePublishSecretRef={"name": "login"})}
        volumes["inline"] = Volume({"csi": inline}, "file", is_writable=True)
    if storage.claim_options is not None:
        source = {"claimName": "claim", **some(rng, 0.2, readOnly=True)}
        is_writable = "ro" not in storage.claim_options and "readOnly" not in source
        volumes["claim"] = Volume({"persistentVolumeClaim": source}, "file", is_writable=is_writable)
    return volumes


def draw_mounts(rng: Random, volumes: dict[str, Volume]) -> list[Json]:
    names = [name for name in volumes if rng.random() < 0.9]
    names += rng.sample(list(volumes), rng.randint(0, 1))
    rng.shuffle(names)

    mounts: list[Json] = []
    # The mounts in which a mount point can be made.
    parents: list[tuple[str, Volume]] = []
    for number, name in enumerate(names):
        volume = volumes[name]
        mount = {"name": name, "mountPath": f"/v/{number}", **draw_sub_path(rng, volume)}
        mount |= some(rng, 0.2, readOnly=True)
        is_file = volume.file is not None and mount.get("subPath") == volume.file
        if parents and rng.random() < 0.25:
            path, parent = rng.choice(parents)
            if parent is not volume and not (is_file and parent.is_projected):
                mount["mountPath"] = f"{path}/{rng.choice(['in', 'below/in'])}{number}"

        is_whole = "subPath" not in mount and "subPathExpr" not in mount
        if is_whole and (volume.is_projected or (volume.is_writable and "readOnly" not in mount)):
            parents.append((mount["mountPath"], volume))
        mounts.append(mount)
    rng.shuffle(mounts)
    return mounts


def draw_sub_path(rng: Random, volume: Volume) -> Json:
    if rng.random() < 0.6:
        return {}
    if volume.file and rng.random() < 0.5:
        return {"subPath": volume.file}
    if volume.is_projected:
        return {}
    # Kept: Sampan creates a missing subPath even in a read-only local volume.
    if not volume.is_writable:
        return {"subPath": "private"}
    if rng.random() < 0.6:
        return {"subPath": rng.choice(["private", "new", "new/deep", "private/new", "./new/"])}
    return {"subPathExpr": rng.choice(["$(POD)", "by/$(STAGE)", "$(POD)/$(STAGE)", "$(NOTE)", "by/$(NOTE)"])}
