"""Reads what a Pod's apps and clients can see. It looks through /proc, because an exec in each container costs more."""
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from client import Json
from machines import Machine, proc
from node.pods import MARKER

PROCESS_FIELDS = ("Umask", "Uid", "Gid", "Groups", "CapEff", "CapBnd", "NoNewPrivs", "Seccomp")
VISIBLE_PATHS = ("v", "var/run/secrets", "etc/hosts", "etc/hostname", "etc/resolv.conf", "dev/termination-log")
MOUNT_FLAGS = {"ro", "rw", "noexec", "nosuid", "nodev"}
# Each system has its own content in these.
CREDENTIALS = ("token", "ca.crt")
MAX_CONTENT_BYTES = 4096


def container_processes(machine: Machine) -> dict[str, int]:
    """The first process of each running container, by NAMESPACE/POD/CONTAINER."""
    found = {}
    for pid in machine.pids():
        marker = re.search(f"(?:^|\0){MARKER}=([^\0]*)", proc(pid, "environ"))
        if marker and re.search(r"^NSpid:.*\t1$", proc(pid, "status"), re.M):
            found[marker[1]] = pid
    return found


def container_statuses(pod: Json) -> list[Json]:
    return [*pod["status"].get("initContainerStatuses", []), *pod["status"].get("containerStatuses", [])]


def container_of(pod: Json, name: str) -> Json:
    containers: list[Json] = pod["spec"]["containers"] + pod["spec"].get("initContainers", [])
    return next(entry for entry in containers if entry["name"] == name)


def uid_on_node(pod: Json) -> str:
    """A static Pod has another UID than its mirror."""
    metadata = pod["metadata"]
    return str(metadata.get("annotations", {}).get("kubernetes.io/config.mirror", metadata["uid"]))


def waiting_reason(pod: Json, status: Json) -> str:
    """While a pull fails, several reasons take turns. They all count as ErrImagePull."""
    reason: str = status["state"].get("waiting", {}).get("reason", "")
    awaits_image = status["image"] != container_of(pod, status["name"])["image"]
    is_pull_failure = reason == "ImagePullBackOff" or (reason == "CrashLoopBackOff" and awaits_image)
    return "ErrImagePull" if is_pull_failure else reason


def status_facts(pod: Json) -> Iterator[str]:
    name = pod["metadata"]["name"]
    status = pod["status"]
    for key in "phase", "reason", "qosClass":
        yield f"Pod/{name}: {key}={status.get(key)}"
    yield f"Pod/{name}: terminating={'deletionTimestamp' in pod['metadata']}"
    yield from (f"Pod/{name}: annotation={key}" for key in pod["metadata"].get("annotations", {}))
    yield from (f"Pod/{name}: owner={owner['kind']}" for owner in pod["metadata"].get("ownerReferences", []))
    for entry in status.get("conditions", []):
        yield f"Pod/{name}: {entry['type']}={entry['status']} {entry.get('reason', '')}"

    for entry in container_statuses(pod):
        subject = f"Container/{name}/{entry['name']}"
        for key in "ready", "started":
            yield f"{subject}: {key}={entry.get(key)}"
        # With a new sandbox, upstream forgets the restarts of every init container but the first.
        if entry not in status.get("initContainerStatuses", [])[1:]:
            yield f"{subject}: restartCount={entry['restartCount']}"
        for key in "state", "lastState":
            for kind, state in entry.get(key, {}).items():
                reason = waiting_reason(pod, entry) if kind == "waiting" else state.get("reason", "")
                yield f"{subject}: {key}={kind} {reason} {state.get('exitCode', '')}"


def note_facts(notes: Path) -> Iterator[str]:
    for path in [*notes.glob("*/*.notes"), *notes.glob("*/*.hooks")]:
        yield f"Container/{path.parent.name}/{path.stem}: {path.suffix[1:]}={', '.join(path.read_text().splitlines())}"


def volume_kinds(pod: Json, name: str) -> dict[str, str]:
    """The kind of each volume that a container mounts, by its path."""
    kinds = {volume["name"]: next(key for key in volume if key != "name") for volume in pod["spec"]["volumes"]}
    return {mount["mountPath"]: kinds[mount["name"]] for mount in container_of(pod, name)["volumeMounts"]}


def process_facts(pid: int, kinds: dict[str, str]) -> Iterator[str]:
    """A fact about a mount point ends with the kind of its volume."""
    for fact in plain_process_facts(pid):
        kind = kinds.get(fact.partition("=")[2].partition(" ")[0]) if not fact.startswith("env=") else None
        yield f"{fact} ({kind})" if kind else fact


def plain_process_facts(pid: int) -> Iterator[str]:
    for line in proc(pid, "status").splitlines():
        key, _, value = line.partition(":")
        if key in PROCESS_FIELDS:
            yield f"{key}={' '.join(value.split())}"
    yield from (f"env={variable}" for variable in proc(pid, "environ").split("\0") if variable)

    for line in proc(pid, "mounts").splitlines():
        _, path, kind, options, *_ = line.split()
        if path == "/" or path[1:].startswith(VISIBLE_PATHS):
            yield f"filesystem={path} {kind}"
            yield f"mount={path} {','.join(sorted(MOUNT_FLAGS.intersection(options.split(','))))}"
    for path in VISIBLE_PATHS:
        yield from file_facts(Path(f"/proc/{pid}/root"), path)


def file_facts(root: Path, path: str) -> Iterator[str]:
    """The mode, owner and content of a file, or of everything in a directory. Links are followed, as by an app."""
    try:
        status = (root / path).stat()
        owner = f"/{path} {stat.filemode(status.st_mode)} {status.st_uid}:{status.st_gid}"
        if not stat.S_ISDIR(status.st_mode):
            is_compared = status.st_size <= MAX_CONTENT_BYTES and not path.endswith(CREDENTIALS)
            content = (root / path).read_text() if is_compared else ""
            yield f"file={owner}"
            yield f"content=/{path} {content!r}"
            return
        names = os.listdir(root / path)
    except OSError as error:
        if os.path.islink(root / path):
            yield f"link=/{path} {error.strerror}"
        return

    yield f"directory={owner}"
    for name in names:
        # These hold the versions of a projected volume's files.
        if not name.startswith(".."):
            yield from file_facts(root, f"{path}/{name}")
