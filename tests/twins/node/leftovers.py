"""Finds what a node still holds for Pods that are gone, and what the CSI driver has mounted."""
import os
import re
from collections.abc import Iterator
from pathlib import Path

from machines import proc
from node.home import Home
from node.systems import NodeMachine

UID = re.compile(r"[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")


def holdings(machine: NodeMachine) -> set[tuple[str, str]]:
    """Each kind of thing that the machine has for a Pod, with that Pod's UID."""
    logs = Path(f"/proc/{machine.init}/root/var/log")
    groups = machine.groups["pids"].glob("**/pod*")
    places = {
        "mount": [line.split()[4] for line in proc(machine.init, "mountinfo").splitlines()],
        "directory": os.listdir(machine.disk / machine.pod_directory),
        "log": os.listdir(logs / "pods"),
        "log link": list(link_targets(logs / "containers")),
        "cgroup": [group.name for group in groups],
    }
    return {(kind, uid) for kind, paths in places.items() for path in paths for uid in UID.findall(path)}


def link_targets(directory: Path) -> Iterator[str]:
    for link in directory.iterdir():
        try:
            yield str(link.readlink())
        except FileNotFoundError:
            continue


def driver_facts(home: Home, names: dict[str, str]) -> Iterator[str]:
    """`names` are those of the scenario's Pods, by UID."""
    report = home.driver_report()
    yield from (f"Driver: staged={volume} {arguments}" for volume, arguments in report.get("staged", {}).values())
    for path, (volume, arguments) in report.get("published", {}).items():
        yield f"Driver: published={volume} for {[names.get(uid) for uid in UID.findall(path)]} {arguments}"
    yield from (f"Driver: violation={text}" for text in report.get("violations", []))
