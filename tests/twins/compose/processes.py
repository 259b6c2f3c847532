"""Finds the apps that have finished starting."""
import re

from machines import Machine, proc

# The processes of each service of a project, one for a replica.
Apps = dict[str, list[int]]
# What app.sh starts last.
LAST_CHILD = "sleep\x0099999\x00"


def serving_apps(machine: Machine) -> dict[str, Apps]:
    """By project."""
    found: dict[str, Apps] = {}
    for pid in machine.pids():
        if proc(pid, "cmdline") != LAST_CHILD:
            continue
        marker = re.search(r"(?:^|\0)TWIN=(\w+)/(\w+)", proc(pid, "environ"))
        parent = re.search(r"^PPid:\t(\d+)$", proc(pid, "status"), re.M)
        if marker and parent and "app\0" in proc(parent[1], "cmdline"):
            found.setdefault(marker[1], {}).setdefault(marker[2], []).append(int(parent[1]))
    return found
