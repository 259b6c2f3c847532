"""Carries out the steps of one scenario, through the API or on the node."""
import contextlib
import os
import signal
from pathlib import Path

from client import Client, url
from machines import Machine, until
from node.home import Home
from node.observe import container_processes
from scenario import Step

# Twice the limits that Pods are drawn with.
EXCESS_BYTES = 16 << 20


def set_up(home: Home, client: Client) -> None:
    home.create()
    client.create("Namespace", "", {"metadata": {"name": home.namespace}}).checked()
    client.create("ServiceAccount", home.namespace, {"metadata": {"name": "default"}})
    until(lambda: home.machine.api("GET", url("ConfigMap", home.namespace, "kube-root-ca.crt")))


def perform_step(home: Home, client: Client, step: Step) -> str:
    """Returns the outcome as a fact."""
    step = step.placed_in(home.namespace)
    match step.kind:
        case "Container":
            pid = container_processes(home.machine).get(f"{home.namespace}/{step.name}")
            if pid:
                with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                    disturb(home, step, pid)
            return f"Step/{step.verb}: found={bool(pid)}"
        case "Driver" | "Registry" | "Gate" | "Manifest":
            change_files(home, step)
            return f"Step/{step.verb} {step.kind}: done"
        case _:
            return f"Step/{step.verb} {step.kind}: response={request(home, client, step)}"


def request(home: Home, client: Client, step: Step) -> int:
    if (step.verb, step.kind) == ("create", "Pod"):
        # An earlier Pod of that name may have left them as another user.
        for file in (home.notes / step.name).iterdir():
            if file.suffix != ".gate":
                file.unlink()

    path = url(step.kind, home.namespace, step.name)
    match step.verb:
        case "create":
            return client.create_named(step.kind, home.namespace, step.name, step.arguments).code
        case "patch":
            return client.request("PATCH", path, step.arguments, "strategic-merge").code
        case _:
            return client.request("DELETE", path, step.arguments or None).code


def change_files(home: Home, step: Step) -> None:
    match step.verb:
        case "write":
            # The next version may run as another user.
            for file in (home.notes / step.name).iterdir():
                file.chmod(0o666)
            home.write(home.manifest, step.arguments)
        case "remove":
            home.manifest.unlink(missing_ok=True)
        case "hold":
            home.gate(*step.name.split("/")).touch()
        case "release":
            home.gate(*step.name.split("/")).unlink(missing_ok=True)
        case "install":
            home.write(home.driver_settings, step.arguments)
        case "recover":
            home.outage.unlink(missing_ok=True)
        case mode:
            home.write(home.outage, {"peer": step.kind, "mode": mode, **step.arguments})
            if (mode, step.kind) == ("vanish", "Driver") and home.driver_settings.exists():
                until(home.obstructed.exists)


def disturb(home: Home, step: Step, pid: int) -> None:
    match step.verb:
        case "signal":
            os.kill(pid, signal.Signals[step.arguments["signal"]])
        case "fail-probe":
            (home.notes / f"{step.name}.{step.arguments['file']}").unlink()
        case "exceed-storage":
            Path(f"/proc/{pid}/root{step.arguments['directory']}/excess").write_bytes(bytes(EXCESS_BYTES))
            (home.notes / f"{step.name}.exceeds").touch()
        case _:
            os.kill(sandbox_process(home.machine, pid), signal.SIGKILL)


def sandbox_process(machine: Machine, container: int) -> int:
    """The process that holds a container's network namespace and belongs to no container."""
    network = os.readlink(f"/proc/{container}/ns/net")
    for pid in machine.pids():
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/ns/net") == network and not os.path.exists(f"/proc/{pid}/root/notes"):
                return int(pid)
    raise ProcessLookupError
