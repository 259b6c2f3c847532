"""Carries out the steps of one scenario, through the API or on the node."""
import contextlib
import os
import signal
from pathlib import Path

from client import Client, url
from machines import Machine, until
from node.observe import container_processes
from scenario import Step

# What a claim and a host directory hold at first: an app's private files, and a public one.
FIRST_FILES = {"": 0o755, "private/": 0o700, "private/key": 0o600, "file": 0o644}
FIRST_OWNER = 1000


def home_of(machine: Machine, namespace: str) -> Path:
    return Path(machine.disk, "twins", namespace)


def set_up(machine: Machine, client: Client, namespace: str) -> None:
    home = home_of(machine, namespace)
    for pod in "first", "second":
        (home / "notes" / pod).mkdir(parents=True)
        (home / "notes" / pod).chmod(0o777)
    for volume in "claim", "host":
        for name, mode in FIRST_FILES.items():
            path = home / volume / name
            if not name or name.endswith("/"):
                path.mkdir()
            else:
                path.write_text("kept\n")
            path.chmod(mode)
            os.chown(path, FIRST_OWNER, FIRST_OWNER)

    client.create("Namespace", "", {"metadata": {"name": namespace}}).checked()
    client.create("ServiceAccount", namespace, {"metadata": {"name": "default"}})
    until(lambda: machine.api("GET", url("ConfigMap", namespace, "kube-root-ca.crt")))


def perform_step(machine: Machine, client: Client, namespace: str, step: Step) -> str:
    """Returns the outcome as a fact."""
    step = step.placed_in(namespace)
    if step.kind == "Container":
        pid = container_processes(machine).get(f"{namespace}/{step.name}")
        if pid:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                disturb(machine, namespace, step, pid)
        return f"Step/{step.verb}: found={bool(pid)}"

    if (step.verb, step.kind) == ("create", "Pod"):
        # An earlier Pod of that name may have left them as another user.
        for file in (home_of(machine, namespace) / "notes" / step.name).iterdir():
            file.unlink()

    path = url(step.kind, namespace, step.name)
    match step.verb:
        case "create":
            response = client.create_named(step.kind, namespace, step.name, step.arguments)
        case "patch":
            response = client.request("PATCH", path, step.arguments, "strategic-merge")
        case _:
            response = client.request("DELETE", path)
    return f"Step/{step.verb} {step.kind}: response={response.code}"


def disturb(machine: Machine, namespace: str, step: Step, pid: int) -> None:
    match step.verb:
        case "signal":
            os.kill(pid, signal.Signals[step.arguments["signal"]])
        case "fail-probe":
            (home_of(machine, namespace) / "notes" / f"{step.name}.{step.arguments['file']}").unlink()
        case _:
            os.kill(sandbox_process(machine, pid), signal.SIGKILL)


def sandbox_process(machine: Machine, container: int) -> int:
    """The process that holds a container's network namespace and belongs to no container."""
    network = os.readlink(f"/proc/{container}/ns/net")
    for pid in machine.pids():
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/ns/net") == network and not os.path.exists(f"/proc/{pid}/root/notes"):
                return int(pid)
    raise ProcessLookupError
